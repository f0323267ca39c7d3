//! Start commands, which control nodes below feature level 9 send in place of deployments.
//!
//! The machine knows only deployments. A start command becomes one that replaces the process at once, and the status
//! is reworded for an owner that knows no staged specifications.

use super::{Kind, RestartReason, Run, TaskMachine, Waiting};
use longshore_wire::deployment::{Deployment, WaveWait};
use longshore_wire::task::{TaskSpec, TaskStatus};

impl TaskMachine {
    pub(crate) fn from_start(spec: TaskSpec) -> Self {
        let mut machine = Self::new(unconditional(spec));
        machine.specs.is_new = false;
        Self { has_legacy_owner: true, ..machine }
    }

    /// Applies a start command. A higher revision replaces the current run. A duplicate or stale command is ignored.
    pub(crate) fn start(&mut self, spec: TaskSpec, now: u64) {
        self.adopt(&spec);
        if spec.revision < self.specs.active.revision {
            return;
        }
        let (revision, run_revision) = self.legacy_revisions();
        if let Some((run, revision)) = self.run_mut().zip(run_revision) {
            run.spec.revision = revision;
        }
        if spec.revision > revision {
            self.reset(unconditional(spec), now);
            self.process.restart(RestartReason::Deployment, &self.specs.active, now);
            self.specs.is_new = false;
        } else {
            self.deploy(unconditional(spec), now);
        }
        self.has_legacy_owner = true;
    }

    /// Returns the revisions of the task and of its run, for a release that takes them for those of what runs. While a
    /// change is pending they are earlier ones, so that the next start command makes that change.
    pub(super) fn legacy_revisions(&self) -> (u64, Option<u64>) {
        let mut revision = self.specs.active.revision;
        if !self.specs.is_orphan() && (self.specs.staged.is_some() || self.process.is_outdated(&self.specs.active)) {
            // Revision 0 would mark the task as an orphan.
            revision = self.specs.requested_revision.min(revision - 1).max(1);
        }
        let is_replaced = self.process.lasting_run().is_none();
        let of_run = |run: &Run| if is_replaced { run.spec.revision.min(revision.saturating_sub(1)) } else { revision };
        (revision, self.run().map(of_run))
    }

    /// Returns the revision that the owner takes for that of the process, and under which it accepts its writes.
    pub(crate) fn acknowledged_revision(&self) -> u64 {
        let (revision, run_revision) = self.legacy_revisions();
        if self.has_legacy_owner { run_revision.unwrap_or(revision) } else { self.specs.active.revision }
    }

    /// Leaves out of a status what the owner would misread.
    pub(super) fn adapt_status(&self, status: &mut TaskStatus) {
        if self.has_legacy_owner {
            status.deployment = None;
            status.update = self.run().map_or(status.update, |run| run.spec.update);
            if self.needs_new_start() {
                status.revision = 0;
            }
        }
    }

    /// Such an owner resends a task that is missing from the report. A scheduled one stays, to keep its history.
    pub(super) fn must_be_forgotten(&self) -> bool {
        self.needs_new_start() && self.specs.kind() != Kind::Scheduled
    }

    /// Whether the task has lost a file that comes only with a start command.
    fn needs_new_start(&self) -> bool {
        let is_idle = self.has_legacy_owner && self.run().is_none() && !self.process.is_finished();
        is_idle && matches!(self.missing_input(), Some(Waiting::Archive | Waiting::Resend))
    }

    /// Derives the deployment state of a task that was stored without one.
    pub(super) fn restore_deployment_state(&mut self) {
        let started_revision = self.run().map_or(&self.specs.active, Run::spec).revision;
        let is_replacing = started_revision != self.specs.active.revision;
        self.specs.requested_revision = self.specs.active.revision;
        // Readiness is not stored across runs for such a task, so any run counts.
        self.specs.has_been_ready = !is_replacing && (self.run().is_some() || self.process.history.is_restart);
        self.process.started_revision = started_revision;
        self.process.restart = is_replacing.then_some(RestartReason::Deployment);
    }
}

fn unconditional(spec: TaskSpec) -> Deployment {
    Deployment {
        attempt: spec.revision,
        restart_revision: 0,
        keeps_containers: false,
        secrets: spec.secrets.clone(),
        holds_adoption: false,
        wave_wait: WaveWait::Never,
        window: None,
        trial: None,
        min_ready_ms: None,
        fallbacks: Vec::new(),
        spec,
    }
}
