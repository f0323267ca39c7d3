//! Measures for how long conditions in the state have held. The caller passes in the time.

use longshore_wire::NodeId;
use std::collections::BTreeMap;

/// A timer runs for as long as it is polled in every round.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    now_ms: u64,
    /// The start time of each timer that was polled in the previous round.
    previous: BTreeMap<Timer, u64>,
    current: BTreeMap<Timer, u64>,
}

/// Identifies a timed condition. The `u64` is a revision, and revisions are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Time since a disconnected worker stopped being granted leases, identified by the revision of that change.
    Closing(u64),
    /// Time spent waiting for the leases from before a restore to expire.
    LeaseWait,
    /// Time since the rollout wave with this revision started.
    Wave(u64),
    /// Time that a task, identified by its revision and worker, has spent in the current rollout wave.
    InWave(u64, NodeId),
    /// The same for a wave of secret values, which may come while the task downloads a version.
    InSecretsWave(u64, NodeId),
    /// Time for which a task, identified by its revision and worker, has been continuously ready.
    Ready(u64, NodeId),
    /// Time for which a task's download has made no progress. Holds the revision at which the task's specification was
    /// requested, its worker, and the byte count that has stayed the same.
    Download(u64, NodeId, u64),
    /// Like `Download`, for the rest of a preparation.
    Preparation(u64, NodeId, u64),
    /// Time for which the worker of a task with this revision has been disconnected.
    Lost(u64, NodeId),
}

impl Timers {
    /// `now_ms` must come from a monotonic clock.
    pub(crate) fn start_round(&mut self, now_ms: u64) {
        self.previous = std::mem::take(&mut self.current);
        self.now_ms = now_ms;
    }

    /// Starts or continues a timer, and returns for how many milliseconds it has been running.
    pub(crate) fn poll(&mut self, timer: Timer) -> u64 {
        let since = self.previous.get(&timer).copied().unwrap_or(self.now_ms);
        self.current.insert(timer, since);
        self.now_ms.saturating_sub(since)
    }
}
