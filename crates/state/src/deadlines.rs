//! What the leader decides by its clock: that leases have ended, and how a wave went.
//!
//! Pure: the time is passed in. A new leader measures anew, so nothing happens early.

use crate::command::Command;
use crate::flows::record::Instance;
use crate::flows::rollout::{Rollout, WaveResult};
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::settings::MAX_NODES;
use longshore_wire::NodeId;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{NodeState, Ready, TaskState};
use longshore_wire::worker::LEASE_WAIT_MS;
use std::collections::BTreeMap;

/// A task of a wave is good when it has been ready for this many milliseconds, without a restart.
const STEADY_MS: u64 = 10_000;
const EXITED: &str = "exited with code 0, but the previous version kept running; a service must stay in the foreground, and a job can declare restart.policy = \"never\"";

/// Measures for how long things have been as they are.
#[derive(Debug, Default)]
pub struct Deadlines {
    now_ms: u64,
    /// Since when each fact holds: those of the last turn, and those of this one.
    before: BTreeMap<Fact, u64>,
    since: BTreeMap<Fact, u64>,
}

/// Each is named by a revision, which is never used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fact {
    Closing(u64),
    LeaseWait,
    Wave(u64),
    InWave(u64, NodeId),
    Ready(u64, NodeId),
    Steady(u64, NodeId),
}

impl Deadlines {
    /// The commands whose time has come. `now_ms` is of a monotonic clock, and was read after the state.
    pub fn due(&mut self, state: &State, now_ms: u64) -> Vec<Command> {
        (self.before, self.now_ms) = (std::mem::take(&mut self.since), now_ms);
        let released = self.ended_leases(state).into_iter();
        let has_waited = state.waits_for_old_leases() && self.age(Fact::LeaseWait) >= LEASE_WAIT_MS;
        let released = released.chain(has_waited.then_some(Command::EndLeaseWait));
        let waves = state.instances().filter_map(|instance| self.judge(state, instance, instance.rolling()?));
        released.chain(waves.map(Command::EndWave)).collect()
    }

    /// Frees the tasks of closing workers, each after the wait for its own lease.
    fn ended_leases(&mut self, state: &State) -> Vec<Command> {
        let mut ended = BTreeMap::<LeaseLength, Vec<_>>::new();
        for (worker, revision) in state.nodes().filter_map(|node| Some((node.id, node.closing?.revision))) {
            let age = self.age(Fact::Closing(revision));
            let lengths = state.tasks_on(worker).filter(|task| task.has_lease()).map(|task| task.lease);
            // The default length ends the closing itself, so it is due without a task too.
            if let Some(length) = lengths.chain([LeaseLength::DEFAULT]).filter(|each| each.wait_ms() <= age).max() {
                ended.entry(length).or_default().push((worker, revision));
            }
        }
        let release = |up_to, workers: &[_]| match up_to {
            LeaseLength::DEFAULT => Command::ReleaseWorkers(workers.to_vec()),
            _ => Command::ReleaseLeases { workers: workers.to_vec(), up_to },
        };
        ended.iter().flat_map(|(up_to, all)| all.chunks(MAX_NODES).map(|workers| release(*up_to, workers))).collect()
    }

    /// Notes that a fact holds, and says for how many milliseconds it has held in every turn.
    fn age(&mut self, fact: Fact) -> u64 {
        let since = self.before.get(&fact).copied().unwrap_or(self.now_ms);
        self.since.insert(fact, since);
        self.now_ms.saturating_sub(since)
    }

    /// Whether a task has been ready for long enough, or had been when it completed.
    fn is_steady(&mut self, task: &Task, is_ready: bool) -> bool {
        let steady = Fact::Steady(task.revision, task.node);
        let holds = match task.state() {
            TaskState::Complete => self.before.contains_key(&steady),
            _ => is_ready && self.age(Fact::Ready(task.revision, task.node)) >= STEADY_MS,
        };
        if holds {
            self.age(steady);
        }
        holds
    }

    /// The result of the present wave, once it is known. Workers that are away do not count, unless the version may be why they are.
    fn judge(&mut self, state: &State, instance: &Instance, rollout: &Rollout) -> Option<WaveResult> {
        if state.upgrade_waits(instance, rollout).is_some() {
            return None;
        }
        let flow = state.flow_of(instance, rollout.to)?.1;
        let deadline_ms = match flow.settings.ready {
            Ready::After(millis) => rollout.options.deadline_ms.saturating_add(millis),
            Ready::Socket => rollout.options.deadline_ms,
        };
        let slow_start = flow.settings.health.as_ref().and_then(|health| health.start_timeout_ms);
        let deadline_ms = deadline_ms.saturating_add(slow_start.unwrap_or(0));
        let wave_revision = rollout.wave_revision;
        let mut result = WaveResult { instance: instance.name.clone(), wave_revision, ..WaveResult::default() };
        let (mut is_open, mut vanished) = (false, None);
        let must_keep_running = state.must_keep_running(instance, rollout);
        for task in state.tasks_of_instance(&instance.name) {
            if !rollout.is_in_wave(task) {
                continue;
            }
            let Some(node) = state.node(task.node).filter(|node| !node.is_away() || task.current().is_some()) else {
                continue;
            };
            let is_late = self.age(Fact::InWave(task.revision, node.id)) >= deadline_ms;
            let is_ready = task.state() == TaskState::Running && state.node_state(node) != NodeState::Connecting;
            let is_steady = self.is_steady(task, is_ready && !node.is_away());
            let exited =
                (must_keep_running && !is_steady && task.state() == TaskState::Complete).then(|| EXITED.to_owned());
            if let Some(why) = failure(task, (is_late && !node.is_away()).then_some(deadline_ms)).or(exited) {
                let secret = state.secret_problem(task).map(|problem| format!(": {problem}"));
                let why = why + &secret.unwrap_or_default();
                result.failures += 1;
                result.reason = Some(format!("task {} on '{}' {why}", task.id, node.name));
            } else if node.is_away() && !task.is_done() {
                vanished = Some((node, is_late));
            } else if task.is_done() || is_steady || task.is_on_schedule() {
                result.good += 1;
            } else {
                is_open = true;
            }
        }
        if let Some((node, is_late)) =
            vanished.filter(|_| rollout.good + result.good == 0 && rollout.spec() != instance.spec())
        {
            is_open |= !is_late;
            if is_late {
                result.failures += 1;
                result.reason = Some(format!("worker '{}' was lost after it had started this version", node.name));
            }
        }
        is_open |= self.is_moving(state, instance, deadline_ms, &mut result);
        (!is_open || rollout.failures + result.failures > rollout.options.max_failures).then_some(result)
    }

    /// Whether a wave still waits for a task to end or to be placed. After the deadline that is a failure.
    fn is_moving(&mut self, state: &State, instance: &Instance, deadline_ms: u64, result: &mut WaveResult) -> bool {
        let is_late = self.age(Fact::Wave(result.wave_revision)) >= deadline_ms;
        let what = match state.ending_in_wave(instance) {
            // Its lease ends by itself.
            Some((_, node)) if node.is_away() => return true,
            Some((task, node)) => format!("task {} on '{}' did not end", task.id, node.name),
            None if state.is_placing_wave(instance) => "a new task was not placed".to_owned(),
            None => return false,
        };
        if is_late {
            let why = state.unplaced(instance, 0).map(|unplaced| format!(": {}", unplaced.reason));
            result.failures += 1;
            result.reason = Some(format!("{what} within {} s{}", deadline_ms / 1000, why.unwrap_or_default()));
        }
        !is_late
    }
}

/// How a task of a wave has failed. `missed_ms` is the deadline, once it has passed.
fn failure(task: &Task, missed_ms: Option<u64>) -> Option<String> {
    let status = task.current();
    if let Some(why) =
        status.filter(|status| status.schedule.is_none()).and_then(|status| status.health.as_ref()?.reason.as_ref())
    {
        return Some(format!("is unhealthy: {why}"));
    }
    let what = match task.state() {
        _ if task.is_on_schedule() => return None,
        TaskState::Failed | TaskState::Stopped => "has failed".to_owned(),
        _ if status.is_some_and(|status| status.restarts > 0) => "had to be restarted".to_owned(),
        // Without a restart, the code is that of the process that it has replaced.
        TaskState::Running if status.is_some_and(|status| status.exit_code.is_some_and(|code| code != 0)) => {
            "was replaced with events under way".to_owned()
        }
        TaskState::Running | TaskState::Complete => return None,
        _ => format!("was not ready within {} s", missed_ms? / 1000),
    };
    let message = status.and_then(|status| status.message.as_ref()).or(task.problem.as_ref());
    Some(match (message, status.and_then(|status| status.exit_code)) {
        (Some(message), _) => format!("{what}: {message}"),
        (None, Some(code)) => format!("{what}: ended with code {code}"),
        (None, None) => what,
    })
}
