//! Applies the commands that concern several parts of a task: a deployment, a lease, and a restart on site.

use super::inputs::missing_secret;
use super::labels::DesiredLabels;
use super::specs::{copy_assignment, update_secrets};
use super::{RestartReason, TaskMachine};
use crate::tasks::process::lifecycle::Lease;
use longshore_wire::deployment::{Deployment, WaveWait};
use longshore_wire::task::{TaskSpec, TaskState};
use longshore_wire::{Code, Failure};

impl TaskMachine {
    /// Applies a deployment, unless it is stale. Call [`TaskMachine::observe`] before the next tick.
    pub(crate) fn deploy(&mut self, mut deployment: Deployment, now: u64) {
        update_secrets(&mut deployment.spec, &deployment.secrets);
        let desired = &deployment.spec;
        if (desired.digest, &desired.args) == (self.spec().digest, &self.spec().args) {
            self.adopt(desired);
        }
        if (desired.revision, desired.update) < (self.spec().revision, self.spec().update) {
            return;
        }
        let is_listed = |name| deployment.secrets.contains_key(name) || desired.secrets.contains_key(name);
        let declared = self.specs.startable().flat_map(|spec| spec.secrets.keys());
        let unlisted_secrets = declared.filter(|name| !is_listed(*name)).cloned().collect();
        if self.must_reset(&deployment) {
            self.reset(deployment, now);
        } else {
            self.redeploy(deployment, now);
        }
        self.specs.unlisted_secrets = unlisted_secrets;
    }

    /// Applies a deployment to a task whose active specification stays until the desired one is prepared.
    fn redeploy(&mut self, deployment: Deployment, now: u64) {
        let Self { specs, process, .. } = self;
        let desired = &deployment.spec;
        process.history.awaits_resend = false;
        process.history.data_conflict = None;
        if desired.revision > specs.active.revision {
            process.lease = None;
        }
        process.update_assignment(desired);
        copy_assignment(desired, &mut specs.active);
        let previous_secrets = specs.active.secrets.clone();
        specs.update_secrets(&deployment.secrets);
        specs.request_labels(DesiredLabels {
            of_owner: desired.labels.clone(),
            of_worker: specs.labels.of_worker.clone(),
            may_defer: deployment.secrets_fit_previous_labels,
            is_deferred: false,
        });

        self.timing.deploy(&deployment);
        self.adoption.is_held = deployment.holds_adoption;
        process.timer.next_min_ready_ms = deployment.min_ready_ms;
        if desired.is_same_workload(&specs.active) {
            process.timer.min_ready_ms = deployment.min_ready_ms;
        }
        if deployment.attempt > specs.attempt {
            self.inputs.request_again(now);
        }
        let restart_revision = deployment.restart_revision.min(desired.revision);
        let keeps_containers = deployment.keeps_containers;
        specs.stage(deployment);

        if specs.active.secrets != previous_secrets {
            self.retry_with_new_values(now);
        }
        if restart_revision > self.process.started_revision {
            self.project.must_replace_containers |= self.project.has_containers() && !keeps_containers;
            self.process.restart(RestartReason::Deployment, &self.specs.active, now);
        }
    }

    /// Whether the active specification must not, or cannot, stay until the desired one is prepared.
    fn must_reset(&self, Deployment { spec: desired, wave_wait, .. }: &Deployment) -> bool {
        let active = self.spec();
        let is_reassigned = self.process.stop_requested && desired.revision > active.revision;
        let is_download_obsolete = *wave_wait == WaveWait::Never
            && desired.digest != active.digest
            && self.specs.is_new
            && !self.inputs.has_archive(active);
        // The cluster decides from the desired specification whether a process needs a lease.
        let is_lease_changed = desired.exclusive != active.exclusive;
        let is_foreign = self.specs.is_orphan() || is_other_app(desired, active);
        is_foreign || is_reassigned || is_download_obsolete || is_lease_changed
    }

    /// Treats the task as new on this worker. Its process is stopped, but that of an orphan only once the desired
    /// specification is prepared.
    pub(super) fn reset(&mut self, deployment: Deployment, now: u64) {
        let Self { specs, process, scheduled, losses, .. } = std::mem::replace(self, Self::new(deployment.clone()));
        let must_stop = !specs.is_orphan() || process.stop_requested;
        // A new task has inherited its last good specification from its data.
        if specs.is_new && !is_other_app(self.spec(), &specs.active) && !self.spec().exclusive {
            self.specs.last_good = specs.last_good;
            self.specs.update_secrets(&deployment.secrets);
        }
        self.specs.last_job = specs.last_job;
        self.specs.labels.of_worker = specs.labels.of_worker;
        if process.run.is_some() {
            self.process.run = process.run;
            self.process.started_revision = process.started_revision;
        }
        self.scheduled = scheduled;
        self.scheduled.reschedule(&specs.active, &self.specs.active, self.process.run.as_ref());
        self.losses = losses;
        self.inputs.request_again(now);
        if must_stop {
            self.process.restart(RestartReason::Deployment, &self.specs.active, now);
        }
    }

    /// Starts a failed or backing-off task again, because the new values may have fixed it.
    pub(super) fn retry_with_new_values(&mut self, now: u64) {
        if self.run().is_some() || missing_secret(&self.specs.active).is_some() {
            return;
        }
        // The values also change with the worker's labels, so only the cluster can tell whether a job may run again.
        let has_failed = match self.process.history.result {
            Some(TaskState::Stopped) => false,
            Some(_) => self.verdict().is_failing() && !self.specs.kind().runs_once(),
            None => self.process.history.failures > 0,
        };
        if has_failed {
            self.process.restart(RestartReason::Secrets, &self.specs.active, now);
        }
    }

    /// Applies `longshore local restart`. Whether a task runs at all remains the cluster's decision.
    pub(crate) fn restart_on_site(&mut self, now: u64) -> Result<(), Failure> {
        let refusal = if self.specs.is_hand_run() || self.specs.is_adopting() {
            "has not finished its adoption"
        } else if self.process.is_finished() {
            "has ended"
        } else if self.specs.active.paused {
            "is paused"
        } else if !self.specs.kind().may_repeat() {
            "is a job"
        } else if self.specs.is_orphan() || (self.run().is_none() && self.missing_input().is_some()) {
            "lacks something that it needs to start"
        } else {
            self.project.must_replace_containers |= self.project.has_containers();
            self.process.restart(RestartReason::Deployment, &self.specs.active, now);
            return Ok(());
        };
        Err(Failure::new(Code::Conflict, format!("the task {refusal}, so only the cluster can restart it")))
    }

    /// Records a lease that the owner has granted for the given revision.
    pub(crate) fn grant_lease(&mut self, revision: u64, lease: Lease) {
        if revision == self.spec().revision {
            self.process.lease = Some(lease);
        }
        if let Some(run) = self.run_mut() {
            run.grant_lease(revision, lease);
        }
    }
}

/// The process of another app must not receive this app's secrets.
fn is_other_app(desired: &TaskSpec, active: &TaskSpec) -> bool {
    desired.app != active.app || desired.data.app_removed > active.data.app_removed
}
