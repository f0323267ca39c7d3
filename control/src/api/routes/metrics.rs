//! `/metrics`: exports the metrics of all modules in the OpenMetrics text format, and defines the API's own metrics.

mod cluster;
mod outbox;
mod services;

use crate::api::middleware::readers::EventReaders;
use crate::api::{Api, Routes};
use crate::clock::now_ms;
use crate::consensus::Group;
use crate::metrics::write_gauges;
use axum::http::{Method, StatusCode, header};
use longshore_api::{Raw, health};
use longshore_http::{Input, Problem, Reply};
use longshore_transport::{Budget, ServerTls};
use longshore_wire::{Code, Failure};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use services::ServiceMetrics;
use std::fmt;
use std::time::Duration;

const OPENMETRICS_CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(health::METRICS, metrics)
}

async fn metrics(api: Api, input: Input<0>) -> Result<Reply<Raw>, Problem> {
    // These need replies from the other control nodes, which a registered collector cannot await.
    let mut services = Registry::default();
    crate::collector::register(&mut services, ServiceMetrics::collect(&api).await);
    let mut text = String::new();
    text::encode_registry(&mut text, &api.metrics)
        .and_then(|()| text::encode(&mut text, &services))
        .map_err(|error| Failure::new(Code::Internal, error.to_string()))?;
    // Scrapers list the formats that they accept, and may parse strictly. Only other clients get the extra help lines.
    if input.parts.headers.get(header::ACCEPT).is_none_or(|accept| accept == "*/*") {
        text = with_help_for_totals(&text);
    }
    Ok(Reply::stream(text).header(header::CONTENT_TYPE, OPENMETRICS_CONTENT_TYPE).header(header::VARY, "accept"))
}

/// Repeats each counter's help text under its `_total` sample name, where `promtool` and other parsers of the older
/// Prometheus text format expect it.
fn with_help_for_totals(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut help = None;
    for line in text.split_inclusive('\n') {
        out.push_str(line);
        if let Some((name, help)) = help
            && line.ends_with(" counter\n")
        {
            out.extend(["# HELP ", name, "_total ", help]);
        }
        help = line.strip_prefix("# HELP ").and_then(|rest| rest.split_once(' '));
    }
    out
}

/// Count and latency of the API requests since the node started.
#[derive(Debug)]
pub(crate) struct RequestMetrics {
    requests: Family<RequestLabels, Counter>,
    latency: Histogram,
}

/// Labels of the request counter. Both have low cardinality: unknown methods are counted as `other`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    method: &'static str,
    status: u16,
}

impl RequestMetrics {
    /// Registers the request metrics and `collector`.
    pub(crate) fn new(registry: &mut Registry, collector: ApiMetrics) -> Self {
        let requests = Family::default();
        let latency = Histogram::new(exponential_buckets(0.0005, 2.0, 15));
        registry.register("longshore_api_requests", "Requests to this node's API", requests.clone());
        let help = "Time from receiving an API request to the start of its response";
        registry.register("longshore_api_request_seconds", help, latency.clone());
        crate::collector::register(registry, collector);
        Self { requests, latency }
    }

    pub(in crate::api) fn record(&self, method: &Method, status: StatusCode, elapsed: Duration) {
        let known = ["GET", "PUT", "POST", "DELETE", "PATCH", "HEAD"].into_iter().find(|name| *name == method.as_str());
        let labels = RequestLabels { method: known.unwrap_or("other"), status: status.as_u16() };
        self.requests.get_or_create(&labels).inc();
        self.latency.observe(elapsed.as_secs_f64());
    }
}

/// Collects the gauges that are computed at scrape time.
#[derive(Debug)]
pub(crate) struct ApiMetrics {
    pub(crate) group: Group,
    pub(crate) readers: EventReaders,
    /// This node's certificate, if it uses TLS.
    pub(crate) tls: Option<ServerTls>,
    /// The memory budget of each API listener.
    pub(crate) api_memory: Vec<Budget>,
    /// The memory budget for sessions with workers and clients.
    pub(crate) session_memory: Budget,
}

impl Collector for ApiMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let state = self.group.state();
        let now = now_ms();
        let next_token_expiry =
            state.auth().tokens().filter_map(|token| token.expires_ms).filter(|expires| *expires > now).min();
        let certificate_expiry =
            self.tls.as_ref().and_then(ServerTls::not_after).and_then(|end| u64::try_from(end).ok());
        let api_memory = self.api_memory.iter().map(|memory| memory.used() as u64).sum();
        let gauges = [
            ("longshore_api_memory_bytes", "Memory in use for API clients, in bytes.", Some(api_memory)),
            (
                "longshore_session_memory_bytes",
                "Memory in use for sessions with workers and clients, in bytes.",
                Some(self.session_memory.used() as u64),
            ),
            (
                "longshore_event_readers",
                "Number of open event streams on this node.",
                Some(self.readers.count() as u64),
            ),
            (
                "longshore_tls_certificate_not_after_seconds",
                "Expiry time of this node's TLS certificate (Unix time).",
                certificate_expiry,
            ),
            (
                "longshore_token_expiry_seconds",
                "Expiry time of the API token that expires next (Unix time).",
                next_token_expiry.map(|expires| expires / 1000),
            ),
        ];
        write_gauges(&mut encoder, gauges)?;
        // Omit the cluster metrics while the state is stale: a partitioned node would report dead workers as up.
        if self.group.is_fresh() { cluster::write(&mut encoder, &state, now) } else { Ok(()) }
    }
}
