//! What one task has to do with services: a listener for each one that it uses, and a row in the table of providers for
//! each one that it serves.

use super::ports::{self, Ports};
use super::routes::{self, RouteState};
use super::upstream::{self, Caller, CurrentCaller};
use super::usage::lock;
use super::{LocalProvider, RunCgroup, Services, socket_owner};
use longshore_http::Routes;
use longshore_wire::Runtime;
use longshore_wire::TaskId;
use longshore_wire::service::full_name;
use longshore_wire::task::TaskSpec;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

/// How long connections are still accepted for a run that has exited. Its last ones may wait in a listener's backlog.
const BACKLOG_GRACE: Duration = Duration::from_secs(2);

/// Says why a port takes no new connections, unless it does.
type Refusal<'a> = &'a dyn Fn(u16) -> Option<&'static str>;

/// The ports that one run of a task was started with. They are stored in its plan, for a worker that adopts the run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunEndpoints {
    /// The port on which the run listens, by the name in `serves`.
    #[serde(default)]
    pub(crate) serves: Ports,
    /// The loopback port to which the run connects, by the name in `uses`.
    #[serde(default)]
    pub(crate) uses: Ports,
}

/// The services of one task. Dropping it closes the task's listeners, and unregisters what it serves.
pub(crate) struct TaskServices {
    services: Arc<Services>,
    task: TaskId,
    dir: PathBuf,
    /// By the name in `uses`.
    listeners: BTreeMap<String, Listener>,
    /// Why an upstream has no listener.
    listen_error: Option<String>,
    caller: CurrentCaller,
    run: Option<ActiveRun>,
    /// The ports of the latest run, by the name in `serves`. They stay the task's between runs, and across a reboot.
    served: Ports,
    /// `served`, as last stored.
    stored_served: Ports,
    /// See [`Caller::discarded`].
    discarded: Arc<AtomicU64>,
    /// Names a port of the task that was already in use when its latest run started.
    start_warning: Option<String>,
    /// Names a port of the task on which another user listens.
    port_warning: Option<String>,
}

/// Writes to the log of whichever run a task has.
#[derive(Clone)]
pub(crate) struct TaskLog(CurrentCaller);

impl TaskLog {
    pub(crate) fn write(&self, line: String) {
        if let Some(caller) = lock(&self.0).as_ref() {
            let _ = caller.log.try_send(line);
        }
    }
}

struct Listener {
    port: u16,
    _close_on_drop: DropGuard,
}

struct ActiveRun {
    uid: u32,
    endpoints: RunEndpoints,
    /// A project has none, because its containers outlive its runs.
    _exit_on_drop: Option<DropGuard>,
}

impl TaskServices {
    /// `dir` is the task's directory.
    pub(crate) fn new(services: &Arc<Services>, task: TaskId, dir: PathBuf) -> Self {
        Self {
            services: Arc::clone(services),
            task,
            dir,
            listeners: BTreeMap::new(),
            listen_error: None,
            caller: CurrentCaller::default(),
            run: None,
            served: Ports::new(),
            stored_served: Ports::new(),
            discarded: Arc::default(),
            start_warning: None,
            port_warning: None,
        }
    }

    pub(crate) fn log(&self) -> TaskLog {
        TaskLog(Arc::clone(&self.caller))
    }

    /// Returns the routes to add to the task's app socket.
    pub(crate) fn routes(&self) -> Routes<RouteState> {
        routes::routes(RouteState { services: Arc::clone(&self.services), caller: Arc::clone(&self.caller) })
    }

    /// Listens for exactly the upstreams of these specifications, which are those that the task runs or may start.
    pub(crate) async fn update_listeners(&mut self, specs: &[&TaskSpec]) {
        let uses = || specs.iter().flat_map(|spec| &spec.settings.uses);
        self.listeners.retain(|name, _| {
            let is_used = uses().any(|(used, _)| used == name);
            if !is_used {
                self.services.usage.remove(&self.task, name);
            }
            is_used
        });
        self.listen_error = None;
        if uses().all(|(name, _)| self.listeners.contains_key(name)) {
            return;
        }

        let stored = ports::load(&self.dir, ports::USED_FILE).await;
        for (name, upstream) in specs.iter().flat_map(|spec| &spec.settings.uses).collect::<Vec<_>>() {
            if self.listeners.contains_key(name) {
                continue;
            }
            let port = self.run.as_ref().and_then(|run| run.endpoints.uses.get(name)).or(stored.get(name)).copied();
            if let Err(error) = self.listen(name, &upstream.service, port).await {
                tracing::warn!(task = %self.task, name, %error, "cannot listen for a service that the task uses");
                self.listen_error = Some(format!("cannot listen on a loopback port for uses.{name}: {error}"));
            }
        }
        let current: Ports = self.listeners.iter().map(|(name, listener)| (name.clone(), listener.port)).collect();
        if current != stored
            && self.listen_error.is_none()
            && let Err(error) = ports::store(&self.dir, ports::USED_FILE, &current).await
        {
            tracing::warn!(task = %self.task, %error, "cannot store the task's ports; they may change at a reboot");
        }
    }

    async fn listen(&mut self, name: &str, service: &str, stored_port: Option<u16>) -> io::Result<()> {
        let listener = ports::listen(stored_port).await?;
        let address = listener.local_addr()?;
        self.services.usage.add(&self.task, name, service, address);
        let closed = CancellationToken::new();
        let _close_on_drop = closed.clone().drop_guard();
        let accepting =
            upstream::accept(listener, name.to_owned(), Arc::clone(&self.caller), Arc::clone(&self.services));
        self.services.spawn(async move {
            closed.run_until_cancelled(accepting).await;
        });
        self.listeners.insert(name.to_owned(), Listener { port: address.port(), _close_on_drop });
        Ok(())
    }

    /// Takes back the ports on which the task served under an earlier worker process.
    pub(crate) async fn load_served_ports(&mut self) {
        self.stored_served = ports::load(&self.dir, ports::SERVED_FILE).await;
        self.served.clone_from(&self.stored_served);
    }

    /// Lets other tasks have the ports of the latest run.
    pub(crate) fn release_served_ports(&mut self) {
        self.served.clear();
    }

    pub(crate) async fn store_served_ports(&mut self) {
        if self.served != self.stored_served {
            self.stored_served.clone_from(&self.served);
            if let Err(error) = ports::store(&self.dir, ports::SERVED_FILE, &self.served).await {
                tracing::warn!(task = %self.task, %error, "cannot store the task's ports; after a reboot another task may take them");
            }
        }
    }

    /// Returns the number of connections whose data was discarded since the last call.
    pub(crate) fn take_discarded(&self) -> u64 {
        self.discarded.swap(0, Ordering::Relaxed)
    }

    /// Checks that the services allow a run to start. An error is a message for users.
    pub(crate) fn check_start(&self, spec: &TaskSpec) -> Result<(), String> {
        self.listen_error.clone().map_or(Ok(()), Err)?;
        self.services.check_site(spec)
    }

    /// Checks that the current run's addresses still lead to this worker. An error is a message for users.
    pub(crate) fn check_addresses(&self) -> Result<(), String> {
        for (name, port) in self.run.iter().flat_map(|run| &run.endpoints.uses) {
            if self.listeners.get(name).is_some_and(|listener| listener.port != *port) {
                return Err(format!(
                    "port {port} of uses.{name} was taken by another process while the worker was down, so the task needs a new address"
                ));
            }
        }
        Ok(())
    }

    /// Checks that no other task or user has the ports on which a run of `uid` is about to listen. An error is a
    /// message for users.
    pub(crate) fn check_ports(&mut self, spec: &TaskSpec, uid: u32, endpoints: &RunEndpoints) -> Result<(), String> {
        self.start_warning = None;
        for row in self.rows(spec, Some((uid, endpoints)), &|_| None) {
            let LocalProvider { port, service, .. } = &row;
            let table = self.services.table.borrow();
            if let Some(other) = table.iter().find(|other| other.port == *port && other.task != self.task) {
                // Two tasks that exchange their ports would otherwise wait for each other.
                self.served.clear();
                return Err(other.describe_conflict(service));
            }
            row.check_port()?;
            if socket_owner::of_listeners(*port).next().is_some() {
                self.start_warning =
                    Some(format!("port {port} of service '{service}' was already in use when the task started"));
            }
        }
        Ok(())
    }

    /// Clears the warning of [`Self::check_ports`], for a run whose ports the task itself has kept.
    pub(crate) fn forget_start_warning(&mut self) {
        self.start_warning = None;
    }

    /// Accepts connections from a run that is about to start or has been adopted, and explains their failures to `log`.
    pub(crate) fn begin_run(
        &mut self,
        spec: &TaskSpec,
        (uid, cgroup): (u32, RunCgroup),
        endpoints: RunEndpoints,
        log: mpsc::Sender<String>,
    ) {
        self.served.clone_from(&endpoints.serves);
        let exited = CancellationToken::new();
        let _exit_on_drop = (spec.runtime != Runtime::Compose).then(|| exited.clone().drop_guard());
        self.run = Some(ActiveRun { uid, endpoints, _exit_on_drop });
        let uses = spec.settings.uses.clone();
        for (name, upstream) in &uses {
            if let Some(meter) = self.services.usage.find(&self.task, name) {
                meter.set_service(&upstream.service);
                meter.log().forget_last();
            }
        }
        let discarded = Arc::clone(&self.discarded);
        let caller =
            Caller { task: self.task.clone(), app: spec.app.clone(), uid, cgroup, discarded, uses, log, exited };
        *lock(&self.caller) = Some(Arc::new(caller));
    }

    /// Reads the id of the run's cgroup while that exists, for connections that are accepted after the run's exit.
    pub(crate) fn identify_cgroup(&self) {
        if let Some(caller) = lock(&self.caller).as_ref().filter(|caller| !caller.uses.is_empty()) {
            caller.cgroup.id();
        }
    }

    pub(crate) fn end_run(&mut self) {
        self.run = None;
        let Some(ended) = lock(&self.caller).clone() else { return };
        let current = Arc::clone(&self.caller);
        self.services.spawn(async move {
            sleep(BACKLOG_GRACE).await;
            lock(&current).take_if(|caller| Arc::ptr_eq(caller, &ended));
        });
    }

    /// Publishes what the task serves. `refusal` says why a port takes no new connections.
    pub(crate) fn update_providers(&mut self, spec: &TaskSpec, refusal: Refusal) {
        let run = self.run.as_ref().map(|run| (run.uid, &run.endpoints));
        let rows = self.rows(spec, run, refusal);
        self.port_warning = rows.iter().find_map(|row| row.check_port().err());
        self.services.set_providers(&self.task, rows);
    }

    fn rows(&self, spec: &TaskSpec, run: Option<(u32, &RunEndpoints)>, refusal: Refusal) -> Vec<LocalProvider> {
        let rows = spec.settings.serves.iter().map(|(name, served)| {
            let port = run.map_or(&self.served, |(_, endpoints)| &endpoints.serves).get(name).copied();
            LocalProvider {
                task: self.task.clone(),
                app: spec.app.clone(),
                instance: spec.instance.clone(),
                service: full_name(&spec.app, name),
                port: port.unwrap_or(0),
                allow: served.allow.clone(),
                refusal: refusal(port.unwrap_or(0))
                    .or(port.is_none().then_some("its port is not known"))
                    .map(str::to_owned),
                uid: run.map(|(uid, _)| uid).filter(|uid| *uid != 0),
            }
        });
        rows.collect()
    }

    /// Returns a problem with the task's ports, for its status.
    pub(crate) fn warning(&self) -> Option<String> {
        self.port_warning.as_ref().or(self.start_warning.as_ref()).cloned()
    }

    /// Whether the updates must be repeated even if no event occurs: other processes bind ports without notice, and
    /// connections are discarded without one.
    pub(crate) fn needs_polling(&self) -> bool {
        self.listen_error.is_some()
            || !self.listeners.is_empty()
            || self.run.as_ref().is_some_and(|run| !run.endpoints.serves.is_empty())
    }
}

impl Drop for TaskServices {
    fn drop(&mut self) {
        *lock(&self.caller) = None;
        self.services.set_providers(&self.task, Vec::new());
        for name in self.listeners.keys() {
            self.services.usage.remove(&self.task, name);
        }
    }
}
