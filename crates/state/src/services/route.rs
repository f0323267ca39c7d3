//! Authorizes a connection to a service, and chooses the providers to try.

use super::ServiceProvider;
use super::index::{ServiceIndex, TaskKey};
use crate::machine::State;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use longshore_wire::service::{Provider, ProvidersPage, Reach, Upstream, split_name};
use longshore_wire::{Code, Failure, NodeId, TaskId};

/// If the index has no ready provider, this many others are checked. They may have become ready since it was built.
const MAX_UNREADY_CHECKED: usize = 64;
/// The number of providers after which a page of a listing ends.
const PAGE_PROVIDERS: usize = 1000;

/// A verified request for a service's providers.
#[derive(Debug, Clone)]
pub struct ServiceRequest {
    upstream: Upstream,
    /// The calling task's worker and app; `None` for an operator, who needs no permission.
    caller: Option<(NodeId, String)>,
    /// The site of the caller's worker when the request was made.
    site: Option<String>,
    /// The only worker whose providers may be chosen.
    node: Option<NodeId>,
    /// Restricts an operator with a site token to the workers that it may see.
    selector: Option<Selector>,
}

impl ServiceRequest {
    /// The request of an operator, for any provider that `node` and the trusted `selector` permit.
    pub fn for_operator(service: &str, node: Option<NodeId>, selector: Option<&Selector>) -> Self {
        let upstream = Upstream { service: service.to_owned(), reach: Reach::Cluster, instance: None };
        Self { upstream, caller: None, site: None, node, selector: selector.cloned() }
    }

    /// Verifies the request that a worker makes for a task. `credential` is that of the worker's session, and `node`
    /// names the only worker whose providers may be chosen.
    ///
    /// # Errors
    /// `Forbidden` if the task is not the worker's, does not declare the upstream or is not allowed, or if `node` is out
    /// of reach; `NotFound` for an unknown service or node; `Invalid` if the reach needs a site and there is none.
    pub fn for_task(
        state: &State,
        (worker, credential): (NodeId, &str),
        task: &TaskId,
        upstream: &Upstream,
        node: Option<&str>,
    ) -> Result<Self, Failure> {
        let (Some(own), Some(task)) =
            (state.nodes().node(worker), state.flows.task(task).filter(|task| task.node == worker))
        else {
            return Err(Failure::new(Code::Forbidden, format!("task {task} is not one of this worker's tasks")));
        };
        if !state.possible_settings(task).any(|settings| settings.uses.values().any(|used| used == upstream)) {
            let message = format!("task {} does not declare this service and reach under `uses`", task.id);
            return Err(Failure::new(Code::Forbidden, message));
        }
        if upstream.reach == Reach::Cluster && !state.flows.rights().has_cluster_reach(task, &upstream.service) {
            let message = format!(
                "permission denied: the current specification of instance '{}' does not use {} with reach = \"cluster\"",
                task.instance, upstream.service
            );
            return Err(Failure::new(Code::Forbidden, message));
        }
        check_right(state, &upstream.service, &task.app)?;
        let site = state.site_of(own).filter(|_| *own.credential == *credential).map(str::to_owned);
        if upstream.reach == Reach::Site && site.is_none() {
            let message = format!(
                "reach = \"site\" needs a site, and worker '{0}' has none; give it its own credential, and run `longshore node label {0} site=NAME`",
                own.name
            );
            return Err(Failure::new(Code::Invalid, message));
        }
        let caller = Some((worker, task.app.clone()));
        let mut request = Self { upstream: upstream.clone(), caller, site, node: None, selector: None };
        if let Some(node) = node {
            let node = state.nodes().find_node(node)?;
            if !request.reaches(state, node) {
                let message = format!("worker '{}' is out of this task's reach = \"{}\"", node.name, upstream.reach);
                return Err(Failure::new(Code::Forbidden, message));
            }
            request.node = Some(node.id);
        } else if upstream.reach == Reach::Machine {
            request.node = Some(worker);
        }
        Ok(request)
    }

    /// The service and how far its providers may be.
    pub fn upstream(&self) -> &Upstream {
        &self.upstream
    }

    /// The calling task's app; `None` for an operator.
    pub fn app(&self) -> Option<&str> {
        self.caller.as_ref().map(|(_, app)| app.as_str())
    }

    /// Iterates over the workers with a ready provider: those of the caller's site first. Each `turn` starts with
    /// another one. A worker may appear more than once.
    pub fn candidates<'a>(
        &'a self,
        state: &'a State,
        index: &'a ServiceIndex,
        turn: usize,
    ) -> impl Iterator<Item = &'a Node> {
        let ready = |site| index.pool(&self.upstream, site).map_or(&[][..], |pool| &pool.ready);
        let is_open = self.node.is_none();
        let near = if is_open && self.site.is_some() { ready(self.site.as_deref()) } else { &[] };
        let far = if is_open && self.upstream.reach == Reach::Cluster { ready(None) } else { &[] };
        let indexed = rotate(near, turn).chain(rotate(far, turn)).filter_map(|task| self.provider(state, task));
        let providers = indexed.chain(self.sample(state, index));
        providers.filter(|provider| self.is_usable(provider)).map(|provider| provider.node)
    }

    /// Explains why there is no candidate.
    pub fn no_provider_failure(&self, state: &State, index: &ServiceIndex) -> Failure {
        let service = &self.upstream.service;
        let instance = self.upstream.instance.as_ref().map(|name| format!(" of instance '{name}'")).unwrap_or_default();
        let place = match (self.node, &self.site) {
            (Some(node), _) => format!(" on worker '{}'", state.nodes().node_name(node)),
            (None, Some(site)) if self.upstream.reach == Reach::Site => format!(" in site '{site}'"),
            (None, _) => String::new(),
        };
        // A task's failure is displayed by that command itself.
        let advice =
            if self.app().is_some() { String::new() } else { format!("; see `longshore service show {service}`") };
        let Some(provider) = self.sample(state, index).min_by_key(|provider| !self.is_allowed_by(provider)) else {
            let message = format!("no provider: no task{instance}{place} serves {service}{advice}");
            return Failure::new(Code::NotFound, message);
        };
        let task = &provider.task.id;
        if let Some(app) = self.app().filter(|_| !self.is_allowed_by(&provider)) {
            let message = format!(
                "permission denied: task {task} runs version {}, in which `allow` of {service} lacks the app '{app}'; run `longshore flow upgrade {}`",
                provider.task.running_version(),
                provider.task.instance
            );
            return Failure::new(Code::Forbidden, message);
        }
        let reason = provider.not_ready.map(|reason| format!(": {reason}")).unwrap_or_default();
        let worker = &provider.node.name;
        let message = format!("no provider of {service} is ready (task {task} on '{worker}'{reason}){advice}");
        Failure::new(Code::Unavailable, message)
    }

    /// One page of the ready providers, starting after the worker `after`. A page never divides a worker's providers.
    pub fn list(&self, state: &State, index: &ServiceIndex, after: Option<NodeId>) -> ProvidersPage {
        let tasks = self.within_reach(index);
        let tasks = &tasks[tasks.partition_point(|(node, _)| Some(*node) <= after)..];
        let mut page = ProvidersPage::default();
        for provider in tasks.iter().filter_map(|task| self.provider(state, task)).filter(|it| self.is_usable(it)) {
            let ServiceProvider { task, node, site, .. } = provider;
            if page.providers.len() >= PAGE_PROVIDERS && page.providers.last().is_some_and(|last| last.node != node.id)
            {
                page.has_more = true;
                break;
            }
            page.providers.push(Provider {
                node: node.id,
                name: node.name.clone(),
                site: site.map(str::to_owned),
                instance: task.instance.clone(),
            });
        }
        page
    }

    /// Whether an established connection to the worker `provider` may stay open. It may outlast the provider's
    /// readiness, but not the right, either worker, or the reach.
    pub fn is_still_permitted(&self, state: &State, provider: NodeId) -> bool {
        let is_caller_permitted = |(worker, app): &(NodeId, String)| {
            let Some(own) = state.nodes().node(*worker) else { return false };
            check_right(state, &self.upstream.service, app).is_ok()
                && (self.upstream.reach != Reach::Site || state.site_of(own) == self.site.as_deref())
        };
        self.caller.as_ref().is_none_or(is_caller_permitted)
            && state.nodes().node(provider).is_some_and(|node| self.reaches(state, node))
    }

    /// The indexed tasks that match the upstream's instance, its reach and the requested worker.
    fn within_reach<'a>(&self, index: &'a ServiceIndex) -> &'a [TaskKey] {
        let site = self.site.as_deref().filter(|_| self.upstream.reach == Reach::Site);
        let all = index.pool(&self.upstream, site).map_or(&[][..], |pool| &pool.all);
        let Some(only) = self.node else { return all };
        &all[all.partition_point(|(node, _)| *node < only)..all.partition_point(|(node, _)| *node <= only)]
    }

    /// The first few providers within reach, ready or not.
    fn sample<'a>(&'a self, state: &'a State, index: &'a ServiceIndex) -> impl Iterator<Item = ServiceProvider<'a>> {
        self.within_reach(index).iter().filter_map(|task| self.provider(state, task)).take(MAX_UNREADY_CHECKED)
    }

    /// Looks up an indexed task in the state, and checks that it still serves the service within reach.
    fn provider<'a>(&self, state: &'a State, (node, instance): &TaskKey) -> Option<ServiceProvider<'a>> {
        let (app, name) = split_name(&self.upstream.service)?;
        let task = state.flows.tasks.at(instance, *node).filter(|task| task.app == app)?;
        state.provider(task, name).filter(|provider| self.reaches(state, provider.node))
    }

    fn reaches(&self, state: &State, node: &Node) -> bool {
        let is_in_reach = match self.upstream.reach {
            Reach::Machine => self.caller.as_ref().is_some_and(|(worker, _)| *worker == node.id),
            Reach::Site => self.site.is_some() && state.site_of(node) == self.site.as_deref(),
            Reach::Cluster => true,
        };
        is_in_reach && self.selector.as_ref().is_none_or(|selector| node.matches_trusted(selector))
    }

    fn is_usable(&self, provider: &ServiceProvider<'_>) -> bool {
        provider.not_ready.is_none() && self.is_allowed_by(provider)
    }

    /// Whether the provider's running version allows the caller.
    fn is_allowed_by(&self, provider: &ServiceProvider<'_>) -> bool {
        self.app().is_none_or(|app| provider.port.allow.contains(app))
    }
}

/// Checks that the newest deployed version of a service allows an app to connect.
fn check_right(state: &State, service: &str, app: &str) -> Result<(), Failure> {
    let mut ports = state.declared_ports(service).peekable();
    if ports.peek().is_none() {
        let message = format!("no provider: no app's newest version serves {service}; see `longshore service list`");
        return Err(Failure::new(Code::NotFound, message));
    }
    if ports.any(|port| port.allow.contains(app)) {
        return Ok(());
    }
    let message =
        format!("permission denied: {service} does not allow the app '{app}'; add it to `allow`, and roll that out");
    Err(Failure::new(Code::Forbidden, message))
}

/// Iterates over all items, starting at position `turn` modulo their number.
fn rotate<T>(items: &[T], turn: usize) -> impl Iterator<Item = &T> {
    let (first, second) = items.split_at(turn.checked_rem(items.len()).unwrap_or(0));
    second.iter().chain(first)
}
