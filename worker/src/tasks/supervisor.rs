//! The supervisor: runs the tasks that the worker's owner has assigned to it.
//!
//! ```text
//! Supervisor (handle) ──Message──▶ Actor ── one pure state machine per task ──▶ guards, files, app sockets
//!                     ◀──watch───    ▲ janitor
//! ```
//!
//! Tasks do not depend on the worker process: a task's parent is a guard, and its state is on disk. When the supervisor
//! exits, tasks keep running unless their lease expires. If apps run as separate Unix users, no process of an app
//! outlives the app's last task.

mod actor;
mod data_commands;
mod data_pause;
mod data_transfer;
mod export;
mod health;
mod janitor;
mod projects;
mod record;
mod request;
pub(crate) mod shell;
mod usage;

pub use export::Export;

pub(crate) use request::ActiveLauncher;

use crate::background::Background;
use crate::budget::Kind;
use crate::clock::ClusterClock;
use crate::data_dir::{DataDir, is_valid_task_id};
use crate::tasks::logs;
use crate::tasks::machine::TaskMachine;
use crate::tasks::process::blocking;
use crate::tasks::runtimes::offer::Offer;
use crate::tasks::setup::Context;
use crate::uplink_addresses::UplinkAddresses;
use longshore_wire::condition::{Condition, Expectation, Observation};
use longshore_wire::heartbeat::LeaseGrant;
use longshore_wire::lease::LeaseLength;
use longshore_wire::log::{LogPage, LogRequest};
use longshore_wire::secret::SecretValue;
use longshore_wire::task::{TaskSpec, TaskStatus};
use longshore_wire::usage::ContainerStatus;
use longshore_wire::verdict::{Lifetime, STARTING_GRACE_MS, Verdict};
use longshore_wire::worker::WorkerCommand;
use longshore_wire::{Code, Epoch, Failure, TaskId};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

/// Capacity of the actor's mailbox. It equals the maximum number of in-flight requests in a session.
const MAILBOX_CAPACITY: usize = 1024;
/// How often a request that waits for a line looks at the log. The guard that writes it is another process.
const LOG_WAIT_INTERVAL: Duration = Duration::from_millis(100);
/// Limits concurrent log reads, so that readers leave blocking threads free for writing task files.
static LOG_READ_PERMITS: Semaphore = Semaphore::const_new(4);

/// The leases that this worker must renew.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RequiredLeases {
    /// The exclusive tasks, with their revisions.
    pub(crate) tasks: Vec<(TaskId, u64)>,
    /// The shortest lease length granted to any of these tasks, or the default before the first grant.
    pub(crate) shortest_length: LeaseLength,
}

/// A task's status, with the names that only its owner would otherwise know.
pub(crate) struct TaskSummary {
    pub(crate) instance: String,
    pub(crate) app: String,
    pub(crate) version: u32,
    pub(crate) status: TaskStatus,
    /// The specifications that it may start, beginning with the active one.
    pub(crate) startable: Vec<TaskSpec>,
    /// Says what its runtime lacks, if the machine has lost that.
    pub(crate) missing_runtime: Option<String>,
}

impl TaskSummary {
    pub(super) fn new(machine: &TaskMachine, status: TaskStatus, missing_runtime: Option<String>) -> Self {
        let spec = machine.specs.own();
        let version = status.deployment.as_ref().map_or(spec.version, |reported| reported.version);
        let startable = machine.specs.startable().cloned().collect();
        Self { instance: spec.instance.clone(), app: spec.app.clone(), version, status, startable, missing_runtime }
    }

    pub(crate) fn condition(&self, now_ms: u64) -> Condition {
        let (status, spec) = (&self.status, self.startable.first());
        let seen = Observation {
            state: status.state,
            status: Some(status),
            is_current: true,
            verdict: status.deployment.as_ref().and_then(|it| it.verdict.as_ref()).unwrap_or(&Verdict::Pending),
            down_ms: now_ms.abs_diff(status.since_ms),
            is_connected: true,
            is_withheld: false,
            missing_runtime: self.missing_runtime.as_deref(),
            site_run_failure: None,
        };
        let expected = Expectation {
            keeps_running: spec.is_some_and(|spec| {
                (spec.long_running || spec.was_long_running) && Lifetime::of(&spec.settings, true) != Lifetime::Job
            }),
            is_exclusive: spec.is_some_and(|spec| spec.exclusive),
            start_ms: STARTING_GRACE_MS.saturating_add(spec.map_or(0, |spec| spec.settings.start_allowance_ms())),
        };
        Condition::of(&seen, &expected)
    }
}

/// A handle to the supervisor. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Supervisor {
    context: Arc<Context>,
    sender: mpsc::Sender<Message>,
    statuses: watch::Receiver<Vec<TaskStatus>>,
    required_leases: watch::Receiver<RequiredLeases>,
    /// The containers of each task that is a Compose project.
    containers: watch::Receiver<BTreeMap<TaskId, Vec<ContainerStatus>>>,
}

/// A message to the actor.
enum Message {
    /// A command from the control node that owns this worker.
    Command {
        /// The ownership epoch of the control node that sent the command.
        epoch: Epoch,
        command: WorkerCommand,
        /// The secret values that a start or deploy command carries.
        secrets: Vec<SecretValue>,
        /// Receives the result of the command.
        done: oneshot::Sender<Result<(), Failure>>,
    },
    /// The owner has granted leases for these task revisions. The timestamp is when the worker sent the request.
    LeasesGranted { requested_at: u64, tasks: Vec<LeaseGrant> },
    /// Moves unused files to the trash, unless a task has started to use them since the janitor's scan.
    Discard { garbage: janitor::Garbage, done: oneshot::Sender<()> },
    /// Stops all tasks. `done` is dropped once no task is running.
    StopAll { grace: Duration, done: oneshot::Sender<()> },
    /// A request handler of the app has finished, and may have left processes behind.
    KillLeftovers { app: String },
    /// Holds the tasks that use this data still, until a time of the boot clock.
    Pause { data: crate::tasks::data::DataKey, until: u64 },
    /// Asks for the summaries of all tasks.
    List { done: oneshot::Sender<Vec<TaskSummary>> },
    /// Someone at the machine restarts a task.
    Restart { task: TaskId, done: oneshot::Sender<Result<(), Failure>> },
}

impl Supervisor {
    pub(crate) fn cluster_clock(&self) -> &ClusterClock {
        &self.context.cluster_clock
    }

    pub(crate) fn uplink_addresses(&self) -> &UplinkAddresses {
        &self.context.uplink_addresses
    }

    /// Recovers the tasks of the previous worker process, and spawns the supervisor's background loops.
    ///
    /// # Errors
    /// Fails if the task files cannot be read.
    pub(crate) async fn start(context: Context, background: &Background) -> io::Result<Self> {
        let (sender, messages) = mpsc::channel(MAILBOX_CAPACITY);
        let context = Arc::new(context);
        let owned_context = Arc::clone(&context);
        if let Err(error) = blocking(move || owned_context.data.discard_staging()).await {
            tracing::warn!(%error, "cannot remove the files of an unfinished `data load`");
        }
        let actor = actor::Actor::start(Arc::clone(&context)).await?;
        let statuses = actor.statuses.subscribe();
        let required_leases = actor.required_leases.subscribe();
        let containers = actor.containers.subscribe();
        background.spawn("disk reserve", janitor::maintain_reserve(Arc::clone(&context)));
        context.data_dir.budget().register(Kind::Log, &context, janitor::old_logs);
        background.spawn("disk budget", Arc::clone(context.data_dir.budget()).run());
        background.spawn("janitor", janitor::run(Arc::clone(&context), sender.clone()));
        let wakeup = context.sockets.supervisor_wakeup();
        background.spawn("runtimes", context.runtimes.clone().run_detection(actor.runtimes_in_use(), wakeup));
        background.spawn("supervisor", actor.run(messages));
        Ok(Self { context, sender, statuses, required_leases, containers })
    }

    /// Subscribes to the set of leases that the tasks need.
    pub(crate) fn required_leases(&self) -> watch::Receiver<RequiredLeases> {
        self.required_leases.clone()
    }

    /// Passes on leases that the owner has granted. The timestamp is when they were requested, by the boot clock.
    pub(crate) async fn grant_leases(&self, requested_at: u64, tasks: Vec<LeaseGrant>) {
        // Sending fails only during shutdown.
        let _ = self.sender.send(Message::LeasesGranted { requested_at, tasks }).await;
    }

    /// Whether the link to the cluster is metered.
    pub(crate) fn is_metered(&self) -> bool {
        self.context.metered
    }

    /// Subscribes to the runtimes that this worker offers.
    pub(crate) fn runtimes(&self) -> watch::Receiver<Offer> {
        self.context.runtimes.offered()
    }

    /// Subscribes to the statuses of all tasks.
    pub(crate) fn statuses(&self) -> watch::Receiver<Vec<TaskStatus>> {
        self.statuses.clone()
    }

    pub(crate) fn data_dir(&self) -> &DataDir {
        &self.context.data_dir
    }

    pub(crate) fn worker_name(&self) -> String {
        self.context.name.to_string()
    }

    pub(crate) async fn summaries(&self) -> Result<Vec<TaskSummary>, Failure> {
        self.ask(|done| Message::List { done }).await
    }

    /// Begins to restart a task without a command from the owner.
    pub(crate) async fn restart(&self, task: TaskId) -> Result<(), Failure> {
        self.ask(|done| Message::Restart { task, done }).await?
    }

    async fn ask<T>(&self, message: impl FnOnce(oneshot::Sender<T>) -> Message) -> Result<T, Failure> {
        let (done, reply) = oneshot::channel();
        // A message that cannot be sent is dropped, which ends the wait.
        let _ = self.sender.send(message(done)).await;
        reply.await.map_err(|_| Failure::new(Code::Unavailable, "this worker is stopping"))
    }

    /// The containers of a task that is a Compose project.
    pub(crate) fn containers(&self, task: &TaskId) -> Vec<ContainerStatus> {
        self.containers.borrow().get(task).cloned().unwrap_or_default()
    }

    /// Reads a page of a task's log, or waits for one as long as the request allows. The log remains readable after the task has exited.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the task has no log on this worker.
    pub(crate) async fn read_log(&self, mut request: LogRequest) -> Result<LogPage, Failure> {
        let not_found =
            Failure::new(Code::NotFound, format!("no log found for task '{}' on this worker", request.task));
        if !is_valid_task_id(&request.task) {
            return Err(not_found);
        }
        let dir = self.context.data_dir.task_dir(&request.task).join(logs::DIR_NAME);
        let started_at = Instant::now();
        loop {
            let permit = LOG_READ_PERMITS.acquire().await;
            let (dir, attempt) = (dir.clone(), request.clone());
            let page = blocking(move || logs::page::read(&dir, &attempt)).await;
            drop(permit);
            let page =
                page.map_err(|error| Failure::new(Code::Internal, format!("cannot read the task log: {error}")))?;
            let has_news = page.as_ref().is_some_and(|page| !page.lines.is_empty() || page.missed > 0);
            if has_news || started_at.elapsed() >= Duration::from_millis(request.wait_ms) {
                return page.ok_or(not_found);
            }
            request.from = page.map(|page| page.next).or(request.from);
            sleep(LOG_WAIT_INTERVAL).await;
        }
    }

    /// Queues a command from the owner, and returns a future for its result. Commands execute in the order of these
    /// calls, even if the future is never awaited.
    pub(crate) fn submit(
        &self,
        epoch: Epoch,
        command: WorkerCommand,
        secrets: Vec<SecretValue>,
    ) -> impl Future<Output = Result<(), Failure>> + Send + use<> {
        let (done, result) = oneshot::channel();
        let queued =
            self.sender.try_send(Message::Command { epoch, command, secrets, done }).map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => Failure::new(
                    Code::Busy,
                    format!("this worker already has {MAILBOX_CAPACITY} queued commands; try again"),
                ),
                mpsc::error::TrySendError::Closed(_) => Failure::new(Code::Unavailable, "this worker is stopping"),
            });
        async move {
            queued?;
            result.await.unwrap_or_else(|_| Err(Failure::unknown(Code::Unavailable, "this worker is stopping")))
        }
    }

    /// Stops all tasks, with SIGKILL after `grace`, and prevents further starts. Resolves when all have exited.
    pub(crate) async fn stop_all(&self, grace: Duration) {
        let (done, stopping) = oneshot::channel();
        if self.sender.send(Message::StopAll { grace, done }).await.is_ok() {
            let _ = stopping.await;
        }
    }
}

#[cfg(test)]
mod tests;
