//! The leader's time-based decisions: when leases have expired, and whether a rollout wave has succeeded.
//!
//! This module is pure: the caller passes in the time. A new leader restarts all timers, so nothing expires early.

mod waves;

use crate::command::Command;

use crate::machine::State;
use crate::nodes::settings::MAX_NODES_PER_COMMAND;
use longshore_wire::NodeId;
use longshore_wire::lease::LeaseLength;

use longshore_wire::worker::LEASE_WAIT_MS;
use std::collections::BTreeMap;

/// Tracks how long conditions in the state have held, and produces the commands that are due.
#[derive(Debug, Default)]
pub struct Deadlines {
    /// The monotonic time passed to the current `due_commands` call, in milliseconds.
    now_ms: u64,
    /// The start time of each timer that was running in the previous call of [`Deadlines::due_commands`].
    previous_timers: BTreeMap<Timer, u64>,
    /// The start time of each timer polled in the current call. Timers that are not polled again are dropped.
    timers: BTreeMap<Timer, u64>,
}

/// Identifies a timed condition. The `u64` is a revision, and revisions are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// Time since a disconnected worker stopped being granted leases, identified by the revision of that change.
    Closing(u64),
    /// Time spent waiting for the leases from before a restore to expire.
    LeaseWait,
    /// Time since the rollout wave with this revision started.
    Wave(u64),
    /// Time that a task, identified by its revision and worker, has spent in the current rollout wave.
    InWave(u64, NodeId),
    /// Time for which a task, identified by its revision and worker, has been continuously ready.
    Ready(u64, NodeId),
    /// Marks a task, identified by its revision and worker, that has been ready for at least `MIN_READY_TIME_MS`.
    Stable(u64, NodeId),
    /// Time for which a task's download has made no progress. Holds the revision at which the task's specification was
    /// requested, its worker, and the byte count that has stayed the same.
    Download(u64, NodeId, u64),
}

impl Deadlines {
    /// Returns the commands that are due. `now_ms` must come from a monotonic clock, and be read after `state`.
    pub fn due_commands(&mut self, state: &State, now_ms: u64) -> Vec<Command> {
        self.previous_timers = std::mem::take(&mut self.timers);
        self.now_ms = now_ms;
        let mut commands = self.release_expired_leases(state);
        if state.is_waiting_for_old_leases() && self.poll_timer(Timer::LeaseWait) >= LEASE_WAIT_MS {
            commands.push(Command::EndLeaseWait);
        }
        let waves =
            state.instances().filter_map(|instance| self.evaluate_wave(state, instance, instance.running_rollout()?));
        commands.extend(waves.map(Command::EndWave));
        for instance in state.instances() {
            if let Some(current) = instance.running_secret_rollout() {
                commands.extend(self.evaluate_secret_wave(state, instance, current).map(Command::EndWave));
            }
        }
        commands
    }

    /// Returns the commands that free the tasks of disconnected workers, each task once its own lease has expired.
    fn release_expired_leases(&mut self, state: &State) -> Vec<Command> {
        let mut expired = BTreeMap::<LeaseLength, Vec<_>>::new();
        for (worker, revision) in state.nodes().filter_map(|node| Some((node.id, node.closing?.revision))) {
            let age = self.poll_timer(Timer::Closing(revision));
            let lengths = state.tasks_on(worker).filter(|task| task.has_lease()).map(|task| task.lease);
            // The closing itself lasts for the default lease length, so that length applies even without a task.
            let lengths = lengths.chain([LeaseLength::DEFAULT]);
            if let Some(length) = lengths.filter(|length| length.wait_ms() <= age).max() {
                expired.entry(length).or_default().push((worker, revision));
            }
        }
        let release = |up_to, workers: &[_]| match up_to {
            LeaseLength::DEFAULT => Command::ReleaseWorkers(workers.to_vec()),
            _ => Command::ReleaseLeases { workers: workers.to_vec(), up_to },
        };
        let mut commands = Vec::new();
        for (up_to, workers) in &expired {
            commands.extend(workers.chunks(MAX_NODES_PER_COMMAND).map(|chunk| release(*up_to, chunk)));
        }
        commands
    }

    /// Starts or continues a timer, and returns for how many milliseconds it has been running without interruption.
    fn poll_timer(&mut self, timer: Timer) -> u64 {
        let since = self.previous_timers.get(&timer).copied().unwrap_or(self.now_ms);
        self.timers.insert(timer, since);
        self.now_ms.saturating_sub(since)
    }
}
