//! Applies deployments: the staged and last good specifications of a task, and the versions of their secrets.
//!
//! [`longshore_wire::deployment`] describes the steps. The active specification is the machine's own, and always has
//! the latest revision. A run keeps the revision, the archive and the secret versions that it was started with.

use super::adoption;
use super::preparation::Preparation;
use super::trial::RunTimers;
use super::{Calendar, Run, RunHistory, StopReason, TaskMachine};
use longshore_wire::data::{DataSpec, is_default};
use longshore_wire::deployment::{Deployment, NO_SECRET_VALUE, Trial, WaveWait, Window};
use longshore_wire::task::{TaskSpec, TaskState};
use longshore_wire::{Code, Failure};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What a task's deployments have asked for, and how far it has come. It is stored in `task.json`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DeploymentState {
    /// The desired specification, while it is not the active one.
    pub(super) staged: Option<Staged>,
    /// The specification to return to if the active one does not become and stay ready, with the revision that
    /// requested it.
    pub(super) last_good: Option<TaskSpec>,
    /// The revision at which the desired specification was last requested. One that was rolled back is tried again only
    /// when this increases.
    pub(super) attempt: u64,
    /// When `attempt` last increased, in boot-clock milliseconds.
    #[serde(skip)]
    pub(super) attempt_received_at: u64,
    /// Whether a prepared specification must wait for its rollout wave before it replaces the active one.
    #[serde(rename = "hold")]
    pub(super) wave_wait: WaveWait,
    /// See [`Deployment::holds_adoption`].
    #[serde(skip_serializing_if = "is_default")]
    pub(super) holds_adoption: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) adoption: Option<adoption::Progress>,
    /// Whether the task's data is that of an adopted project.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) has_adopted: bool,
    /// The recurring maintenance window to which a working task's change of specification is restricted, if any.
    pub(super) window: Option<Window>,
    /// When the worker will have missed two windows in a row with a staged specification, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) windows_missed_ms: Option<u64>,
    /// The test of becoming and staying ready that the active specification must pass, unless it is the last good one.
    pub(super) trial: Option<Trial>,
    /// How long a run must stay ready to count as working; `None` for the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) min_ready_ms: Option<u64>,
    /// The `min_ready_ms` of the latest deployment. That of a staged specification must not cut the active one's trial
    /// short, so it applies only once the task starts anew.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) next_min_ready_ms: Option<u64>,
    /// The latest revision at which the active specification was the desired one.
    pub(super) requested_revision: u64,
    /// The revision at which the run history was last reset.
    pub(super) started_revision: u64,
    /// Set while the current run is stopping so that the task can start anew.
    pub(super) restart: Option<RestartReason>,
    /// Whether the task has had neither a process nor a prepared specification on this worker.
    pub(super) is_new: bool,
    /// Whether any run of the active specification has been ready.
    pub(super) has_been_ready: bool,
    /// The services of a Compose project that were failing before a change, and so do not count against it.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) excused_services: BTreeSet<String>,
    /// The secrets that an earlier specification declares, but that the latest deployment has not listed.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) unlisted_secrets: BTreeSet<String>,
    /// The preparation of the active specification. See [`TaskMachine::must_prepare_active`].
    #[serde(skip)]
    pub(super) preparation: Preparation,
    /// The id of the most recent preparation job.
    #[serde(skip)]
    pub(super) last_job: u64,
    #[serde(skip)]
    pub(super) timers: RunTimers,
}

/// A desired specification that has not replaced the active one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Staged {
    pub(super) spec: TaskSpec,
    /// The test of becoming and staying ready that the specification must pass once it is active, or else be rolled
    /// back.
    pub(super) trial: Option<Trial>,
    /// Why the specification failed its trial, if it did. It is then not tried again.
    pub(super) trial_failure: Option<String>,
    /// The exit code of the run that failed the trial, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) trial_exit_code: Option<i32>,
    /// The progress of checking that this specification can start.
    #[serde(skip)]
    pub(super) preparation: Preparation,
}

impl Staged {
    pub(super) fn new(spec: TaskSpec, trial: Option<Trial>) -> Self {
        Self { spec, trial, trial_failure: None, trial_exit_code: None, preparation: Preparation::default() }
    }
}

/// Why a task is started anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RestartReason {
    /// The active specification has changed, or an operator has requested a restart.
    Deployment,
    /// Only the values of secrets have changed.
    Secrets,
}

impl DeploymentState {
    /// Returns the trial, if it allows the return to an earlier specification of the task's own.
    pub(super) fn own_trial(&self) -> Option<Trial> {
        self.trial.filter(|trial| !trial.only_adoption)
    }

    /// Splits a task's first deployment into its active specification and its state.
    pub(super) fn first(deployment: Deployment) -> (TaskSpec, Self) {
        let Deployment { mut spec, attempt, secrets, wave_wait, holds_adoption, window, trial, min_ready_ms, .. } =
            deployment;
        update_secrets(&mut spec, &secrets);
        let state = Self {
            attempt,
            wave_wait,
            holds_adoption,
            window,
            trial,
            min_ready_ms,
            next_min_ready_ms: min_ready_ms,
            requested_revision: spec.revision,
            started_revision: spec.revision,
            is_new: true,
            ..Self::default()
        };
        (spec, state)
    }
}

impl TaskMachine {
    /// Applies a deployment, unless it is stale. Call [`TaskMachine::observe`] before the next tick.
    pub(crate) fn deploy(&mut self, mut deployment: Deployment, now: u64) {
        update_secrets(&mut deployment.spec, &deployment.secrets);
        let desired = &deployment.spec;
        if (desired.digest, &desired.args) == (self.spec.digest, &self.spec.args) {
            self.adopt(desired);
        }
        if (desired.revision, desired.update) < (self.spec.revision, self.spec.update) {
            return;
        }
        let is_listed = |name| deployment.secrets.contains_key(name) || desired.secrets.contains_key(name);
        let declared = self.startable_specs().flat_map(|spec| spec.secrets.keys());
        let unlisted_secrets = declared.filter(|name| !is_listed(*name)).cloned().collect();
        if self.must_reset(&deployment) {
            self.reset(deployment, now);
        } else {
            self.redeploy(deployment, now);
        }
        self.deployment.unlisted_secrets = unlisted_secrets;
    }

    /// Applies a deployment to a task whose active specification stays until the desired one is prepared.
    fn redeploy(&mut self, deployment: Deployment, now: u64) {
        let desired = &deployment.spec;
        self.has_legacy_owner = false;
        self.history.awaits_resend = false;
        self.history.data_conflict = None;
        self.update_assignment(desired);
        let restart_revision = deployment.restart_revision.min(desired.revision);
        let (previous_secrets, keeps_containers) = (self.spec.secrets.clone(), deployment.keeps_containers);
        self.update_all_secrets(&deployment.secrets);
        self.stage(deployment, now);
        if self.spec.secrets != previous_secrets {
            self.retry_with_new_secrets(now);
        }
        if restart_revision > self.deployment.started_revision {
            self.must_replace_containers |= self.has_containers() && !keeps_containers;
            self.restart(RestartReason::Deployment, now);
        }
    }

    /// Whether the active specification must not, or cannot, stay until the desired one is prepared.
    fn must_reset(&self, Deployment { spec: desired, wave_wait, .. }: &Deployment) -> bool {
        let is_reassigned = self.stop_requested && desired.revision > self.spec.revision;
        let is_download_obsolete = *wave_wait == WaveWait::Never
            && desired.digest != self.spec.digest
            && self.is_new()
            && !self.observed.has_archive(&self.spec);
        // The cluster decides from the desired specification whether a process needs a lease.
        let is_lease_changed = desired.exclusive != self.spec.exclusive;
        self.is_orphan() || is_reassigned || self.is_other_app(desired) || is_download_obsolete || is_lease_changed
    }

    /// The process of another app must not receive this app's secrets.
    fn is_other_app(&self, desired: &TaskSpec) -> bool {
        desired.app != self.spec.app || desired.data.app_removed > self.spec.data.app_removed
    }

    /// Treats the task as new on this worker. Its process is stopped, but that of an orphan only once the desired
    /// specification is prepared.
    pub(super) fn reset(&mut self, deployment: Deployment, now: u64) {
        let must_stop = !self.is_orphan() || self.stop_requested;
        // A new task has inherited this from its data.
        let keeps_last_good = self.is_new() && !self.is_other_app(&deployment.spec) && !deployment.spec.exclusive;
        let mut last_good = self.deployment.last_good.take_if(|_| keeps_last_good);
        if let Some(spec) = &mut last_good {
            update_secrets(spec, &deployment.secrets);
        }
        self.reset_calendar_for(&deployment.spec);
        let old = std::mem::replace(self, Self::new(deployment));
        if old.run.is_some() {
            self.deployment.started_revision = old.deployment.started_revision;
        }
        self.run = old.run;
        self.calendar = old.calendar;
        self.total_losses = old.total_losses;
        self.deployment.attempt_received_at = now;
        self.deployment.last_job = old.deployment.last_job;
        self.deployment.last_good = last_good;
        if must_stop {
            self.restart(RestartReason::Deployment, now);
        }
    }

    /// Applies the fields that take effect immediately to the active specification and to its process.
    fn update_assignment(&mut self, desired: &TaskSpec) {
        if desired.revision > self.spec.revision {
            self.lease = None;
        }
        copy_assignment(desired, &mut self.spec);
        let is_current = self.run.as_ref().is_some_and(|run| !self.is_replaced(run));
        if is_current && let Some(run) = &mut self.run {
            let process_revision = run.spec.revision;
            copy_assignment(desired, &mut run.spec);
            run.spec.revision = process_revision;
        }
    }

    /// Replaces the versions of the given secrets in the active, staged and last good specifications.
    pub(crate) fn update_all_secrets(&mut self, versions: &BTreeMap<String, u64>) {
        let state = &mut self.deployment;
        if update_secrets(&mut self.spec, versions) {
            state.preparation = Preparation::default();
        }
        if let Some(staged) = &mut state.staged
            && update_secrets(&mut staged.spec, versions)
        {
            staged.preparation.invalidate();
        }
        if let Some(last_good) = &mut state.last_good {
            update_secrets(last_good, versions);
        }
    }

    /// Records the desired specification and its conditions. A repeated request retains the progress made so far.
    fn stage(
        &mut self,
        Deployment { spec, attempt, wave_wait, holds_adoption, window, trial, min_ready_ms, .. }: Deployment,
        now: u64,
    ) {
        let state = &mut self.deployment;
        let is_retry = attempt > state.attempt;
        state.attempt = attempt;
        state.wave_wait = wave_wait;
        state.holds_adoption = holds_adoption;
        state.windows_missed_ms.take_if(|_| state.window != window);
        state.window = window;
        state.next_min_ready_ms = min_ready_ms;
        if is_retry {
            state.attempt_received_at = now;
            state.preparation = Preparation::default();
            self.observed.download_failure = None;
        }
        let is_same_workload = spec.is_same_workload(&self.spec);
        let has_same_archive = spec.digest == self.spec.digest;
        match &mut state.staged {
            Some(staged) if !is_retry && staged.spec.is_same_workload(&spec) => {
                if (staged.spec.digest, &staged.spec.secrets) != (spec.digest, &spec.secrets) {
                    staged.preparation.invalidate();
                }
                staged.spec = spec;
                staged.trial = trial;
            }
            _ => state.staged = Some(Staged::new(spec, trial)),
        }
        if is_same_workload {
            state.trial = trial;
            state.min_ready_ms = min_ready_ms;
            if has_same_archive {
                self.activate_equivalent();
            }
        }
    }

    /// Starts a failed or backing-off task again, because the new values may have fixed it.
    fn retry_with_new_secrets(&mut self, now: u64) {
        if self.run.is_some() || missing_secret(&self.spec).is_some() {
            return;
        }
        // The values also change with the worker's labels, so only the cluster can tell whether a job may run again.
        let has_failed = match self.history.result {
            Some(result) => result != TaskState::Stopped && self.verdict().is_failing() && !self.kind().runs_once(),
            None => self.history.failures > 0,
        };
        if has_failed {
            self.restart(RestartReason::Secrets, now);
        }
    }

    /// Applies `longshore local restart`. Whether a task runs at all remains the cluster's decision.
    pub(crate) fn restart_on_site(&mut self, now: u64) -> Result<(), Failure> {
        let refusal = if self.is_hand_run() || self.is_adopting() {
            "has not finished its adoption"
        } else if self.is_finished() {
            "has ended"
        } else if self.spec.paused {
            "is paused"
        } else if !self.kind().may_repeat() {
            "is a job"
        } else if self.is_orphan() || self.missing_input().is_some() {
            "lacks something that it needs to start"
        } else {
            self.must_replace_containers |= self.has_containers();
            self.restart(RestartReason::Deployment, now);
            return Ok(());
        };
        Err(Failure::new(Code::Conflict, format!("the task {refusal}, so only the cluster can restart it")))
    }

    /// Starts the active specification anew, with an empty history, as soon as the current process has exited.
    pub(super) fn restart(&mut self, reason: RestartReason, now: u64) {
        let Some(run) = &mut self.run else { return self.reset_history() };
        run.replace(StopReason::Revision, now);
        if self.deployment.restart != Some(RestartReason::Deployment) {
            self.deployment.restart = Some(reason);
        }
    }

    /// Begins a new run history at the current revision. No process may be running.
    pub(super) fn reset_history(&mut self) {
        self.history = RunHistory::default();
        self.deployment.started_revision = self.spec.revision;
        self.deployment.min_ready_ms = self.deployment.next_min_ready_ms;
    }

    /// Makes only future ticks count if `next` has another schedule than the active specification.
    pub(super) fn reset_calendar_for(&mut self, next: &TaskSpec) {
        if next.settings.schedule != self.spec.settings.schedule {
            let phase = self.phase();
            self.calendar.get_or_insert_with(Calendar::default).reset(phase);
        }
    }

    /// Returns the active specification, and the staged and last good ones if there are any.
    pub(crate) fn startable_specs(&self) -> impl Iterator<Item = &TaskSpec> {
        let last_good = self.deployment.last_good.as_ref();
        let specs = [Some(&self.spec), self.staged().map(|staged| &staged.spec), last_good];
        specs.into_iter().flatten().filter(|spec| !adoption::is_hand_run(spec))
    }

    /// Returns the specifications whose secret values must stay on disk. All other values are erased.
    pub(crate) fn specs_with_secrets(&self) -> Vec<&TaskSpec> {
        let DeploymentState { trial, last_good, .. } = &self.deployment;
        let may_roll_back =
            trial.is_some() && last_good.as_ref().is_some_and(|good| !good.is_same_workload(&self.spec));
        let may_switch = (self.staged().is_some() || may_roll_back) && !self.stop_requested;
        if self.is_finished() && self.run.is_none() && !may_switch {
            Vec::new()
        } else {
            self.startable_specs().collect()
        }
    }

    /// See [`DeploymentStatus::unlisted_secrets`](longshore_wire::deployment::DeploymentStatus::unlisted_secrets).
    pub(super) fn unlisted_secrets(&self) -> BTreeMap<String, u64> {
        let stored = |name: &String| {
            let mut versions = self.specs_with_secrets().into_iter().filter_map(|spec| spec.secrets.get(name));
            Some((name.clone(), *versions.find(|version| **version != NO_SECRET_VALUE)?))
        };
        self.deployment.unlisted_secrets.iter().filter_map(stored).collect()
    }

    /// Returns the specification of the current run with the newest secret versions, because the values that the
    /// process was started with may have been erased.
    pub(crate) fn run_spec_with_newest_secrets(&self) -> Option<TaskSpec> {
        let mut spec = self.run.as_ref()?.spec.clone();
        update_secrets(&mut spec, &self.spec.secrets);
        Some(spec)
    }

    /// Returns the desired specification that is waiting to replace the active one, if any.
    pub(super) const fn staged(&self) -> Option<&Staged> {
        self.deployment.staged.as_ref()
    }

    /// Whether the current run, which is not stopping for a restart yet, lacks the active specification's secret
    /// values, or is that of an orphan.
    pub(crate) fn is_run_outdated(&self) -> bool {
        let is_outdated = |run: &Run| run.is_orphan() || run.spec.secrets != self.spec.secrets;
        self.deployment.restart.is_none() && self.run.as_ref().is_some_and(is_outdated)
    }

    /// Makes the task report revision 0, so that the owner resends it with its secrets.
    pub(crate) const fn await_resend(&mut self) {
        self.history.awaits_resend = true;
    }
}

/// Copies the fields that describe a task's assignment rather than its workload.
pub(super) fn copy_assignment(from: &TaskSpec, to: &mut TaskSpec) {
    to.revision = from.revision;
    to.update = from.update;
    to.paused = from.paused;
    to.partitions.clone_from(&from.partitions);
    to.run_request = from.run_request;
    to.data = DataSpec { policy: to.data.policy, chosen_revision: to.data.chosen_revision, ..from.data.clone() };
}

/// Returns a secret without a value, which keeps a specification from starting.
pub(super) fn missing_secret(spec: &TaskSpec) -> Option<&str> {
    spec.secrets.iter().find(|(_, version)| **version == NO_SECRET_VALUE).map(|(declared, _)| declared.as_str())
}

/// Replaces the versions of those secrets that the specification declares. Returns whether any has changed.
fn update_secrets(spec: &mut TaskSpec, versions: &BTreeMap<String, u64>) -> bool {
    let mut has_changed = false;
    for (name, version) in &mut spec.secrets {
        if let Some(new) = versions.get(name) {
            has_changed |= version != new;
            *version = *new;
        }
    }
    has_changed
}
