//! `/v1/services`: lists and describes services, and connects API callers to them.

mod streams;

use crate::api::middleware::site::Site;
use crate::api::views::read::parse_selector;
use crate::api::views::services::Report;
use crate::api::{Api, Context, Routes};
use longshore_api::Json;
use longshore_api::services::{self as api, Service, ServiceDetails, ServiceListQuery, ServiceQuery};
use longshore_http::{Input, Problem, Reply, paginate};
use longshore_state::{Node, Selector, State};
use longshore_wire::service::{Reach, ServedPort, Upstream, UpstreamUsage, full_name};
use longshore_wire::{Code, Failure, NodeId};
use std::collections::HashMap;

/// The number of providers, and of users, that a description lists if the client sets no limit.
const DEFAULT_LIMIT: u32 = 50;

/// What each connected worker has reported about its tasks' connections.
pub(crate) type UsageByWorker = HashMap<NodeId, Vec<UpstreamUsage>>;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(api::LIST, list).add(api::SHOW, show).add(api::STREAMS, streams::open)
}

async fn list(api: Api, input: Input<0, ServiceListQuery>) -> Result<Reply<Json<Vec<Service>>>, Problem> {
    let site: Site = input.extension();
    let ServiceListQuery { selector, limit, after, consistency } = input.query;
    let state = api.read(consistency).await?;
    let selector = selector.map(|text| parse_selector(&text, &site.view(state.clone()))).transpose()?;
    let usage = collect_usage(&api, &state).await;
    let filter = WorkerFilter { site, selector };
    let reports = state.service_names().into_iter().map(|name| Report::new(&state, name, &usage, &filter));
    let services = reports.filter(|report| filter.is_empty() || report.has_tasks()).map(|report| report.summary());
    paginate(services, (limit, after), |service| service.service.clone(), |service| service)
}

async fn show(api: Api, input: Input<2, ServiceQuery>) -> Result<ServiceDetails, Problem> {
    let site: Site = input.extension();
    let Input { path: [app, name], query: ServiceQuery { selector, limit, consistency }, .. } = input;
    if limit == Some(0) {
        return Err(Problem::invalid("limit: must be at least 1"));
    }
    let state = api.read(consistency).await?;
    let view = site.view(state.clone());
    let service = full_name(&app, &name);
    let has_tasks = !view.service_providers(&service).is_empty() || !view.service_users(&service).is_empty();
    let is_declared = site.selector().is_none() && state.service_rights(&service).is_some();
    if !has_tasks && !is_declared {
        return Err(not_found(&service).into());
    }
    let selector = selector.map(|text| parse_selector(&text, &view)).transpose()?;
    let usage = collect_usage(&api, &state).await;
    let report = Report::new(&state, service, &usage, &WorkerFilter { site, selector });
    Ok(report.details(limit.unwrap_or(DEFAULT_LIMIT) as usize))
}

/// Gathers the workers' reports from all control nodes, unless the cluster has no services.
pub(crate) async fn collect_usage(api: &Context, state: &State) -> UsageByWorker {
    if state.has_services() { api.services.usage().await } else { UsageByWorker::new() }
}

/// Selects the workers whose tasks a response covers.
#[derive(Debug, Default)]
pub(crate) struct WorkerFilter {
    pub(crate) site: Site,
    /// The query parameter `where`.
    selector: Option<Selector>,
}

impl WorkerFilter {
    /// Whether the filter selects all workers.
    fn is_empty(&self) -> bool {
        self.site.selector().is_none() && self.selector.is_none()
    }

    pub(crate) fn matches(&self, state: &State, node: &Node) -> bool {
        self.site.contains(state, node.id)
            && self.selector.as_ref().is_none_or(|selector| selector.matches(node, state.nodes().node_state(node)))
    }
}

fn not_found(service: &str) -> Failure {
    Failure::new(Code::NotFound, format!("there is no service '{service}'; see `longshore service list`"))
}

/// Converts a flow's `serves.NAME` to the API's type.
pub(crate) fn describe_served_port(ServedPort { port, allow }: ServedPort) -> api::ServedPort {
    api::ServedPort { port, allow: allow.into_iter().collect() }
}

/// Converts a flow's `uses.NAME` to the API's type.
pub(crate) fn describe_upstream(Upstream { service, reach, instance }: Upstream) -> api::Upstream {
    api::Upstream { service, reach: describe_reach(reach), instance }
}

pub(crate) fn describe_reach(reach: Reach) -> api::Reach {
    match reach {
        Reach::Machine => api::Reach::Machine,
        Reach::Site => api::Reach::Site,
        Reach::Cluster => api::Reach::Cluster,
    }
}
