//! The registry of runtimes by name. A runtime may become available at any time: Docker often starts after the worker.

pub(super) mod compose;
pub(super) mod docker;
pub(super) mod engine;
pub(super) mod error;
pub(super) mod exec;
pub(super) mod offer;
pub(super) mod plan;

use crate::data_dir::DataDir;
use compose::Project;
use docker::Container;
use engine::Engine;
use error::SpawnError;
use exec::set_entry;
use longshore_archive::compose::Compose;
use longshore_upgrade::Upgrader;
use longshore_wire::Digest;
use longshore_wire::Runtime;
use longshore_wire::task::TaskSpec;
use offer::{Offer, RuntimeUse, STARTUP_GRACE_PERIOD};
use plan::{PauseMode, RunPlan};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

/// How often to check whether a missing runtime has become available.
const DETECT_INTERVAL: Duration = Duration::from_secs(3);
/// Running Compose costs CPU time, so a Compose that was found is checked only once in this many intervals.
const RECHECK_ROUNDS: u32 = 15;
const NO_TROY_BINARY: &str = "longshore-flow is not installed";

/// A runtime that is available on this machine.
#[derive(Debug, Clone)]
enum Detected {
    /// Runs an executable directly.
    Exec,
    /// Runs the archive's Troy code with `longshore-flow`, whose path is resolved for each task because an upgrade can
    /// replace it.
    Troy,
    /// Runs a container in this Docker engine. The path is that of the Longshore binary, which is run to remove the
    /// container.
    Docker(Engine, PathBuf),
    /// Runs a Compose project in this engine.
    Compose(Engine, Compose),
}

/// The runtimes that this worker offers. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Runtimes {
    /// The runtimes that `worker.runtimes` allows, in its order. Each cell is set once its runtime has been detected.
    allowed: Arc<[(Runtime, OnceLock<Detected>)]>,
    /// What each runtime that has not been detected, or has gone since, lacks.
    missing: Arc<Mutex<BTreeMap<Runtime, String>>>,
    /// This binary's path, read at startup because the kernel marks it as deleted once the file is replaced.
    binary: Option<PathBuf>,
    /// Locates the `longshore-flow` binary for the Troy runtime.
    upgrades: Upgrader,
    started_at: Instant,
    offered: watch::Sender<Offer>,
    pub(super) in_use: watch::Sender<RuntimeUse>,
    /// The archives of the versions that tasks run or may start. `None` until the supervisor has reported them.
    pub(super) archives_in_use: watch::Sender<Option<BTreeSet<Digest>>>,
}

impl Runtimes {
    /// Detects which of the allowed runtimes this machine has.
    pub(crate) fn detect(allowed: &[Runtime], upgrades: Upgrader) -> Self {
        for name in allowed.iter().filter(|name| matches!(name, Runtime::Other(_))) {
            tracing::warn!(%name, "worker.runtimes names a runtime that does not exist");
        }
        let allowed = allowed.iter().map(|name| (name.clone(), OnceLock::new())).collect();
        let runtimes = Self {
            allowed,
            missing: Arc::default(),
            upgrades,
            binary: std::env::current_exe().ok(),
            started_at: Instant::now(),
            offered: watch::Sender::default(),
            in_use: watch::Sender::default(),
            archives_in_use: watch::Sender::default(),
        };
        runtimes.detect_missing();
        runtimes.offer();
        runtimes
    }

    /// Returns the names of the runtimes that this worker offers.
    pub(crate) fn names(&self) -> String {
        Runtime::join(&self.offered.borrow().runtimes, ", ")
    }

    /// Subscribes to what this worker offers to the cluster.
    pub(crate) fn offered(&self) -> watch::Receiver<Offer> {
        self.offered.subscribe()
    }

    /// Offers the runtimes in `in_use` immediately, and returns a future that keeps checking for missing runtimes.
    /// It notifies `wakeup` whenever a [`Runtimes::wait_reason`] may have ended.
    pub(super) fn run_detection(self, in_use: RuntimeUse, wakeup: Arc<Notify>) -> impl Future<Output = ()> {
        self.in_use.send_replace(in_use);
        self.offer();
        async move {
            for round in (0..RECHECK_ROUNDS).cycle() {
                sleep(DETECT_INTERVAL).await;
                let is_awaited = self.in_use.borrow().names().any(|name| self.wait_reason(name).is_some());
                let runtimes = self.clone();
                let detect = move || {
                    runtimes.detect_missing();
                    if round == 0 || runtimes.wait_reason(&Runtime::Compose).is_some() {
                        runtimes.recheck_compose();
                    }
                };
                let _ = longshore_spawn::spawn_blocking(detect).await;
                if self.offer() {
                    let missing = Runtime::join(&self.offered.borrow().missing, ", ");
                    tracing::info!(runtimes = self.names(), missing, "available runtimes changed");
                }
                if is_awaited {
                    wakeup.notify_one();
                }
            }
        }
    }

    /// Says what an allowed runtime lacks. Its tasks wait then, since failed starts would look like a crash loop, which
    /// ends a trial and ignores the window.
    pub(super) fn wait_reason(&self, name: &Runtime) -> Option<String> {
        match self.get(name) {
            Err(error @ SpawnError::RuntimeUnavailable(..)) => Some(error.to_string()),
            _ => None,
        }
    }

    /// Waits for a runtime that may still be starting with the machine.
    pub(super) async fn wait_for(&self, name: &Runtime) {
        while self.wait_reason(name).is_some() && self.started_at.elapsed() < STARTUP_GRACE_PERIOD {
            sleep(DETECT_INTERVAL).await;
        }
    }

    /// Checks whether each allowed runtime that was not found so far has become available. Blocks.
    fn detect_missing(&self) {
        for (name, slot) in self.allowed.iter().filter(|(_, slot)| slot.get().is_none()) {
            match self.find(name) {
                Ok(runtime) => {
                    slot.get_or_init(|| runtime);
                    self.missing.lock().unwrap_or_else(PoisonError::into_inner).remove(name);
                }
                Err(cause) => {
                    let mut missing = self.missing.lock().unwrap_or_else(PoisonError::into_inner);
                    // The other runtimes are allowed by default, and most machines lack some.
                    if missing.get(name) != Some(&cause) && *name == Runtime::Compose {
                        tracing::warn!(runtime = %name, cause, "an allowed runtime is not available");
                    }
                    missing.insert(name.clone(), cause);
                }
            }
        }
    }

    /// Notices that Compose has been uninstalled or has returned, which running projects do not show. Blocks.
    fn recheck_compose(&self) {
        let was_found = self.allowed.iter().any(|(name, slot)| *name == Runtime::Compose && slot.get().is_some());
        let is_needed = self.in_use.borrow().names().any(|name| *name == Runtime::Compose);
        if was_found && (is_needed || self.get(&Runtime::Compose).is_err()) {
            let found = Compose::find();
            let mut missing = self.missing.lock().unwrap_or_else(PoisonError::into_inner);
            missing.remove(&Runtime::Compose);
            missing.extend(found.err().map(|cause| (Runtime::Compose, cause.to_string())));
        }
    }

    /// Returns a runtime, or what it lacks. Blocks.
    fn find(&self, name: &Runtime) -> Result<Detected, String> {
        let binary = || self.binary.clone().ok_or("the worker cannot find its own binary");
        match name {
            Runtime::Exec => Ok(Detected::Exec),
            Runtime::Troy => {
                self.upgrades.troy_runtime().map(|_| Detected::Troy).ok_or_else(|| NO_TROY_BINARY.to_owned())
            }
            Runtime::Docker => Ok(Detected::Docker(Engine::detect()?, binary()?)),
            Runtime::Compose => {
                Ok(Detected::Compose(Engine::detect()?, Compose::find().map_err(|error| error.to_string())?))
            }
            Runtime::Other(_) => Err("there is no such runtime".to_owned()),
        }
    }

    /// Publishes the current offer. Returns whether it has changed.
    fn offer(&self) -> bool {
        let allowed = self.allowed.iter().map(|(name, _)| (name, self.get(name).is_ok()));
        let offer = Offer::new(allowed, &self.in_use.borrow(), self.started_at.elapsed());
        self.offered.send_if_modified(|current| std::mem::replace(current, offer) != *current)
    }

    /// Adds the runtime-specific settings, such as the executable or container, to a task's plan.
    pub(super) fn complete_plan(&self, spec: &TaskSpec, plan: &mut RunPlan) -> Result<(), SpawnError> {
        match self.get(&spec.runtime)? {
            Detected::Exec => set_entry(&mut plan.launch, &spec.settings.entry)?,
            Detected::Docker(engine, binary) => Container::add_to_plan(engine, binary, spec, plan),
            Detected::Compose(engine, compose) => Project::add_to_plan(engine, compose, spec, plan)?,
            Detected::Troy => {
                let program = self
                    .upgrades
                    .troy_runtime()
                    .ok_or_else(|| SpawnError::RuntimeUnavailable(spec.runtime.clone(), NO_TROY_BINARY.to_owned()))?;
                plan.launch.program = program;
                plan.launch.args = vec!["task".to_owned()];
                plan.pause = PauseMode::Signals;
            }
        }
        Ok(())
    }

    /// Returns the address at which a task reaches this machine, unless that is the loopback address. Blocks.
    pub(super) fn gateway(&self, spec: &TaskSpec) -> Result<Option<IpAddr>, SpawnError> {
        match self.get(&spec.runtime)? {
            Detected::Compose(engine, ..) => engine.gateway_blocking().map(Some).map_err(SpawnError::Service),
            _ => Ok(None),
        }
    }

    /// Whether this worker has a runtime with an engine.
    pub(super) fn has_engine(&self) -> bool {
        self.engine().is_some()
    }

    fn engine(&self) -> Option<&Engine> {
        self.allowed.iter().find_map(|(_, slot)| match slot.get()? {
            Detected::Docker(engine, _) | Detected::Compose(engine, ..) => Some(engine),
            Detected::Exec | Detected::Troy => None,
        })
    }

    /// Whether `worker.runtimes` allows Compose, and so anything that root can do.
    pub(super) fn allows_compose(&self) -> bool {
        self.allowed.iter().any(|(name, _)| *name == Runtime::Compose)
    }

    pub(super) fn compose_engine(&self) -> Option<&Engine> {
        if let Ok(Detected::Compose(engine, _)) = self.get(&Runtime::Compose) { Some(engine) } else { None }
    }

    /// Removes unused resources that runtimes store outside the data directory: containers and images. Besides those
    /// of tasks, the pulled images of the `retained` archives stay.
    pub(super) async fn sweep(&self, data_dir: &DataDir, retained: Vec<Digest>, is_over: &engine::IsOver) {
        let Some(mut needed) = self.archives_in_use.borrow().clone() else { return };
        needed.extend(retained);
        if let Some(engine) = self.engine()
            && let Err(error) = engine.sweep(&data_dir.archives_dir(), is_over, &needed).await
        {
            tracing::warn!(%error, "cannot remove unused containers and images");
        }
    }

    /// Fails unless the `exec` runtime is allowed on this worker.
    pub(super) fn check_exec(&self) -> Result<(), SpawnError> {
        self.get(&Runtime::Exec).map(drop)
    }

    fn get(&self, name: &Runtime) -> Result<&Detected, SpawnError> {
        let found = self.allowed.iter().find(|(allowed, _)| allowed == name).map(|(_, slot)| slot);
        let slot = found.ok_or_else(|| SpawnError::UnknownRuntime(name.to_owned(), self.names()))?;
        let cause = self.missing.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned();
        let runtime = slot.get().filter(|_| cause.is_none());
        runtime.ok_or_else(|| SpawnError::RuntimeUnavailable(name.to_owned(), cause.unwrap_or_default()))
    }
}

/// Returns everything that keeps this user from running Compose projects on this machine, as messages. Blocks.
pub fn compose_obstacles() -> Vec<String> {
    let engine = Engine::detect().and_then(|engine| engine.check_for_projects());
    engine.err().into_iter().chain(Compose::find().err().map(|error| error.to_string())).collect()
}
