//! The state that one run of a task shares with the supervisor through the app socket: readiness, partitions, delivery
//! reports and the kill deadline. Also attaches the fence to the run's writes.

use super::AppState;
use axum::extract::State;
use axum::http::HeaderMap;
use longshore_api::socket::{self, DeliveryReport, KillDeadline, Losses, PARTITION, PartitionsEvent};
use longshore_api::{Events, Raw};
use longshore_http::follow::StreamBuilder;
use longshore_http::{Input, Problem, Reply, Routes};
use longshore_util::token_bucket::{Limit, TokenBucket};
use longshore_wire::worker::Fence;
use longshore_wire::{Code, Failure, StatusMessage, shorten};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// Limits how often a task's delivery reports wake the supervisor, because a change causes a write to disk and to the
/// cluster. A report above the limit takes effect at the next wakeup.
const DELIVERY_WAKEUP_LIMIT: Limit = Limit { tokens_per_second: 0.4, burst: 5.0 };

tokio::task_local! {
    /// The fence of the request being handled. It is task-local because the KV routes are shared with the HTTP API, and
    /// know nothing about fences.
    pub(super) static FENCE: Fence;
}

/// The partitions that a task holds, with their fencing numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Partitions {
    /// Maps the number of each partition that the task holds to its fencing number.
    pub(crate) held: BTreeMap<u32, u64>,
    /// Maps the number of each partition that the task must release to its fencing number.
    pub(crate) to_release: BTreeMap<u32, u64>,
}

/// State shared between a run's socket and the supervisor.
pub(crate) struct RunState {
    /// Whether the task has reported that it is ready.
    ready: AtomicBool,
    /// The latest revision under which the process keeps running, or 0 if it has only the one that it was started with.
    revision: AtomicU64,
    /// Publishes the task's partitions. Each receiver is a connection that is watching them.
    pub(super) partitions: watch::Sender<Partitions>,
    /// The partitions that the task has released, and that the supervisor has not collected yet.
    released: Mutex<BTreeSet<u32>>,
    /// The task's latest report of its losses, its backlog and being blocked.
    delivery: Mutex<Option<DeliveryReport>>,
    delivery_wakeups: Mutex<TokenBucket>,
    /// When the task will receive SIGKILL, if it has a stop deadline or a lease.
    kill_at: Mutex<Option<Instant>>,
    supervisor_wakeup: Arc<Notify>,
}

impl RunState {
    pub(super) fn new(partitions: Partitions, supervisor_wakeup: Arc<Notify>) -> Self {
        Self {
            ready: false.into(),
            revision: 0.into(),
            partitions: watch::Sender::new(partitions),
            released: Mutex::default(),
            kill_at: Mutex::default(),
            delivery: Mutex::default(),
            delivery_wakeups: Mutex::default(),
            supervisor_wakeup,
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Relaxed)
    }

    /// Fences the task's later writes with a revision under which its process keeps running.
    pub(crate) fn set_revision(&self, revision: u64) {
        self.revision.store(revision, Ordering::Relaxed);
    }

    /// Returns what the task last reported about its losses, its backlog and being blocked.
    pub(crate) fn delivery(&self) -> Option<DeliveryReport> {
        self.delivery.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Changes the task's delivery report, and wakes the supervisor within the rate limit.
    fn update_delivery(&self, change: impl FnOnce(&mut DeliveryReport)) {
        change(self.delivery.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_default());
        let mut wakeups = self.delivery_wakeups.lock().unwrap_or_else(PoisonError::into_inner);
        if wakeups.try_take(DELIVERY_WAKEUP_LIMIT, Instant::now()) {
            self.supervisor_wakeup.notify_one();
        }
    }

    /// Sets the time that remains until the task receives SIGKILL.
    pub(crate) fn set_deadline(&self, remaining: Option<Duration>) {
        *self.kill_at.lock().unwrap_or_else(PoisonError::into_inner) =
            remaining.map(|remaining| Instant::now() + remaining);
    }

    /// Whether the task is currently watching its partitions.
    pub(crate) fn is_watching_partitions(&self) -> bool {
        self.partitions.receiver_count() > 0
    }

    /// Returns the partitions that the task has released since the last call.
    pub(crate) fn take_released(&self) -> BTreeSet<u32> {
        std::mem::take(&mut self.released())
    }

    /// Updates the task's partitions, and notifies the task if they have changed.
    pub(crate) fn set_partitions(&self, new: Partitions) {
        let mut released = self.released();
        // A partition that has been assigned to the task again no longer counts as released.
        released.retain(|number| !new.held.contains_key(number));
        self.partitions.send_if_modified(|current| std::mem::replace(current, new) != *current);
    }

    /// Locks the set of partitions that the task has released and the supervisor has not collected yet.
    fn released(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        self.released.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Parses the partition header into a partition number and a fencing number.
    fn parse_partition_header(&self, header: &str) -> Result<(u32, u64), Failure> {
        let invalid = |_| {
            Failure::new(
                Code::Invalid,
                format!("invalid {PARTITION} header '{header}'; use P or P:FENCE, such as 5:120"),
            )
        };
        if let Some((number, fence)) = header.split_once(':') {
            return Ok((number.parse().map_err(invalid)?, fence.parse().map_err(invalid)?));
        }
        let number = header.parse().map_err(invalid)?;
        let partitions = self.partitions.borrow();
        let fence = partitions.held.get(&number).or(partitions.to_release.get(&number)).map(|fence| (number, *fence));
        fence.ok_or_else(|| Failure::new(Code::Conflict, format!("this task does not hold partition {number}")))
    }
}

pub(super) fn routes(routes: Routes<AppState>) -> Routes<AppState> {
    routes
        .add(socket::READY, mark_ready)
        .add(socket::DEADLINE, get_deadline)
        .add(socket::LOSSES, report_losses)
        .add(socket::DELIVERY, report_delivery)
        .add(socket::PARTITIONS, watch_partitions)
        .add(socket::RELEASE, release_partition)
}

/// Returns the value of [`FENCE`] for a request.
pub(super) fn parse_fence(app: &AppState, headers: &HeaderMap) -> Result<Fence, Problem> {
    let header = headers.get(PARTITION).map(|header| header.to_str().unwrap_or_default());
    let partition = header.map(|header| app.run.parse_partition_header(header)).transpose()?;
    let revision = app.spec.revision.max(app.run.revision.load(Ordering::Relaxed));
    Ok(Fence { revision, partition })
}

/// Handles a task's report that it is ready.
async fn mark_ready(State(app): State<AppState>, _: Input<0>) -> Result<Reply<Raw>, Problem> {
    if !app.run.ready.swap(true, Ordering::Relaxed) {
        app.run.supervisor_wakeup.notify_one();
    }
    Ok(Reply::stream(()))
}

/// Handles a task's query for its SIGKILL deadline.
async fn get_deadline(State(app): State<AppState>, _: Input<0>) -> Result<KillDeadline, Problem> {
    let kill_at = *app.run.kill_at.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(KillDeadline { kill_in_ms: kill_at.map(|at| at.saturating_duration_since(Instant::now()).as_millis() as u64) })
}

/// Handles a task's report of dropped and invalid events.
async fn report_losses(State(app): State<AppState>, input: Input<0, (), Losses>) -> Result<Reply<Raw>, Problem> {
    app.run.update_delivery(|report| report.losses = input.body);
    Ok(Reply::stream(()))
}

/// Handles a task's report of its losses, its backlog and being blocked.
async fn report_delivery(
    State(app): State<AppState>,
    input: Input<0, (), DeliveryReport>,
) -> Result<Reply<Raw>, Problem> {
    let mut new = input.body;
    for text in [&mut new.blocked, &mut new.drop_cause].into_iter().flatten() {
        *text = shorten(std::mem::take(text), StatusMessage::MAX_BYTES);
        text.shrink_to_fit();
    }
    app.run.update_delivery(|report| *report = new);
    Ok(Reply::stream(()))
}

/// Streams the task's full set of partitions, initially and after every change.
async fn watch_partitions(State(app): State<AppState>, _: Input<0>) -> Result<Reply<Events<PartitionsEvent>>, Problem> {
    let partitions = app.run.partitions.subscribe();
    app.run.supervisor_wakeup.notify_one();
    let to_event = |current: &Partitions| PartitionsEvent {
        partitions: current.held.clone(),
        release: current.to_release.keys().copied().collect(),
    };
    Ok(Reply::stream(StreamBuilder::events(&app.stop).latest("partitions", partitions, to_event)))
}

/// Records that the task has released a partition. Idempotent.
async fn release_partition(
    State(app): State<AppState>,
    Input { path: [number], .. }: Input<1>,
) -> Result<Reply<Raw>, Problem> {
    let number: u32 = number.parse().map_err(|_| Problem::invalid(format!("'{number}' is not a partition number")))?;
    let mut released = app.run.released();
    let partitions = app.run.partitions.borrow();
    if partitions.held.contains_key(&number) {
        let message = format!(
            "partition {number} is still assigned to this task; release only the partitions listed in `release`"
        );
        return Err(Failure::new(Code::Conflict, message).into());
    }
    if partitions.to_release.contains_key(&number) && released.insert(number) {
        app.run.supervisor_wakeup.notify_one();
    }
    Ok(Reply::stream(()))
}
