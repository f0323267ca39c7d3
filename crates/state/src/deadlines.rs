//! The leader's time-based decisions: when leases have expired, and whether a rollout wave has succeeded.
//!
//! This module is pure: the caller passes in the time. A new leader restarts all timers, so nothing expires early.

use crate::command::Command;
use crate::flows::record::Instance;
use crate::flows::rollout::{Rollout, WaveResult};
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::settings::MAX_NODES_PER_COMMAND;
use longshore_wire::NodeId;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{NodeState, Ready, TaskState};
use longshore_wire::worker::LEASE_WAIT_MS;
use std::collections::BTreeMap;

/// A task in a wave counts as successful once it has been ready for this long without a restart.
const MIN_READY_TIME_MS: u64 = 10_000;
/// The rollout failure reason for a long-running task whose new version exits immediately with code 0.
const UNEXPECTED_EXIT_REASON: &str = "exited with code 0, but the previous version kept running; a long-running task must stay in the foreground, and a job can declare restart.policy = \"never\"";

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

    /// Whether a task has been ready for [`MIN_READY_TIME_MS`], or had been by the time it completed.
    fn is_stable(&mut self, task: &Task, is_ready: bool) -> bool {
        let stable_timer = Timer::Stable(task.revision, task.node);
        let is_stable = match task.state() {
            TaskState::Complete => self.previous_timers.contains_key(&stable_timer),
            _ => is_ready && self.poll_timer(Timer::Ready(task.revision, task.node)) >= MIN_READY_TIME_MS,
        };
        if is_stable {
            self.poll_timer(stable_timer);
        }
        is_stable
    }

    /// Returns the result of the current wave, or `None` while it is undecided. Disconnected workers are ignored,
    /// unless the new version may have caused the disconnect.
    fn evaluate_wave(&mut self, state: &State, instance: &Instance, rollout: &Rollout) -> Option<WaveResult> {
        if state.rollout_wait_reason(instance, rollout).is_some() {
            return None;
        }
        let flow = state.flow_of(instance, rollout.to)?.1;
        let deadline_ms = match flow.settings.ready {
            Ready::After(millis) => rollout.options.deadline_ms.saturating_add(millis),
            Ready::Socket => rollout.options.deadline_ms,
        };
        let start_timeout_ms = flow.settings.health.as_ref().and_then(|health| health.start_timeout_ms);
        let deadline_ms = deadline_ms.saturating_add(start_timeout_ms.unwrap_or(0));
        let wave_revision = rollout.wave_revision;
        let mut result = WaveResult { instance: instance.name.clone(), wave_revision, ..WaveResult::default() };
        let mut is_undecided = false;
        let mut lost_worker = None;
        let must_keep_running = state.must_keep_running(instance, rollout);
        for task in state.tasks_of_instance(&instance.name) {
            if !rollout.is_in_wave(task) {
                continue;
            }
            let Some(node) =
                state.node(task.node).filter(|node| !node.is_disconnected() || task.current_status().is_some())
            else {
                continue;
            };
            let is_overdue = self.poll_timer(Timer::InWave(task.revision, node.id)) >= deadline_ms;
            let is_ready = task.state() == TaskState::Running && state.node_state(node) != NodeState::Connecting;
            let is_stable = self.is_stable(task, is_ready && !node.is_disconnected());
            let missed_deadline_ms = (is_overdue && !node.is_disconnected()).then_some(deadline_ms);
            let mut reason = failure_reason(task, missed_deadline_ms);
            if reason.is_none() && must_keep_running && !is_stable && task.state() == TaskState::Complete {
                reason = Some(UNEXPECTED_EXIT_REASON.to_owned());
            }
            if let Some(reason) = reason {
                let detail = state.secret_error(task).map(|error| format!(": {error}")).unwrap_or_default();
                result.failures += 1;
                result.reason = Some(format!("task {} on '{}' {reason}{detail}", task.id, node.name));
            } else if node.is_disconnected() && !task.is_done() {
                lost_worker = Some((node, is_overdue));
            } else if task.is_done() || is_stable || task.is_on_schedule() {
                result.succeeded += 1;
            } else {
                is_undecided = true;
            }
        }
        if let Some((node, is_overdue)) = lost_worker
            && rollout.succeeded + result.succeeded == 0
            && rollout.spec() != instance.spec()
        {
            is_undecided |= !is_overdue;
            if is_overdue {
                result.failures += 1;
                result.reason = Some(format!("worker '{}' was lost after it had started this version", node.name));
            }
        }
        is_undecided |= self.poll_moves(state, instance, deadline_ms, &mut result);
        (!is_undecided || rollout.failures + result.failures > rollout.options.max_failures).then_some(result)
    }

    /// Whether the wave is still waiting for a task to stop or to be placed. Past the deadline, this adds a failure to
    /// `result` instead.
    fn poll_moves(&mut self, state: &State, instance: &Instance, deadline_ms: u64, result: &mut WaveResult) -> bool {
        let is_overdue = self.poll_timer(Timer::Wave(result.wave_revision)) >= deadline_ms;
        let delay = match state.stopping_task_in_wave(instance) {
            // The task's lease will expire, so the wait is bounded.
            Some((_, node)) if node.is_disconnected() => return true,
            Some((task, node)) => format!("task {} on '{}' did not stop", task.id, node.name),
            None if state.is_placing_wave(instance) => "a new task was not placed".to_owned(),
            None => return false,
        };
        if is_overdue {
            let detail = state.unplaced(instance, 0).map(|unplaced| format!(": {}", unplaced.reason));
            result.failures += 1;
            result.reason = Some(format!("{delay} within {} s{}", deadline_ms / 1000, detail.unwrap_or_default()));
        }
        !is_overdue
    }
}

/// Describes how a task in a wave has failed, if it has. `missed_deadline_ms` is set once the deadline has passed.
fn failure_reason(task: &Task, missed_deadline_ms: Option<u64>) -> Option<String> {
    let status = task.current_status();
    if let Some(status) = status
        && status.schedule.is_none()
        && let Some(reason) = status.health.as_ref().and_then(|health| health.reason.as_ref())
    {
        return Some(format!("is unhealthy: {reason}"));
    }
    let summary = match task.state() {
        _ if task.is_on_schedule() => return None,
        TaskState::Failed | TaskState::Stopped => "has failed".to_owned(),
        _ if status.is_some_and(|status| status.restarts > 0) => "had to be restarted".to_owned(),
        // The task has not restarted, so the exit code belongs to the process that it replaced.
        TaskState::Running if status.is_some_and(|status| status.exit_code.is_some_and(|code| code != 0)) => {
            "was replaced with events in flight".to_owned()
        }
        TaskState::Running | TaskState::Complete => return None,
        _ => format!("was not ready within {} s", missed_deadline_ms? / 1000),
    };
    let message = status.and_then(|status| status.message.as_ref()).or(task.start_error.as_ref());
    Some(match (message, status.and_then(|status| status.exit_code)) {
        (Some(message), _) => format!("{summary}: {message}"),
        (None, Some(code)) => format!("{summary}: exited with code {code}"),
        (None, None) => summary,
    })
}
