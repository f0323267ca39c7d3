//! Passes the start of a run, the reports about it and its end to the parts that they concern.

use super::adoption::Progress;
use super::history::EndedRun;
use super::project::Received;
use super::{HealthVerdict, Kind, Project, Run, TaskMachine};
use crate::tasks::data::lineage::Lineage;
use crate::tasks::guard::ServiceCrashes;
use crate::tasks::process::lifecycle::RunOutcome;
use crate::tasks::runtimes::compose::ProjectReport;
use longshore_wire::Failure;
use longshore_wire::task::{RestartPolicy, TaskState};
use longshore_wire::verdict::{Cause, Lifetime};

impl TaskMachine {
    /// Applies the cluster's response to the pending claim, or the error of sending it.
    pub(crate) fn handle_claim_response(&mut self, response: Result<(), Failure>) {
        self.scheduled.record_claim_response(response, &mut self.process.history);
    }

    /// Creates the next run. The supervisor calls this just before it starts the guard.
    pub(crate) fn start_run(&mut self, now: u64) -> &Run {
        let spec = self.spec().clone();
        self.process.history.begin_run();
        self.scheduled.start_run(&spec);
        let is_probing = self.specs.is_new && spec.settings.adopt.is_some() && self.holds_adoption();
        self.specs.is_new = false;
        let lease = if spec.exclusive { self.process.lease } else { None };
        self.process.run.insert(Run { is_probing, ..Run::new(spec, lease, now) })
    }

    /// Cancels the run that is about to start if a newer version has run on the data. Returns whether it may start.
    /// Otherwise the task waits for its next command.
    pub(crate) fn admit_run(&mut self, lineage: Option<&Lineage>) -> bool {
        self.process.history.data_conflict = lineage.and_then(|lineage| lineage.last_run.conflict_with(self.spec()));
        if self.process.history.data_conflict.is_some() {
            self.process.run = None;
        }
        self.run().is_some()
    }

    pub(crate) fn apply_verdict(&mut self, verdict: HealthVerdict, now: u64) {
        self.process.apply_verdict(verdict, self.specs.pending_trial(&self.inputs), now);
    }

    /// Applies a report of the project's launcher. `has_started` is whether the project has been ready in this run.
    pub(crate) fn record_report(&mut self, report: ProjectReport, has_started: bool, now: u64) {
        if self.process.restart.is_none()
            && let Some(previous) = self.adoption.track(&report, &mut self.specs)
        {
            self.start_anew(&previous, now);
        }
        if self.specs.kind() != Kind::Scheduled {
            self.process.history.evidence.final_exits.clone_from(&report.final_exits);
        }
        let trial = self.specs.pending_trial(&self.inputs);
        self.project.judge(Received { report, has_started, now }, &self.specs, &mut self.process, trial);
    }

    pub(crate) fn record_crashes(&mut self, crashes: ServiceCrashes, now: u64) {
        Project::count_crashes(crashes, &mut self.process, self.specs.pending_trial(&self.inputs), now);
    }

    /// Ends the current run once none of its processes is left.
    pub(crate) fn finish_run(&mut self, outcome: RunOutcome, now: u64) {
        if let Some(run) = &self.process.run {
            self.losses.add_run(run);
            self.project.excuse_services(run, &self.specs, &self.process.history);
        }
        let Some(ended) = &self.process.end_run(outcome, &self.specs.active, now) else { return };
        match ended.run.kind() {
            Kind::Scheduled => self.scheduled.finish_run(ended, &self.specs, &mut self.process),
            _ if ended.is_replaced => self.finish_replaced_run(ended),
            Kind::Service | Kind::Job => self.finish_process(ended, self.spec().settings.restart),
            Kind::Project { .. } => self.finish_process(ended, self.project.restart_policy(ended, self.spec())),
        }
    }

    /// An exit code without a restart tells the rollout that events were lost during the replacement.
    fn finish_replaced_run(&mut self, ended: &EndedRun) {
        let RunOutcome::Exited { code, .. } = ended.outcome else { return };
        let history = &mut self.process.history;
        if ended.run.has_failed_to_drain(code) {
            (history.exit_code, history.losses) = (code, ended.run.losses);
        }
        if history.exit_code.is_some() {
            let message = self.with_warnings(None, &self.losses.status(None, TaskState::Pending));
            self.process.history.evidence.failure = Some((Cause::Undrained, message.unwrap_or_default()));
        }
    }

    /// Records the end of a service, a job or a launcher. A failure on trial causes a rollback.
    fn finish_process(&mut self, ended: &EndedRun, policy: RestartPolicy) {
        let (run, active, history) = (&ended.run, &self.specs.active, &mut self.process.history);
        let failures = history.failures;
        history.record(ended, policy);
        if self.process.stop_requested {
            return;
        }
        if ended.is_interrupted() {
            // Otherwise a few power cuts would look like a crash loop, which ignores the window.
            history.failures = history.failures.min(failures);
            if self.adoption.progress == Some(Progress::Copying) {
                return;
            }
        } else if ended.exit_code() == Some(0) {
            // The policy `always` repeats the whole project.
            history.evidence.final_exits.clear();
        }
        if !history.judge(ended, Lifetime::of(&active.settings, active.long_running)) {
            if history.result == Some(TaskState::Complete) {
                self.mark_good();
            }
        } else if self.specs.pending_trial(&self.inputs).is_some() {
            let message = history.evidence.failure.take().map(|(_, message)| message);
            self.roll_back(run.failure.clone().or(message).unwrap_or_default(), ended.exit_code(), ended.ended_at);
        } else if run.spec.secrets != active.secrets && run.kind().may_repeat() && self.inputs.are_complete(active) {
            // The process has exited before it could be restarted for the new values.
            self.process.reset_history(active);
        }
    }
}
