//! Keeps the tasks running that the owner has ordered.
//!
//! ```text
//! Supervisor (handle) ──Message──▶ Actor ── a Machine for each task (pure) ──▶ guards, files, app sockets
//!                     ◀──watch───    ▲ janitor
//! ```
//!
//! A task does not depend on the worker: its parent is a guard, and its file is on disk. No task ends because the supervisor does,
//! unless its lease runs out. Where apps have users of their own, no process of an app outlives its last task.

mod account;
mod actor;
pub(crate) mod archives;
mod clock;
mod data;
mod descriptors;
mod docker;
mod foreign;
mod guard;
mod health;
mod janitor;
mod log;
mod log_page;
mod machine;
mod passage;
mod process;
mod record;
mod render;
mod request;
mod runtimes;
mod secrets;
mod spawn;
mod workload;

pub(crate) use clock::boot_ms;
pub(crate) use data::DataStore;
pub use guard::run_guard;
pub(crate) use guard::{ExecGuard, ExecPlan, TasksUnit};
pub(crate) use process::Process;
pub(crate) use runtimes::Runtimes;
pub(crate) use spawn::inherited;

use crate::background::Background;
use crate::data_folder::{DataFolder, check_task_id};
use crate::fence::Fence;
use crate::socket::Sockets;
use crate::status::StatusKeeper;
use crate::users::Users;
use archives::Archives;
use guard::link::GuardLink;
use longshore_wire::heartbeat::Grant;
use longshore_wire::lease::LeaseLength;
use longshore_wire::log::{LogPage, LogRequest};
use longshore_wire::secret::SecretValue;
use longshore_wire::task::TaskStatus;
use longshore_wire::worker::Order;
use longshore_wire::{Code, Epoch, Failure, TaskId};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

/// Orders that wait for the actor: as many as a session lets be in flight.
const QUEUE: usize = 1024;
/// From SIGTERM to SIGKILL.
pub(crate) const STOP_GRACE: Duration = Duration::from_secs(10);
/// Pages of logs that are read at a time: readers must leave threads for the files of tasks.
static LOG_READERS: Semaphore = Semaphore::const_new(4);

/// What the supervisor works with.
pub(crate) struct Context {
    pub(crate) folder: DataFolder,
    pub(crate) data: DataStore,
    pub(crate) archives: Arc<Archives>,
    pub(crate) fence: Arc<Fence>,
    pub(crate) sockets: Sockets,
    pub(crate) status: StatusKeeper,
    pub(crate) users: Users,
    /// The users of the machine that a flow may ask for.
    pub(crate) allowed_users: Vec<String>,
    pub(crate) name: String,
    pub(crate) runtimes: Runtimes,
    /// Whether the line to the cluster is metered.
    pub(crate) metered: bool,
}

impl Context {
    fn guard(&self, task: &TaskId) -> GuardLink {
        GuardLink { folder: self.folder.task(task), socket: self.sockets.folder().path_of_guard(task) }
    }
}

/// The leases that this worker needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LeaseNeeds {
    /// The exclusive tasks, with their revisions.
    pub(crate) tasks: Vec<(TaskId, u64)>,
    /// The shortest length that was granted to any of them; the default before that.
    pub(crate) shortest: LeaseLength,
}

/// A handle to the supervisor. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Supervisor {
    context: Arc<Context>,
    sender: mpsc::Sender<Message>,
    statuses: watch::Receiver<Vec<TaskStatus>>,
    exclusive: watch::Receiver<LeaseNeeds>,
}

/// A message to the actor.
enum Message {
    Order {
        epoch: Epoch,
        order: Order,
        secrets: Vec<SecretValue>,
        done: oneshot::Sender<Result<(), Failure>>,
    },
    /// The owner lets these revisions run. It was asked at this time.
    Lease {
        asked: u64,
        tasks: Vec<Grant>,
    },
    Discard {
        garbage: janitor::Garbage,
        done: oneshot::Sender<()>,
    },
    /// `done` is dropped when no task runs.
    StopAll {
        grace: Duration,
        done: oneshot::Sender<()>,
    },
    /// A program of the app has answered a request.
    Tidy {
        app: String,
    },
}

impl Supervisor {
    /// Finds the tasks of an earlier run of the worker, and keeps them and all that are ordered running until stopped.
    ///
    /// # Errors
    /// When the tasks' files cannot be read.
    pub(crate) async fn start(context: Context, background: &Background) -> io::Result<Self> {
        let (sender, messages) = mpsc::channel(QUEUE);
        let context = Arc::new(context);
        let actor = actor::Actor::start(Arc::clone(&context)).await?;
        let (statuses, exclusive) = (actor.statuses.subscribe(), actor.exclusive.subscribe());
        background.spawn("disk reserve", janitor::keep_reserve(Arc::clone(&context)));
        background.spawn("janitor", janitor::run(Arc::clone(&context), sender.clone()));
        background.spawn("runtimes", context.runtimes.clone().keep_searching(actor.runtimes_in_use()));
        background.spawn("supervisor", actor.run(messages));
        Ok(Self { context, sender, statuses, exclusive })
    }

    /// Follows the leases that the tasks need.
    pub(crate) fn lease_needs(&self) -> watch::Receiver<LeaseNeeds> {
        self.exclusive.clone()
    }

    /// The owner lets these tasks run. It was asked at this time of [`boot_ms`].
    pub(crate) async fn grant(&self, asked: u64, tasks: Vec<Grant>) {
        // Fails only when the worker stops.
        let _ = self.sender.send(Message::Lease { asked, tasks }).await;
    }

    /// Whether the line to the cluster is metered.
    pub(crate) fn is_metered(&self) -> bool {
        self.context.metered
    }

    /// Follows the runtimes that this worker offers.
    pub(crate) fn runtimes(&self) -> watch::Receiver<Vec<String>> {
        self.context.runtimes.offered()
    }

    /// Follows the states of all tasks.
    pub(crate) fn statuses(&self) -> watch::Receiver<Vec<TaskStatus>> {
        self.statuses.clone()
    }

    /// A page of a task's log, also after its end.
    ///
    /// # Errors
    /// [`Code::NotFound`] when there is no such log.
    pub(crate) async fn read_log(&self, request: LogRequest) -> Result<LogPage, Failure> {
        let missing = Failure::new(Code::NotFound, format!("this worker has no output of task '{}'", request.task));
        if !check_task_id(&request.task) {
            return Err(missing);
        }
        let folder = self.context.folder.task(&request.task).join(log::FOLDER);
        let _turn = LOG_READERS.acquire().await;
        let page = blocking(move || log_page::read(&folder, &request)).await;
        page.map_err(|error| Failure::new(Code::Internal, format!("the output cannot be read: {error}")))?
            .ok_or(missing)
    }

    /// Queues an order of the owner, and returns its result. Orders are carried out in this order, also when the result is not
    /// awaited.
    pub(crate) fn order(
        &self,
        epoch: Epoch,
        order: Order,
        secrets: Vec<SecretValue>,
    ) -> impl Future<Output = Result<(), Failure>> + Send + use<> {
        let (done, result) = oneshot::channel();
        let queued =
            self.sender.try_send(Message::Order { epoch, order, secrets, done }).map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => {
                    Failure::new(Code::Busy, format!("{QUEUE} orders wait at this worker already; try again"))
                }
                mpsc::error::TrySendError::Closed(_) => Failure::new(Code::Unavailable, "this worker is stopping"),
            });
        async move {
            queued?;
            result.await.unwrap_or_else(|_| Err(Failure::unknown(Code::Unavailable, "this worker is stopping")))
        }
    }

    /// Stops all tasks, with SIGKILL after `grace`, and starts none any more. Resolves when all have ended.
    pub(crate) async fn stop_all(&self, grace: Duration) {
        let (done, stopping) = oneshot::channel();
        if self.sender.send(Message::StopAll { grace, done }).await.is_ok() {
            let _ = stopping.await;
        }
    }
}

/// Does file work on a blocking thread.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests;
