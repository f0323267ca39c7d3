//! Joins a service's tasks with what their workers report, and converts them to the API's types.

use super::enums;
use crate::api::Context;
use crate::api::middleware::site::Site;
use longshore_api::requests::NodeError;
use longshore_api::services::{
    self as api, ProviderTask, Service, ServiceDetails, ServiceTraffic, ServiceUsage, UserTask, UsingInstance,
};
use longshore_http::convert;
use longshore_state::{Node, Outlook, Selector, ServiceProvider, ServiceUser, State};
use longshore_wire::NodeId;
use longshore_wire::service::{ServedPort, ServicePath, Upstream, UpstreamUsage, split_name};
use std::collections::{BTreeMap, HashMap, HashSet};

/// What each connected worker has reported about its tasks' connections.
pub(crate) type UsageByWorker = HashMap<NodeId, Vec<UpstreamUsage>>;

/// One service, with the tasks that the caller has selected and may see.
#[derive(Debug)]
pub(crate) struct Report {
    service: String,
    /// The apps that the newest version allows; `None` if it does not declare the service.
    allow: Option<Vec<String>>,
    providers: Vec<ProviderTask>,
    users: Vec<UserTask>,
}

impl Report {
    /// `state` must include all sites, because a selected user may depend on a provider that is not selected.
    pub(crate) fn new(state: &State, service: String, usage: &UsageByWorker, filter: &WorkerFilter) -> Self {
        let rights = state.service_rights(&service);
        let all_providers = state.service_providers(&service);
        let outlook = Outlook::new(rights.as_ref(), &all_providers);
        let providers = all_providers.iter().filter(|provider| filter.matches(state, provider.node));
        let providers: Vec<_> = providers.map(describe_provider).collect();
        let users = state.service_users(&service).into_iter().filter(|user| filter.matches(state, user.node));
        let users: Vec<_> = users.map(|user| describe_user(&user, find_usage(usage, &user), &outlook)).collect();
        let mut allow: Option<Vec<String>> = rights.map(Vec::from_iter);
        if let Some(allow) = &mut allow
            && filter.site.selector().is_some()
        {
            // A site token must not learn the names of apps that run only at other sites.
            let own_app = split_name(&service).map(|(app, _)| app);
            let visible: HashSet<&str> = users.iter().map(|user| user.app.as_str()).chain(own_app).collect();
            allow.retain(|app| visible.contains(app.as_str()));
        }
        Self { service, allow, providers, users }
    }

    pub(crate) fn has_tasks(&self) -> bool {
        !self.providers.is_empty() || !self.users.is_empty()
    }

    /// Returns the totals, overall and for each instance that uses the service.
    pub(crate) fn summary(&self) -> Service {
        let mut usage = ServiceUsage::default();
        let mut used_by = BTreeMap::new();
        for user in &self.users {
            let instance = used_by.entry(&user.instance).or_insert_with(|| UsingInstance {
                instance: user.instance.clone(),
                app: user.app.clone(),
                usage: ServiceUsage::default(),
            });
            add_user(&mut instance.usage, user);
            add_user(&mut usage, user);
        }
        Service {
            service: self.service.clone(),
            declared: self.allow.is_some(),
            allow: self.allow.clone().unwrap_or_default(),
            provider_count: self.providers.len(),
            ready_count: self.providers.iter().filter(|provider| provider.ready).count(),
            usage,
            used_by: used_by.into_values().collect(),
        }
    }

    /// Returns the totals and the first `limit` providers and users, starting with those that have a problem.
    pub(crate) fn details(mut self, limit: usize) -> ServiceDetails {
        let summary = self.summary();
        self.providers.sort_by_cached_key(|task| (task.ready, task.node_name.clone(), task.task.clone()));
        self.providers.truncate(limit);
        self.users.sort_by_cached_key(|task| {
            (task.failure.is_none(), task.problem.is_none(), task.node_name.clone(), task.task.clone())
        });
        self.users.truncate(limit);
        ServiceDetails { summary, providers: self.providers, users: self.users }
    }
}

fn describe_provider(provider: &ServiceProvider<'_>) -> ProviderTask {
    ProviderTask {
        task: provider.task.id.to_string(),
        instance: provider.task.instance.clone(),
        node: provider.node.id.to_string(),
        node_name: provider.node.name.clone(),
        site: provider.site.map(str::to_owned),
        version: provider.task.running_version(),
        ready: provider.not_ready.is_none(),
        reason: provider.not_ready_reason(),
    }
}

/// Finds the report about a user. Only the task's own worker is believed.
fn find_usage<'a>(usage: &'a UsageByWorker, user: &ServiceUser<'_>) -> Option<&'a UpstreamUsage> {
    let mut reports = usage.get(&user.node.id)?.iter();
    reports.find(|report| {
        report.task == user.task.id && report.name == user.name && report.service == user.upstream.service
    })
}

fn describe_user<'a>(user: &ServiceUser<'a>, usage: Option<&UpstreamUsage>, outlook: &Outlook<'a>) -> UserTask {
    let prediction = outlook.predict(user);
    let path = usage.and_then(|usage| usage.path).or(prediction.as_ref().ok().copied());
    let direct_error = usage.and_then(|usage| usage.direct_error.as_deref());
    let failure = usage.and_then(|usage| usage.failure.as_ref());
    UserTask {
        task: user.task.id.to_string(),
        instance: user.task.instance.clone(),
        app: user.task.app.clone(),
        name: user.name.to_owned(),
        node: user.node.id.to_string(),
        node_name: user.node.name.clone(),
        site: user.site.map(str::to_owned),
        reach: enums::reach(user.upstream.reach),
        offline: user.node.is_disconnected(),
        path: path.map(enums::service_path),
        path_reason: (path == Some(ServicePath::Relay)).then(|| outlook.explain_relay(user, direct_error)),
        problem: prediction.err(),
        failure: failure.map(|failure| NodeError {
            code: convert::code(failure.code),
            detail: failure.message.clone(),
            outcome: None,
        }),
        traffic: usage.map(describe_traffic).unwrap_or_default(),
    }
}

fn describe_traffic(usage: &UpstreamUsage) -> ServiceTraffic {
    let UpstreamUsage { open, connections, failures, bytes_sent, bytes_received, .. } = *usage;
    ServiceTraffic { open: open.into(), connections, failures, bytes_sent, bytes_received }
}

/// Adds a user to the totals. The sums saturate, because workers report the counters.
fn add_user(totals: &mut ServiceUsage, user: &UserTask) {
    totals.user_count += 1;
    totals.failing_count += usize::from(user.failure.is_some());
    totals.offline_count += usize::from(user.offline);
    if let Some(path) = user.path {
        *totals.paths.entry(path.to_string()).or_default() += 1;
    }
    let sum = &mut totals.traffic;
    sum.open = sum.open.saturating_add(user.traffic.open);
    sum.connections = sum.connections.saturating_add(user.traffic.connections);
    sum.failures = sum.failures.saturating_add(user.traffic.failures);
    sum.bytes_sent = sum.bytes_sent.saturating_add(user.traffic.bytes_sent);
    sum.bytes_received = sum.bytes_received.saturating_add(user.traffic.bytes_received);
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
    pub(crate) selector: Option<Selector>,
}

impl WorkerFilter {
    /// Whether the filter selects all workers.
    pub(crate) fn is_empty(&self) -> bool {
        self.site.selector().is_none() && self.selector.is_none()
    }

    fn matches(&self, state: &State, node: &Node) -> bool {
        self.site.contains(state, node.id)
            && self.selector.as_ref().is_none_or(|selector| selector.matches(node, state.nodes().node_state(node)))
    }
}

/// Converts a flow's `serves.NAME` to the API's type.
pub(crate) fn describe_served_port(ServedPort { port, allow }: ServedPort) -> api::ServedPort {
    api::ServedPort { port, allow: allow.into_iter().collect() }
}

/// Converts a flow's `uses.NAME` to the API's type.
pub(crate) fn describe_upstream(Upstream { service, reach, instance }: Upstream) -> api::Upstream {
    api::Upstream { service, reach: enums::reach(reach), instance }
}
