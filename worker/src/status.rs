//! The worker's lifecycle state: ready, standby or stopping. The owner sets it, tasks can watch it, and reports carry
//! it.

use longshore_wire::task::{NodeState, WantedState};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long tasks are given to learn that they will be stopped. Only then do the reports say `stopping`, which makes
/// the owner stop the tasks.
const NOTICE: Duration = Duration::from_secs(1);

/// A snapshot of the worker's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Status {
    /// The state that tasks see.
    pub(crate) state: NodeState,
    since: Instant,
    /// Whether the worker process is shutting down, regardless of the owner's commands.
    is_leaving: bool,
}

impl Status {
    /// The remainder of the stop notice period, if it is running.
    pub(crate) fn notice(&self) -> Option<Duration> {
        let left = NOTICE.saturating_sub(self.since.elapsed());
        (self.state == NodeState::Stopping && !self.is_leaving && !left.is_zero()).then_some(left)
    }

    /// The state to report to the owner.
    pub(crate) fn reported(&self, has_tasks: bool) -> NodeState {
        match self.state {
            NodeState::Stopping if self.notice().is_some() => NodeState::Standby,
            NodeState::Stopping if !has_tasks => NodeState::Stopped,
            state => state,
        }
    }
}

/// Holds and publishes the worker's state. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct StatusKeeper(Arc<watch::Sender<Status>>);

impl StatusKeeper {
    /// Starts in the ready state.
    pub(crate) fn new() -> Self {
        let status = Status { state: NodeState::Ready, since: Instant::now(), is_leaving: false };
        Self(Arc::new(watch::channel(status).0))
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Status> {
        self.0.subscribe()
    }

    /// Applies the state that the owner requests, unless the worker is shutting down. Idempotent.
    pub(crate) fn obey(&self, desired: WantedState) {
        let state = match desired {
            WantedState::Ready => NodeState::Ready,
            WantedState::Standby => NodeState::Standby,
            WantedState::Drained => NodeState::Stopping,
        };
        self.0.send_if_modified(|status| {
            let is_news = status.state != state && !status.is_leaving;
            if is_news {
                tracing::info!(%desired, "the desired state of this worker has changed");
                status.state = state;
                status.since = Instant::now();
            }
            is_news
        });
    }

    /// Sets the state during a shutdown that also stops the tasks. The owner can no longer change it afterwards.
    pub(crate) fn leave(&self, state: NodeState) {
        self.0.send_replace(Status { state, since: Instant::now(), is_leaving: true });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_see_stopping_before_it_is_reported() {
        let keeper = StatusKeeper::new();
        let now = || *keeper.watch().borrow();
        assert_eq!(now().reported(true), NodeState::Ready);
        keeper.obey(WantedState::Drained);
        assert_eq!((now().state, now().reported(true)), (NodeState::Stopping, NodeState::Standby));
        let later = Status { since: Instant::now() - NOTICE, ..now() };
        assert_eq!((later.reported(true), later.reported(false)), (NodeState::Stopping, NodeState::Stopped));
        keeper.leave(NodeState::Stopping);
        keeper.obey(WantedState::Ready);
        assert_eq!(now().reported(true), NodeState::Stopping, "the owner cannot cancel a shutdown");
    }
}
