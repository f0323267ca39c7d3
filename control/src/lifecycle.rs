//! Supervises the background tasks of a node, and coordinates its shutdown.
//!
//! Every loop has a name. If a loop returns or panics before shutdown was requested, the node fails, and
//! [`Lifecycle::stopped`] reports that name. Only tasks that serve a single worker or peer are
//! [restarted](restart_on_panic).

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use longshore_spawn::TaskTracker;
use longshore_wire::{Code, Failure};
use std::fmt;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Backoff after the first panic of a restartable task. It doubles with each further panic.
const INITIAL_RESTART_BACKOFF: Duration = Duration::from_secs(1);
/// Maximum restart backoff. The backoff is reset once a task has run for longer than this.
const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(60);

/// The reason why a control node stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopReason {
    /// Shutdown was requested.
    Requested,
    /// The node has permanently left the cluster.
    Left,
    /// An essential component exited or panicked. `component` is its name, and `detail` describes the cause.
    Failed { component: String, detail: String },
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Requested => f.write_str("stopped on request"),
            Self::Left => f.write_str("left the cluster"),
            Self::Failed { component, detail } => write!(f, "the {component} has failed: {detail}"),
        }
    }
}

/// A request to leave the cluster: the channel on which the result is returned.
pub(crate) type LeaveRequest = oneshot::Sender<Result<(), Failure>>;

/// Spawns and supervises background tasks. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Lifecycle {
    /// Sends requests to leave the cluster to the task that handles them.
    leave_tx: mpsc::Sender<LeaveRequest>,
    /// Tracks the spawned tasks, so that shutdown can wait for them.
    tracker: TaskTracker,
    /// Cancelled when the node shuts down.
    stop: CancellationToken,
    stop_reason: Arc<watch::Sender<Option<StopReason>>>,
}

impl Lifecycle {
    /// Creates a lifecycle without tasks.
    /// Also returns the receiver for requests to leave the cluster, which buffers one request.
    pub(crate) fn new() -> (Self, mpsc::Receiver<LeaveRequest>) {
        let (stop_reason, _) = watch::channel(None);
        let (leave_tx, requests) = mpsc::channel(1);
        let lifecycle = Self {
            leave_tx,
            tracker: TaskTracker::new(),
            stop: CancellationToken::new(),
            stop_reason: Arc::new(stop_reason),
        };
        (lifecycle, requests)
    }

    /// Returns the token that is cancelled when the node shuts down.
    pub(crate) fn stop_token(&self) -> &CancellationToken {
        &self.stop
    }

    /// Spawns a loop that must run as long as the node does. It is dropped on shutdown.
    pub(crate) fn spawn(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.spawn_graceful(name, self.stop.clone().run_until_cancelled_owned(future.boxed()).map(drop));
    }

    /// Spawns a loop that must run as long as the node does. It must return by itself soon after the
    /// [stop token](Self::stop_token) is cancelled.
    pub(crate) fn spawn_graceful(&self, name: &'static str, future: impl Future<Output = ()> + Send + 'static) {
        self.spawn_guarded(name, future.boxed());
    }

    fn spawn_guarded(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        let guard = ExitGuard { name, lifecycle: self.clone() };
        self.tracker.spawn(async move {
            let _guard = guard;
            future.await;
        });
    }

    /// Spawns a finite task, such as one connection. It is dropped on shutdown, and a panic in it does not stop the
    /// node.
    pub(crate) fn spawn_task(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(future.boxed()));
    }

    /// Reports that a component has failed, so the node must stop. Only the first report is recorded.
    pub(crate) fn fail(&self, component: &str, detail: impl Into<String>) {
        self.request_stop(StopReason::Failed { component: component.to_owned(), detail: detail.into() });
    }

    /// Makes the node leave its cluster permanently and then stop. Dropping the future does not cancel the request.
    ///
    /// # Errors
    /// Fails if the cluster needs this node or cannot remove it now. The node then keeps running.
    pub(crate) async fn leave(&self) -> Result<(), Failure> {
        let stopping = || Failure::unknown(Code::Unavailable, "this control node is stopping");
        let (request, result) = oneshot::channel();
        match self.leave_tx.try_send(request) {
            Ok(()) => result.await.unwrap_or_else(|_| Err(stopping())),
            Err(mpsc::error::TrySendError::Full(_)) => {
                Err(Failure::new(Code::Busy, "this control node is already leaving the cluster"))
            }
            Err(mpsc::error::TrySendError::Closed(_)) => Err(stopping()),
        }
    }

    /// Signals that the node must stop, which resolves [`Self::stopped`]. Only the first reason is recorded.
    pub(crate) fn request_stop(&self, reason: StopReason) {
        self.stop_reason.send_if_modified(|stop_reason| {
            if stop_reason.is_some() {
                return false;
            }
            if let StopReason::Failed { component, detail } = &reason {
                tracing::error!(component, detail, "a control node component has failed");
            }
            *stop_reason = Some(reason);
            true
        });
    }

    /// Resolves when the node has stopped or must stop.
    pub(crate) async fn stopped(&self) -> StopReason {
        let mut stop_reason = self.stop_reason.subscribe();
        let reason = stop_reason.wait_for(Option::is_some).await.map(|reason| reason.clone());
        reason.ok().flatten().unwrap_or(StopReason::Requested)
    }

    /// Cancels all tasks and waits up to `timeout` for them. Returns whether all of them finished in time.
    pub(crate) async fn stop(&self, timeout: Duration) -> bool {
        self.stop.cancel();
        self.tracker.close();
        let all_finished = tokio::time::timeout(timeout, self.tracker.wait()).await.is_ok();
        self.request_stop(StopReason::Requested);
        all_finished
    }
}

/// Fails the node if the task that holds it panics, or exits before shutdown.
struct ExitGuard {
    /// The name of the supervised task, for the failure report.
    name: &'static str,
    lifecycle: Lifecycle,
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.lifecycle.fail(self.name, "the background task panicked; see standard error for the message");
        } else if !self.lifecycle.stop.is_cancelled() {
            self.lifecycle.fail(self.name, "the background task exited unexpectedly");
        }
    }
}

/// Runs `work` until it returns, and restarts it with exponential backoff whenever it panics. `on_panic` is called with
/// each backoff. This is for tasks that serve one peer, which must not stop the whole node.
pub(crate) async fn restart_on_panic<F: Future<Output = ()>>(
    mut work: impl FnMut() -> F,
    mut on_panic: impl FnMut(Duration),
) {
    let mut backoff = INITIAL_RESTART_BACKOFF;
    loop {
        let started_at = Instant::now();
        // Shared state stays consistent after a panic: no lock is held while code that may panic is called.
        if AssertUnwindSafe(work()).catch_unwind().await.is_ok() {
            return;
        }
        if started_at.elapsed() > MAX_RESTART_BACKOFF {
            backoff = INITIAL_RESTART_BACKOFF;
        }
        on_panic(backoff);
        sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_RESTART_BACKOFF);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn exited_loop_is_reported_by_name() {
        let (lifecycle, _) = Lifecycle::new();
        lifecycle.spawn("ring loop", async {});
        let StopReason::Failed { component, .. } = lifecycle.stopped().await else {
            panic!("an exit must be reported as a failure")
        };
        assert_eq!(component, "ring loop");
    }

    #[tokio::test]
    async fn requested_stop_is_not_a_failure() {
        let (lifecycle, _) = Lifecycle::new();
        let stop = lifecycle.stop_token().clone();
        lifecycle.spawn("ring loop", async move { stop.cancelled().await });
        assert!(lifecycle.stop(Duration::from_secs(5)).await);
        assert_eq!(lifecycle.stopped().await, StopReason::Requested);
    }
}
