//! The worker's lifecycle state: ready, standby or stopping. The owner sets it, tasks can watch it, and reports carry
//! it.

use longshore_wire::task::{DesiredNodeState, NodeState};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long tasks are given to learn that they will be stopped. Only then do the reports say `stopping`, which makes
/// the owner stop the tasks.
const STOP_NOTICE_PERIOD: Duration = Duration::from_secs(1);

/// A snapshot of the worker's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Status {
    /// The state that tasks see.
    pub(crate) state: NodeState,
    /// When the worker entered this state.
    since: Instant,
    /// Whether the worker process is shutting down, regardless of the owner's commands.
    is_shutting_down: bool,
}

impl Status {
    /// Returns the rest of the period in which tasks are warned of a stop before it is reported, or `None` outside that
    /// period.
    pub(crate) fn notice_remaining(&self) -> Option<Duration> {
        let remaining = STOP_NOTICE_PERIOD.saturating_sub(self.since.elapsed());
        (self.state == NodeState::Stopping && !self.is_shutting_down && !remaining.is_zero()).then_some(remaining)
    }

    /// The state to report to the owner.
    pub(crate) fn reported_state(&self, has_tasks: bool) -> NodeState {
        match self.state {
            NodeState::Stopping if self.notice_remaining().is_some() => NodeState::Standby,
            NodeState::Stopping if !has_tasks => NodeState::Stopped,
            state => state,
        }
    }
}

/// Holds and publishes the worker's state. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct StatusPublisher(Arc<watch::Sender<Status>>);

impl StatusPublisher {
    /// Starts in the ready state.
    pub(crate) fn new() -> Self {
        let status = Status { state: NodeState::Ready, since: Instant::now(), is_shutting_down: false };
        Self(Arc::new(watch::channel(status).0))
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Status> {
        self.0.subscribe()
    }

    /// Applies the state that the owner requests, unless the worker is shutting down. Idempotent.
    pub(crate) fn set_desired(&self, desired: DesiredNodeState) {
        let state = match desired {
            DesiredNodeState::Ready => NodeState::Ready,
            DesiredNodeState::Standby => NodeState::Standby,
            DesiredNodeState::Drained => NodeState::Stopping,
        };
        self.0.send_if_modified(|status| {
            let is_changed = status.state != state && !status.is_shutting_down;
            if is_changed {
                tracing::info!(%desired, "the desired state of this worker has changed");
                status.state = state;
                status.since = Instant::now();
            }
            is_changed
        });
    }

    /// Sets the state during a shutdown that also stops the tasks. The owner can no longer change it afterwards.
    pub(crate) fn set_shutting_down(&self, state: NodeState) {
        self.0.send_replace(Status { state, since: Instant::now(), is_shutting_down: true });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_see_stopping_before_it_is_reported() {
        let publisher = StatusPublisher::new();
        let current = || *publisher.subscribe().borrow();
        assert_eq!(current().reported_state(true), NodeState::Ready);
        publisher.set_desired(DesiredNodeState::Drained);
        assert_eq!((current().state, current().reported_state(true)), (NodeState::Stopping, NodeState::Standby));
        let later = Status { since: Instant::now() - STOP_NOTICE_PERIOD, ..current() };
        assert_eq!(
            (later.reported_state(true), later.reported_state(false)),
            (NodeState::Stopping, NodeState::Stopped)
        );
        publisher.set_shutting_down(NodeState::Stopping);
        publisher.set_desired(DesiredNodeState::Ready);
        assert_eq!(current().reported_state(true), NodeState::Stopping, "the owner cannot cancel a shutdown");
    }
}
