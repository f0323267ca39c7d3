//! The leader's time-based decisions: when leases have expired, and how rollouts proceed.
//!
//! This module is pure: the caller passes in the time. A new leader restarts all timers, so nothing expires early.

use crate::command::Command;
use crate::machine::State;
use crate::nodes::settings::MAX_NODES_PER_COMMAND;
use crate::timers::{Timer, Timers};
use longshore_wire::lease::LeaseLength;
use longshore_wire::worker::LEASE_WAIT_MS;
use std::collections::BTreeMap;

/// Tracks how long conditions in the state have held, and produces the commands that are due.
#[derive(Debug, Default)]
pub struct Deadlines {
    timers: Timers,
    /// The last revision at which no worker was closing. Closing one issues a revision, so no scan is needed until then.
    no_closing_at: Option<u64>,
}

impl Deadlines {
    /// Returns the commands that are due. `now_ms` must come from a monotonic clock, and be read after `state`.
    pub fn due_commands(&mut self, state: &State, now_ms: u64) -> Vec<Command> {
        self.timers.start_round(now_ms);
        let mut commands = self.release_expired_leases(state);
        if state.flows.nodes().is_waiting_for_old_leases() && self.timers.poll(Timer::LeaseWait) >= LEASE_WAIT_MS {
            commands.push(Command::EndLeaseWait);
        }
        commands.extend(state.rollouts().due_commands(&mut self.timers));
        commands
    }

    /// Returns the commands that free the tasks of disconnected workers, each task once its own lease has expired.
    fn release_expired_leases(&mut self, state: &State) -> Vec<Command> {
        let last_revision = Some(state.nodes().last_revision);
        if std::mem::replace(&mut self.no_closing_at, last_revision) == last_revision {
            return Vec::new();
        }
        let mut expired = BTreeMap::<LeaseLength, Vec<_>>::new();
        for (worker, revision) in state.nodes().iter().filter_map(|node| Some((node.id, node.closing?.revision))) {
            self.no_closing_at = None;
            let age = self.timers.poll(Timer::Closing(revision));
            let lengths = state.flows.tasks.on(worker).filter(|task| task.has_lease()).map(|task| task.lease);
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
}
