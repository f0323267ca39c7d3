//! Decides what the launcher does next: load the model, run `up`, repair a service, or end the run.

use super::{Fault, Judge, Repair, Rules};
use crate::tasks::process::lifecycle::backoff_ms;
use crate::tasks::runtimes::compose::Startup;
use crate::tasks::runtimes::compose::container::Status;
use crate::tasks::runtimes::compose::report::{ServiceCondition, ServiceState};
use longshore_wire::verdict::{CRASH_LOOP_FAILURES, Cause};
use std::collections::BTreeMap;

/// Work for the launcher. It reports the result to the judge.
pub(crate) enum Step {
    Load,
    Up(Scope),
    Repair { service: String, repair: Repair },
}

/// The services that `up` concerns.
pub(crate) enum Scope {
    All,
    /// All, after the project has been taken down.
    Anew,
    WithDependencies(Vec<String>),
    Only(Vec<String>),
}

/// Why `up` has failed. Texts are for users.
pub(crate) struct UpError {
    pub(crate) message: String,
    /// Whether every container matches the model, so that only a start has failed.
    pub(crate) is_up_to_date: bool,
    /// What the machine lacks, by service.
    pub(crate) obstacles: BTreeMap<String, String>,
}

/// How far the containers are from the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// The model is loaded again at this time, and then applied.
    Due(u64),
    Applying,
    /// The containers are up to date, but some wait for a service that fails. They are tried again at this time.
    Blocked(u64),
    /// Nothing more is started, except by a repair.
    Done,
}

impl Judge {
    /// Judges every service, and returns the steps to begin now. `pending` counts the launcher's unfinished actions.
    pub(crate) fn next_steps(&mut self, pending: usize, now: u64) -> Vec<Step> {
        self.advance(self.up.is_ready && !self.is_applying(), now);
        // `up` could collide with a repair, would undo what someone has stopped, and fails at an unhealthy dependency.
        let may_apply =
            pending == 0 && !self.states().any(ServiceState::is_stopped) && self.unchecked_since_pause().is_empty();
        match self.progress {
            Progress::Applying => return Vec::new(),
            Progress::Due(time) if may_apply && time <= now => {
                self.progress = Progress::Applying;
                return vec![Step::Load];
            }
            Progress::Blocked(time) if may_apply && (time <= now || !self.has_troubled_service(now)) => {
                let waiting = self.waiting_services();
                if !waiting.is_empty() {
                    self.progress = Progress::Applying;
                    return vec![Step::Up(self.restrict(Scope::WithDependencies(waiting)))];
                }
                self.progress = Progress::Done;
            }
            _ => {}
        }
        let mut repairs = self.due_repairs(now);
        repairs.retain(|(service, _)| !self.healing.contains(service));
        self.healing.extend(repairs.iter().map(|(service, _)| service.clone()));
        repairs.into_iter().map(|(service, repair)| Step::Repair { service, repair }).collect()
    }

    /// Records that the model has been loaded. Returns the `up` that must follow, if any.
    pub(crate) fn finish_load(&mut self, rules: BTreeMap<String, Rules>, now: u64) -> Option<Scope> {
        self.rules = rules;
        // An earlier run may have failed before it created a container.
        if !self.inherited.iter().flatten().any(|id| self.replicas.contains_key(id)) {
            self.options.startup = Startup::Up;
        }
        match self.options.startup {
            Startup::Up => Some(self.restrict(Scope::All)),
            Startup::Restart => Some(self.restrict(Scope::Anew)),
            Startup::Watch => {
                self.replicas.values_mut().for_each(|replica| replica.is_left_over = false);
                self.finish_up(Ok(()), now);
                None
            }
        }
    }

    /// Records the result of `up`. After the first, every container is judged.
    pub(crate) fn finish_up(&mut self, result: Result<(), UpError>, now: u64) {
        if !std::mem::replace(&mut self.has_applied, true) {
            self.starting_since = Some(now);
        }
        self.progress = Progress::Done;
        (self.up.state, self.up.is_ready) = (ServiceState::Ready, true);
        let Err(UpError { message, is_up_to_date, obstacles }) = result else { return };
        let retry_at = now + backoff_ms(self.failed_ups);
        self.failed_ups += 1;
        // The services' own states then say what is wrong, and the others are not affected.
        let is_blocked = is_up_to_date && self.has_troubled_service(now);
        self.advance(false, now);
        for (name, obstacle) in obstacles {
            if let Some((_, message)) = self.services.get_mut(&name).and_then(|it| it.condition.fault.as_mut()) {
                *message = format!("service '{name}': {obstacle}");
            }
        }
        if !is_blocked {
            let failures = self.up.failures + 1;
            let state = if failures >= CRASH_LOOP_FAILURES { ServiceState::Failed } else { ServiceState::Failing };
            let cause = if self.replicas.is_empty() { Cause::Unprepared } else { Cause::Crashed };
            self.up = ServiceCondition { state, failures, fault: Some((cause, message)), ..Default::default() };
        }
        // `up` starts every container that has exited.
        let has_exited =
            self.replicas.values().any(|it| it.container.state.status == Status::Exited && !it.is_left_over);
        if self.options.may_restart() || !has_exited {
            self.progress = if is_blocked { Progress::Blocked(retry_at) } else { Progress::Due(retry_at) };
        }
    }

    /// Records that a load or `up` was abandoned.
    pub(crate) const fn cancel_up(&mut self) {
        self.progress = Progress::Due(0);
    }

    /// Records the end of a repair, with its error if it has failed.
    pub(crate) fn finish_repair(&mut self, name: &str, error: Option<String>, now: u64) {
        self.healing.remove(name);
        let Some(text) = error.map(|error| format!("cannot start: {error}")) else { return };
        self.notes.push((name.to_owned(), text.clone()));
        if let Some(history) = self.services.get_mut(name) {
            history.add(name, Fault { cause: Cause::Crashed, text, may_pass: false, exit_code: None }, now);
        }
    }

    pub(crate) fn is_applying(&self) -> bool {
        self.progress == Progress::Applying
    }

    /// Whether only an event can change anything, so that no timer is needed.
    pub(crate) fn is_at_rest(&self) -> bool {
        self.progress == Progress::Done
            && self.states().all(ServiceState::works)
            && self.unchecked_since_pause().is_empty()
    }

    pub(crate) fn has_completed(&self) -> bool {
        let has_finished = |it: &ServiceCondition| match it.state {
            ServiceState::LeftStopped => it.has_exited_unexpectedly,
            state => state == ServiceState::Completed,
        };
        self.up.is_ready && self.services.values().all(|history| has_finished(&history.condition))
    }

    /// Returns an exit code and its description if every service has completed, or one has failed and the flow does not
    /// restart it.
    pub(crate) fn outcome(&self, now: u64) -> Option<(i32, &str)> {
        if self.has_completed() {
            let was_cut_short = self.options.startup == Startup::Watch && !self.has_run;
            return Some(if was_cut_short { (1, "stopped with its machine") } else { (0, "completed") });
        }
        let failed_service = self.services.values().map(|it| &it.condition).find(|it| it.state == ServiceState::Failed);
        let (_, message) = if self.up.state.is_failing() { &self.up } else { failed_service? }.fault.as_ref()?;
        let is_over = !self.options.may_restart() && self.progress == Progress::Done && self.is_idle(now);
        let code = self.replicas.values().map(|it| it.container.state.exit_code).find(|code| *code != 0);
        (self.options.is_scheduled || is_over).then_some((code.unwrap_or(1), message))
    }
}
