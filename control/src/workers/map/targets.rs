//! Decides from the state which version of an app handles a request, and which workers may take a map's jobs.

use longshore_state::{AppVersion, DesiredInstanceState, Distribution, Instance, Node, Selector, State};
use longshore_wire::job::AppRequest;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::map::OpenLane;
use longshore_wire::{Code, Digest, Failure, NodeId, Runtime, TaskId};
use std::collections::HashMap;
use std::time::Duration;

/// What a caller asks of a map.
#[derive(Debug, Default)]
pub(crate) struct MapRequest {
    pub(crate) app: String,
    pub(crate) name: String,
    pub(crate) selector: Option<Selector>,
    pub(crate) node: Option<NodeId>,
    pub(crate) task: Option<TaskId>,
    /// Selects the task that holds this key's partition.
    pub(crate) key: Option<String>,
    /// How long a job may run.
    pub(crate) timeout: Option<Duration>,
    /// How long a job may wait for a slot.
    pub(crate) max_wait: Option<Duration>,
}

/// The workers that can take jobs now, with their names, and what their lanes are opened with.
#[derive(Debug)]
pub(crate) struct Pool {
    pub(super) open: OpenLane,
    pub(crate) workers: HashMap<NodeId, String>,
}

/// Builds a request without a body, for any task.
pub(crate) fn app_request(state: &State, app: &str, version: &AppVersion, name: &str) -> AppRequest {
    let handler = version.manifest.requests.get(name);
    AppRequest {
        app: app.to_owned(),
        version: version.version,
        digest: version.digest,
        size: Some(version.size),
        runtime: version.manifest.runtime.clone(),
        name: name.to_owned(),
        entry: handler.map(|handler| handler.entry.clone()).unwrap_or_default(),
        declared: handler.is_some(),
        app_removed: state.flows().nodes().last_removal(app),
        slots: handler.and_then(|handler| handler.slots),
        flow: handler.and_then(|handler| handler.flow.clone()),
        task: None,
        partition: None,
        body: Vec::new(),
    }
}

impl MapRequest {
    /// The archive of the version that handles the request.
    pub(super) fn digest(&self, state: &State) -> Option<Digest> {
        Some(state.flows().catalog().version_for_request(&self.app, &self.name)?.digest)
    }

    /// # Errors
    /// Fails if no worker could take a job, even if all were connected and ready.
    pub(crate) fn pool(&self, state: &State) -> Result<Pool, Failure> {
        let mut open = self.open_lane(state)?;
        let request = &mut open.request;
        let nodes: Vec<&Node> = if let Some(key) = &self.key {
            self.holder(state, key, request)?.into_iter().collect()
        } else if request.entry.is_empty() || self.task.is_some() {
            self.matching(self.task_workers(state, request)?)?
        } else {
            self.matching(state.nodes().workers().collect())?
        };
        let can_run = |node: &&Node| request.entry.is_empty() || node.has_runtime(&Runtime::Exec);
        let mut capable = nodes.iter().copied().filter(|node| node.level >= SAFE_DEFAULTS).filter(can_run).peekable();
        if capable.peek().is_none() && !nodes.is_empty() {
            let message = "no matching worker can take this request, which needs release 0.10.0, and for a request process the runtime `exec`; see `longshore node list`";
            return Err(Failure::new(Code::Unsupported, message));
        }
        // A worker that is on standby or being drained still serves those who ask for it.
        let is_named = self.node.is_some() || self.task.is_some() || self.key.is_some();
        let usable = capable.filter(|node| if is_named { !node.is_disconnected() } else { node.accepts_tasks() });
        let workers = usable.map(|node| (node.id, node.name.clone())).collect();
        Ok(Pool { open, workers })
    }

    fn open_lane(&self, state: &State) -> Result<OpenLane, Failure> {
        let Self { app, name, .. } = self;
        let not_found = |message: String| Failure::new(Code::NotFound, message);
        let version = state.flows().catalog().version_for_request(app, name);
        let version = version.ok_or_else(|| not_found(format!("there is no app '{app}'; see `longshore app list`")))?;
        let handler = version.manifest.requests.get(name);
        if handler.is_none() && self.node.is_none() && self.task.is_none() {
            return Err(not_found(format!(
                "app '{app}' declares no request '{name}'; see `longshore app show {app}`, or add [requests.{name}] to its app.toml"
            )));
        }
        let given_ms = self.timeout.map(|timeout| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
        let timeout_ms = handler.and_then(|handler| handler.timeout_ms).into_iter().chain(given_ms).min();
        let request = AppRequest { task: self.task.clone(), ..app_request(state, app, version, name) };
        Ok(OpenLane { request, timeout_ms })
    }

    /// The active instances whose tasks may get the request.
    fn instances<'a>(&self, state: &'a State, request: &AppRequest) -> Vec<&'a Instance> {
        let serves = |instance: &&Instance| {
            instance.app == self.app
                && instance.desired_state != DesiredInstanceState::Stopped
                && request.flow.as_ref().is_none_or(|flow| *flow == instance.flow)
        };
        state.flows().instances().iter().filter(serves).collect()
    }

    fn task_workers<'a>(&self, state: &'a State, request: &AppRequest) -> Result<Vec<&'a Node>, Failure> {
        let Self { app, name, .. } = self;
        let instances = self.instances(state, request);
        if instances.is_empty() {
            let flow = request.flow.as_ref().map_or_else(|| app.clone(), |flow| format!("{app}/{flow}"));
            let message =
                format!("a running task answers {app}/{name}, but there is none; run `longshore flow start {flow}`");
            return Err(Failure::new(Code::NotFound, message));
        }
        let tasks = instances.into_iter().flat_map(|instance| state.flows().tasks().of_instance(&instance.name));
        let tasks = tasks.filter(|task| task.should_run() && !task.state().is_final());
        let tasks = tasks.filter(|task| self.task.as_ref().is_none_or(|id| *id == task.id));
        let workers = Vec::from_iter(tasks.filter_map(|task| state.nodes().node(task.node)));
        match &self.task {
            Some(task) if workers.is_empty() => Err(Failure::new(
                Code::NotFound,
                format!("'{task}' is not a running task that answers {app}/{name}; see `longshore task list`"),
            )),
            _ => Ok(workers),
        }
    }

    /// Keeps the workers that the caller has selected. Fails if that leaves none.
    fn matching<'a>(&self, mut workers: Vec<&'a Node>) -> Result<Vec<&'a Node>, Failure> {
        workers.retain(|node| {
            self.node.is_none_or(|id| id == node.id)
                && self.selector.as_ref().is_none_or(|selector| selector.matches(node, node.state))
        });
        if workers.is_empty() && (self.node.is_some() || self.selector.is_some()) {
            let Self { app, name, .. } = self;
            let message = format!(
                "no worker that can answer {app}/{name} matches; see `longshore node list` and `longshore task list`"
            );
            return Err(Failure::new(Code::NotFound, message));
        }
        Ok(workers)
    }

    /// Addresses the request to the task that holds a key's partition, and returns its worker, if there is one now.
    fn holder<'a>(&self, state: &'a State, key: &str, request: &mut AppRequest) -> Result<Option<&'a Node>, Failure> {
        let app = &self.app;
        let partitioned = self.instances(state, request).into_iter().filter_map(|instance| match instance.on {
            Distribution::Partitions(count) => Some((instance, count)),
            _ => None,
        });
        let (instance, count) = match partitioned.collect::<Vec<_>>()[..] {
            [only] => only,
            [] => {
                let message = format!(
                    "no instance of app '{app}' has partitions, so a key has no task; start one with `--on partitions:N`"
                );
                return Err(Failure::new(Code::NotFound, message));
            }
            [(first, _), (second, _), ..] => {
                let message = format!(
                    "both '{}' and '{}' have partitions, so a key has two tasks; set `flow` in [requests.{}], or stop one of them",
                    first.name, second.name, self.name
                );
                return Err(Failure::new(Code::Conflict, message));
            }
        };
        let partition = longshore_state::partition_of(key, count);
        let mut tasks = state.flows().tasks().of_instance(&instance.name);
        let holder = tasks.find(|task| task.should_run() && task.partitions.contains_key(&partition));
        request.partition = Some(partition);
        request.task = holder.map(|task| task.id.clone());
        Ok(holder.and_then(|task| state.nodes().node(task.node)))
    }
}
