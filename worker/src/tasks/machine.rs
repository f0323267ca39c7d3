//! What happens to one task: events and the time in, actions out. Pure: no clock, no process, no file.
//!
//! ```text
//!  Waiting ──tick──▶ Starting ──started──▶ Running ──ended──▶ Waiting (by its restart policy) | Ended
//!     ▲                                      │ stop
//!     └── replaced, or the worker stops ── Stopping ──ended──▶ forgotten
//! ```

use super::process::Process;
use longshore_wire::task::{RestartPolicy, TaskSpec, TaskState, TaskStatus};
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// Pause before the first restart; doubles with each further failure.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// Longest pause before a restart.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// After a run of this length the next pause is the first one again.
const STEADY: Duration = Duration::from_secs(60);
/// From SIGTERM to SIGKILL.
pub(crate) const STOP_GRACE: Duration = Duration::from_secs(10);

/// The time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Now {
    /// Monotonic, for waiting.
    pub(crate) instant: Instant,
    /// Unix milliseconds, for people.
    pub(crate) unix_ms: u64,
}

/// Where a task is.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Phase {
    /// Before a start.
    Waiting,
    /// A process is being made.
    Starting,
    /// A process runs.
    Running { process: Process },
    /// A process has been asked to end.
    Stopping { process: Process, then: AfterStop },
    /// The task does not start again by itself.
    Ended(TaskState),
}

/// What follows when a process that was asked to end has ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AfterStop {
    /// The task is forgotten.
    Forget,
    /// The task starts with this specification.
    Replace(Box<TaskSpec>),
    /// The task stays, and starts again with the worker.
    Keep,
}

/// What the supervisor has to do now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Make a process, then call [`Machine::started`], [`Machine::retry`] or [`Machine::fail`].
    Spawn,
    /// Send SIGTERM to this process group.
    Terminate(Process),
    /// Send SIGKILL to this process group.
    Kill(Process),
    /// Remove the task. Its output and its data folder stay for a while.
    Forget,
}

/// One task. Its serialized form is what a worker that starts again reads.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Machine {
    spec: TaskSpec,
    phase: Phase,
    runs: u32,
    /// Failures in a row; they make the pauses longer.
    failures: u32,
    exit_code: Option<i32>,
    since_ms: u64,
    message: Option<String>,
    /// When [`Machine::tick`] has something to do: the next start, or the forced end.
    #[serde(skip)]
    deadline: Option<Instant>,
    /// When the process was started or found.
    #[serde(skip)]
    running_since: Option<Instant>,
}

impl Machine {
    /// A task that starts at the next tick.
    pub(crate) fn new(spec: TaskSpec, now: Now) -> Self {
        Self {
            spec,
            phase: Phase::Waiting,
            runs: 0,
            failures: 0,
            exit_code: None,
            since_ms: now.unix_ms,
            message: None,
            deadline: Some(now.instant),
            running_since: None,
        }
    }

    /// What to run.
    pub(crate) const fn spec(&self) -> &TaskSpec {
        &self.spec
    }

    /// The report to the owner.
    pub(crate) fn status(&self) -> TaskStatus {
        let state = match &self.phase {
            Phase::Waiting => TaskState::Pending,
            Phase::Starting => TaskState::Starting,
            Phase::Running { .. } => TaskState::Running,
            Phase::Stopping { .. } => TaskState::Stopping,
            Phase::Ended(state) => *state,
        };
        TaskStatus {
            task: self.spec.task.clone(),
            revision: self.spec.revision,
            state,
            restarts: self.runs.saturating_sub(1),
            exit_code: self.exit_code,
            since_ms: self.since_ms,
            message: self.message.clone().map(Into::into),
            update: 0,
            partitions: vec![],
        }
    }

    /// The process, if there is one.
    pub(crate) const fn process(&self) -> Option<&Process> {
        match &self.phase {
            Phase::Running { process } | Phase::Stopping { process, .. } => Some(process),
            _ => None,
        }
    }

    /// When [`Machine::tick`] has something to do.
    pub(crate) const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Time has passed.
    pub(crate) fn tick(&mut self, now: Now) -> Option<Action> {
        if self.deadline.is_none_or(|deadline| deadline > now.instant) {
            return None;
        }
        self.deadline = None;
        match &self.phase {
            Phase::Waiting => {
                self.enter(Phase::Starting, now);
                Some(Action::Spawn)
            }
            Phase::Stopping { process, .. } => Some(Action::Kill(process.clone())),
            _ => None,
        }
    }

    /// A process was made.
    pub(crate) fn started(&mut self, process: Process, now: Now) {
        self.runs = self.runs.saturating_add(1);
        self.message = None;
        self.running_since = Some(now.instant);
        self.enter(Phase::Running { process }, now);
    }

    /// No process could be made, for a reason that may pass. Tries again later, whatever the restart policy: a task that
    /// never ran does not run twice.
    pub(crate) fn retry(&mut self, message: String, now: Now) {
        self.message = Some(message);
        self.failures = self.failures.saturating_add(1);
        self.wait(self.pause(), now);
    }

    /// No process can be made of this specification.
    pub(crate) fn fail(&mut self, message: String, now: Now) {
        self.message = Some(message);
        self.enter(Phase::Ended(TaskState::Failed), now);
    }

    /// The process has ended. `None`: the exit code is unknown, since another run of the worker had started the process.
    pub(crate) fn ended(&mut self, code: Option<i32>, now: Now) -> Option<Action> {
        self.exit_code = code;
        self.deadline = None;
        match std::mem::replace(&mut self.phase, Phase::Waiting) {
            Phase::Running { .. } => self.run_ended(now),
            Phase::Stopping { then: AfterStop::Forget, .. } => return Some(Action::Forget),
            Phase::Stopping { then: AfterStop::Replace(spec), .. } => *self = Self::new(*spec, now),
            Phase::Stopping { then: AfterStop::Keep, .. } if self.spec.restart == RestartPolicy::Never => {
                self.message = Some("stopped with its worker; its restart policy is never".into());
                self.enter(Phase::Ended(TaskState::Stopped), now);
            }
            Phase::Stopping { then: AfterStop::Keep, .. } => self.wait(Duration::ZERO, now),
            phase => self.phase = phase,
        }
        None
    }

    fn run_ended(&mut self, now: Now) {
        let failed = self.exit_code != Some(0);
        let how = match self.exit_code {
            Some(code) if code > 128 => format!("ended by signal {} (code {code})", code - 128),
            Some(code) => format!("ended with code {code}"),
            None => "ended while its worker was away; the exit code is unknown".into(),
        };
        let restart = match self.spec.restart {
            RestartPolicy::Always => true,
            RestartPolicy::OnFailure => failed,
            RestartPolicy::Never => false,
        };
        if !restart {
            self.message = failed.then_some(how);
            return self.enter(Phase::Ended(if failed { TaskState::Failed } else { TaskState::Stopped }), now);
        }
        if self.running_since.is_some_and(|since| now.instant.duration_since(since) >= STEADY) {
            self.failures = 0;
        }
        self.failures = self.failures.saturating_add(1);
        let pause = self.pause();
        self.message = Some(format!("{how}; restarting in {} s", pause.as_secs()));
        self.wait(pause, now);
    }

    /// Stops the process, if there is one. `then` says what follows.
    pub(crate) fn stop(&mut self, then: AfterStop, grace: Duration, now: Now) -> Option<Action> {
        match &mut self.phase {
            Phase::Running { process } => {
                let process = process.clone();
                self.enter(Phase::Stopping { process: process.clone(), then }, now);
                self.deadline = Some(now.instant + grace);
                Some(Action::Terminate(process))
            }
            Phase::Stopping { then: before, .. } => {
                // A worker that stops may shorten the grace, and must not undo why the task was stopped.
                self.deadline = self.deadline.map(|deadline| deadline.min(now.instant + grace));
                if then != AfterStop::Keep {
                    *before = then;
                }
                None
            }
            Phase::Waiting | Phase::Starting | Phase::Ended(_) => match then {
                AfterStop::Forget => Some(Action::Forget),
                AfterStop::Replace(spec) => {
                    *self = Self::new(*spec, now);
                    None
                }
                AfterStop::Keep => None,
            },
        }
    }

    /// The owner orders a start although the task is known. A repeat changes nothing; a higher revision replaces what runs;
    /// a task that is about to be forgotten starts again when its process has ended.
    pub(crate) fn order(&mut self, spec: TaskSpec, now: Now) -> Option<Action> {
        let leaves = matches!(self.phase, Phase::Stopping { then: AfterStop::Forget, .. });
        if spec.revision > self.spec.revision || leaves {
            return self.stop(AfterStop::Replace(Box::new(spec)), STOP_GRACE, now);
        }
        None
    }

    /// The worker has started again. `process` still runs of this task.
    pub(crate) fn found(&mut self, process: Option<Process>, now: Now) -> Option<Action> {
        match (&self.phase, process) {
            (Phase::Ended(_), _) => {}
            (Phase::Starting, Some(process)) => self.started(process, now),
            (Phase::Waiting | Phase::Starting, _) => self.wait(Duration::ZERO, now),
            (Phase::Running { .. }, Some(_)) => self.running_since = Some(now.instant),
            (Phase::Stopping { .. }, Some(_)) => self.deadline = Some(now.instant + STOP_GRACE),
            (Phase::Running { .. } | Phase::Stopping { .. }, None) => return self.ended(None, now),
        }
        None
    }

    /// The pause before the next start, after this many failures in a row.
    fn pause(&self) -> Duration {
        FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(self.failures.saturating_sub(1))).min(LONGEST_PAUSE)
    }

    fn wait(&mut self, pause: Duration, now: Now) {
        self.enter(Phase::Waiting, now);
        self.deadline = Some(now.instant + pause);
    }

    fn enter(&mut self, phase: Phase, now: Now) {
        self.phase = phase;
        self.since_ms = now.unix_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::spec;

    fn at(start: Instant, seconds: u64) -> Now {
        Now { instant: start + Duration::from_secs(seconds), unix_ms: seconds * 1000 }
    }

    fn running(restart: RestartPolicy, start: Instant) -> Machine {
        let mut machine = Machine::new(TaskSpec { restart, ..spec("t-1", &["x"]) }, at(start, 0));
        assert_eq!(machine.tick(at(start, 0)), Some(Action::Spawn));
        machine.started(Process::fake(7), at(start, 0));
        machine
    }

    #[test]
    fn pauses_double_up_to_a_minute_and_a_long_run_resets_them() {
        let start = Instant::now();
        let mut machine = running(RestartPolicy::OnFailure, start);
        let mut clock = 0;
        let mut pauses = Vec::new();
        for _ in 0..8 {
            assert_eq!(machine.ended(Some(1), at(start, clock)), None);
            assert_eq!(machine.status().state, TaskState::Pending);
            let until = machine.deadline().unwrap();
            pauses.push((until - at(start, clock).instant).as_secs());
            assert_eq!(machine.tick(Now { instant: until - Duration::from_millis(1), unix_ms: 0 }), None);
            clock += pauses.last().unwrap();
            assert_eq!(machine.tick(at(start, clock)), Some(Action::Spawn));
            machine.started(Process::fake(8), at(start, clock));
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(machine.status().restarts, 8);
        machine.ended(Some(143), at(start, clock + 60));
        assert_eq!(machine.deadline().unwrap(), at(start, clock + 61).instant);
        assert_eq!(machine.status().exit_code, Some(143));
    }

    #[test]
    fn the_restart_policy_decides_what_follows_an_end() {
        let start = Instant::now();
        for (policy, code, expected) in [
            (RestartPolicy::Always, Some(0), TaskState::Pending),
            (RestartPolicy::OnFailure, Some(0), TaskState::Stopped),
            (RestartPolicy::OnFailure, Some(137), TaskState::Pending),
            (RestartPolicy::OnFailure, None, TaskState::Pending),
            (RestartPolicy::Never, Some(0), TaskState::Stopped),
            (RestartPolicy::Never, Some(1), TaskState::Failed),
        ] {
            let mut machine = running(policy, start);
            assert_eq!(machine.ended(code, at(start, 1)), None);
            assert_eq!(machine.status().state, expected, "{policy:?} {code:?}");
        }
    }

    #[test]
    fn a_stop_sends_sigterm_and_after_the_grace_sigkill() {
        let start = Instant::now();
        let mut machine = running(RestartPolicy::Always, start);
        assert_eq!(
            machine.stop(AfterStop::Forget, STOP_GRACE, at(start, 1)),
            Some(Action::Terminate(Process::fake(7)))
        );
        assert_eq!(machine.tick(at(start, 10)), None);
        assert_eq!(machine.stop(AfterStop::Keep, STOP_GRACE, at(start, 5)), None);
        assert_eq!(machine.tick(at(start, 11)), Some(Action::Kill(Process::fake(7))));
        assert_eq!(machine.tick(at(start, 12)), None);
        assert_eq!(machine.ended(Some(137), at(start, 12)), Some(Action::Forget));
    }

    #[test]
    fn a_higher_revision_replaces_and_a_repeat_does_not() {
        let start = Instant::now();
        let mut machine = running(RestartPolicy::Always, start);
        assert_eq!(machine.order(machine.spec().clone(), at(start, 1)), None);
        assert_eq!(machine.status().state, TaskState::Running);
        let newer = TaskSpec { revision: 9, ..machine.spec().clone() };
        assert!(matches!(machine.order(newer, at(start, 2)), Some(Action::Terminate(_))));
        assert_eq!(machine.ended(Some(143), at(start, 3)), None);
        assert_eq!(machine.tick(at(start, 3)), Some(Action::Spawn));
        assert_eq!((machine.status().revision, machine.status().restarts), (9, 0));
    }

    #[test]
    fn a_start_order_during_a_stop_starts_the_task_again_after_its_end() {
        let start = Instant::now();
        let mut machine = running(RestartPolicy::Always, start);
        machine.stop(AfterStop::Forget, STOP_GRACE, at(start, 1));
        assert_eq!(machine.order(machine.spec().clone(), at(start, 1)), None);
        assert_eq!(machine.ended(Some(143), at(start, 2)), None);
        assert_eq!(machine.tick(at(start, 2)), Some(Action::Spawn));
    }

    #[test]
    fn a_task_that_stopped_with_its_worker_starts_again_unless_its_policy_is_never() {
        let start = Instant::now();
        for (policy, expected) in
            [(RestartPolicy::OnFailure, TaskState::Pending), (RestartPolicy::Never, TaskState::Stopped)]
        {
            let mut machine = running(policy, start);
            machine.stop(AfterStop::Keep, STOP_GRACE, at(start, 1));
            assert_eq!(machine.ended(Some(143), at(start, 2)), None);
            assert_eq!(machine.status().state, expected);
        }
    }

    #[test]
    fn a_failed_start_is_tried_again_under_every_policy_unless_it_cannot_work() {
        let start = Instant::now();
        let spec = TaskSpec { restart: RestartPolicy::Never, ..spec("t-1", &["x"]) };
        let mut machine = Machine::new(spec, at(start, 0));
        machine.tick(at(start, 0));
        machine.retry("the disk is full".into(), at(start, 0));
        assert_eq!((machine.status().state, machine.deadline()), (TaskState::Pending, Some(at(start, 1).instant)));
        assert_eq!(machine.tick(at(start, 1)), Some(Action::Spawn));
        machine.fail("there is no such program".into(), at(start, 1));
        assert_eq!((machine.status().state, machine.deadline()), (TaskState::Failed, None));
    }

    #[test]
    fn a_worker_that_was_killed_while_it_stopped_a_task_keeps_to_the_policy() {
        let start = Instant::now();
        for (policy, expected) in
            [(RestartPolicy::Never, TaskState::Stopped), (RestartPolicy::OnFailure, TaskState::Pending)]
        {
            let mut machine = running(policy, start);
            machine.stop(AfterStop::Keep, STOP_GRACE, at(start, 1));
            let mut read: Machine = serde_json::from_slice(&serde_json::to_vec(&machine).unwrap()).unwrap();
            assert_eq!(read.found(None, at(start, 9)), None);
            assert_eq!(read.status().state, expected);
        }
    }
}
