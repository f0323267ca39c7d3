//! The metrics of services. They include the reports of all workers, so every control node exports the same values.

use crate::api::Context;
use crate::api::views::services::{Report, WorkerFilter, collect_usage};
use crate::metrics::{write_family, write_gauges};
use longshore_api::services::{Service, ServiceUsage};
use longshore_wire::service::ServicePath;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;

/// The name, help text and value of a metric with one series for each service and each instance that uses it.
type UsageMetric = (&'static str, &'static str, fn(&ServiceUsage) -> u64);

const USAGE_METRICS: [UsageMetric; 7] = [
    ("longshore_service_users", "Number of tasks that use the service.", |usage| usage.user_count as u64),
    ("longshore_service_users_failing", "Number of tasks whose latest connection failed.", |usage| {
        usage.failing_count as u64
    }),
    ("longshore_service_open_connections", "Connections that are open now.", |usage| usage.traffic.open),
    ("longshore_service_connections", "Connections that the current tasks have established.", |usage| {
        usage.traffic.connections
    }),
    ("longshore_service_connection_failures", "Failed connection attempts of the current tasks.", |usage| {
        usage.traffic.failures
    }),
    ("longshore_service_sent_bytes", "Bytes that the current tasks have sent to providers.", |usage| {
        usage.traffic.bytes_sent
    }),
    ("longshore_service_received_bytes", "Bytes that the current tasks have received from providers.", |usage| {
        usage.traffic.bytes_received
    }),
];

/// The values of one scrape.
#[derive(Debug)]
pub(super) struct ServiceMetrics {
    services: Vec<Service>,
    /// The number of connections that this control node is relaying.
    relayed: u64,
}

impl ServiceMetrics {
    /// Like the other cluster metrics, this omits the services while the state is stale.
    pub(super) async fn collect(api: &Context) -> Self {
        let mut metrics = Self { services: Vec::new(), relayed: api.services.relayed_connections() };
        if api.group.is_fresh() {
            let state = api.group.state();
            let usage = collect_usage(api, &state).await;
            let summarize = |name| Report::new(&state, name, &usage, &WorkerFilter::default()).summary();
            metrics.services = state.service_names().into_iter().map(summarize).collect();
        }
        metrics
    }
}

impl Collector for ServiceMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Connections to services that this node is relaying for the tasks of its workers.";
        write_gauges(&mut encoder, [("longshore_relayed_connections", help, Some(self.relayed))])?;

        let ready = self.services.iter().map(|service| ([service.service.clone()], service.ready_count as u64));
        let help = "Number of tasks that get new connections to the service.";
        write_family(&mut encoder, ("longshore_service_providers_ready", help), ["service"], ready)?;

        let users = || {
            self.services.iter().flat_map(|service| service.used_by.iter().map(move |user| (&service.service, user)))
        };
        for (name, help, value) in USAGE_METRICS {
            // Workers report these values, and a gauge above `i64::MAX` would fail the whole scrape.
            let series = users().map(|(service, user)| {
                ([service.clone(), user.instance.clone()], i64::try_from(value(&user.usage)).unwrap_or(i64::MAX))
            });
            write_family(&mut encoder, (name, help), ["service", "flow_instance"], series)?;
        }

        let by_path = users().flat_map(|(service, user)| {
            [ServicePath::Local, ServicePath::Direct, ServicePath::Relay].map(|path| {
                let count = user.usage.paths.get(&path.to_string()).copied().unwrap_or_default();
                ([service.clone(), user.instance.clone(), path.to_string()], count as u64)
            })
        });
        let help = "Number of tasks that reach the service by each path.";
        let labels = ["service", "flow_instance", "path"];
        write_family(&mut encoder, ("longshore_service_path_users", help), labels, by_path)
    }
}
