//! Changes a task without forcing a restart. The cluster names the desired specification and the conditions for
//! switching to it; the worker decides when that is safe (`longshore_wire::deployment`).

mod builder;

use crate::flows::hand_run::HAND_RUN_SPEC;
use crate::flows::options::UpgradeOptions;
use crate::flows::record::Instance;
use crate::flows::stability::recovery_after;
use crate::flows::tasks::Task;
use longshore_wire::StatusMessage;
use longshore_wire::app::Flow;
use longshore_wire::data::is_default;
use longshore_wire::deployment::{Change, DeploymentStatus, Phase, Trial, WaveWait};
use longshore_wire::task::TaskStatus;
use longshore_wire::verdict::STABLE_RUN_MS;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// A catch-up is a task's switch to a specification whose rollout it missed. A crash counts as a failed catch-up if it
/// is reported within this time of the switch, plus any `min_ready` that is set, and before a stable run.
const CATCH_UP_WATCH_MS: u64 = 10 * 60_000;

/// The record of a task's latest deployment, which tells its worker the desired specification and when it may switch to
/// it. A task has no record until its revision first increases without a restart.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct DeploymentRecord {
    /// The task revision at which the specification was last requested. New secret values do not change it.
    pub(crate) attempt: u64,
    /// See [`Deployment::restart_revision`].
    pub(crate) restart_revision: u64,
    /// The number of the specification that the task runs until it has switched.
    pub(crate) previous_spec: u32,
    /// The app version of `previous_spec`.
    pub(crate) previous_version: u32,
    /// The app versions that the worker may still start: those of its active, staged and last good specifications.
    pub(crate) versions: BTreeSet<u32>,
    /// Whether the worker must wait for the task's rollout wave before it switches to the prepared specification.
    #[serde(rename = "hold", default, skip_serializing_if = "is_default")]
    pub(crate) wave_wait: WaveWait,
    /// Whether the switch to the new specification waits for the instance's maintenance window.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) uses_window: bool,
    /// The readiness test that the new specification must pass, or else the worker rolls back locally; `None` if the
    /// worker does not roll back on its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) trial: Option<Trial>,
    /// For `replay`: whether the task was already failing before the rollout.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) was_failing: bool,
    /// For `replay`: whether the task's previous change of specification had failed.
    #[serde(rename = "was_behind", default, skip_serializing_if = "is_default")]
    pub(crate) previous_change_failed: bool,
    /// For `replay`: whether the worker had rolled back locally when this deployment was sent.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) follows_local_rollback: bool,
    /// An app version that is no longer desired, but that the worker has prepared and may switch to on its own until it
    /// receives this deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) withdrawn_version: Option<u32>,
    /// For `replay`: whether the rollout has counted a failure of this task while it was staged.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) failure_counted: bool,
    /// Set if the task switches after its rollout is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) catch_up: Option<CatchUp>,
    /// The last time that the task was sent new secret values.
    #[serde(rename = "secret_delivery", default, skip_serializing_if = "Option::is_none")]
    pub(crate) secret_update: Option<SecretUpdate>,
    /// See [`Task::is_kept`].
    #[serde(rename = "kept", default, skip_serializing_if = "is_default")]
    pub(crate) is_kept: bool,
}

/// The outcome of a task's switch to a new specification after it has missed the rollout.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct CatchUp {
    /// When the worker first reported the new specification, in Unix milliseconds.
    switched_ms: Option<u64>,
    /// How the new specification first failed, if it did so within [`CATCH_UP_WATCH_MS`].
    pub(super) failure: Option<StatusMessage>,
    /// Since when the new specification has worked. After a stable run, this no longer changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    working_ms: Option<u64>,
}

/// The revision that rolls out new secret values to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SecretUpdate {
    /// The task revision that carries the values. It identifies the wave, if there is one.
    pub(crate) revision: u64,
    /// For `replay`: whether the task was already failing with the previous values.
    pub(crate) was_failing: bool,
}

/// When a worker may switch to a task's specification, and whether it may go back. See [`DeploymentRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct SwitchPolicy {
    #[serde(rename = "hold")]
    pub(crate) wave_wait: WaveWait,
    pub(crate) uses_window: bool,
    pub(crate) trial: Option<Trial>,
}

impl DeploymentRecord {
    pub(crate) const fn set_switch_policy(&mut self, SwitchPolicy { wave_wait, uses_window, trial }: SwitchPolicy) {
        self.wave_wait = wave_wait;
        self.uses_window = uses_window;
        self.trial = trial;
    }
}

impl Task {
    pub(crate) fn switch_policy(&self) -> SwitchPolicy {
        let Some(&DeploymentRecord { wave_wait, uses_window, trial, .. }) = self.deployment.as_deref() else {
            return SwitchPolicy::default();
        };
        SwitchPolicy { wave_wait, uses_window, trial }
    }

    /// The revision at which the task's specification was last requested. New secret values do not change it.
    pub(crate) fn attempt(&self) -> u64 {
        self.deployment.as_ref().map_or(self.revision, |record| record.attempt)
    }

    /// The last status, if the worker had received the task's specification by then.
    pub(crate) fn status_since_attempt(&self) -> Option<&TaskStatus> {
        self.status.as_ref().filter(|status| status.revision >= self.attempt())
    }

    /// What the worker last reported about its deployment; `None` for a worker below feature level 9.
    pub fn deployment_status(&self) -> Option<&DeploymentStatus> {
        self.status.as_ref()?.deployment.as_deref()
    }

    /// The progress of the change to the task's desired specification, while the worker reports it as unfinished.
    pub fn change(&self) -> Option<&Change> {
        static DUE: LazyLock<Change> = LazyLock::new(|| Change { phase: Phase::Due, ..Change::default() });
        let change = self.status_since_attempt()?.deployment.as_ref()?.change.as_ref()?;
        // A worker refuses to prepare the snapshot's version on newer data. Nobody has asked for that, so nothing has failed.
        let is_unasked = || self.is_kept() && self.waits_for_wave() && self.version < self.running_version();
        Some(if change.phase == Phase::PrepareFailed && is_unasked() { &DUE } else { change })
    }

    /// The phase of [`Task::change`].
    pub fn phase(&self) -> Option<Phase> {
        self.change().map(|change| change.phase)
    }

    /// Whether the worker has switched to the task's desired specification.
    pub fn runs_desired_spec(&self) -> bool {
        self.status_since_attempt().is_some() && self.change().is_none()
    }

    /// Whether the task has a new specification that waits for a rollout wave.
    pub fn is_staged(&self) -> bool {
        self.waits_for_wave() && !self.runs_desired_spec()
    }

    /// Whether the task's latest specification was sent ahead of its rollout wave, with the instruction to wait. An
    /// offline worker may have switched on its own since.
    pub(crate) fn waits_for_wave(&self) -> bool {
        self.deployment.as_ref().is_some_and(|record| record.wave_wait != WaveWait::Never)
    }

    /// Whether the task's last report was made under its current switch policy and window.
    pub(crate) fn has_current_switch_policy(&self) -> bool {
        self.status_since_attempt().is_some_and(|status| status.update >= self.update)
    }

    /// Whether the task has a new specification for which its process has not been stopped yet.
    pub(crate) fn is_before_switch(&self) -> bool {
        let is_changing = self.deployment.as_ref().is_some_and(|record| record.previous_spec != self.spec());
        is_changing && !self.runs_desired_spec() && self.phase() != Some(Phase::Switching)
    }

    /// A version that is no longer desired, but that the worker has staged and will switch to if it stays offline.
    pub fn withdrawn_version(&self) -> Option<u32> {
        let version = self.deployment.as_ref()?.withdrawn_version?;
        self.status_since_attempt().is_none().then_some(version)
    }

    /// The app version that the task runs, as far as its worker has reported.
    pub fn running_version(&self) -> u32 {
        match (self.deployment_status(), &self.deployment) {
            (Some(reported), _) => reported.version,
            (None, Some(record)) if self.status.is_some() && !self.runs_desired_spec() => record.previous_version,
            (None, _) => self.version,
        }
    }

    /// The number of the specification that the task runs, as far as its worker has reported.
    pub(crate) fn running_spec(&self) -> u32 {
        match &self.deployment {
            _ if self.is_hand_run() => HAND_RUN_SPEC,
            // A forced restart also reports a switch, from the desired version to itself.
            Some(record) if self.running_version() == self.version && record.previous_version != self.version => {
                self.spec()
            }
            Some(record) if !self.runs_desired_spec() => record.previous_spec,
            _ => self.spec(),
        }
    }

    /// The app versions that the task's worker may start.
    pub(crate) fn versions(&self) -> impl Iterator<Item = u32> {
        let earlier = self.deployment.iter().flat_map(|record| &record.versions).copied();
        earlier.filter(|version| *version != self.version).chain([self.version])
    }

    /// Whether the worker has kept the task's process although the revision has reached `revision`.
    pub(crate) fn was_not_restarted_since(&self, revision: u64) -> bool {
        self.deployment_status().is_some_and(|reported| reported.started_revision < revision)
    }

    /// Moves the task to a new revision, so that the control node sends it to the worker again without forcing a
    /// restart. Returns the task's deployment record, which is created if necessary.
    pub(crate) fn reissue(&mut self, revision: u64) -> &mut DeploymentRecord {
        let initial = DeploymentRecord {
            attempt: self.revision,
            restart_revision: self.revision,
            previous_spec: self.spec(),
            previous_version: self.version,
            versions: BTreeSet::from([self.version]),
            ..DeploymentRecord::default()
        };
        self.revision = revision;
        self.start_error = None;
        self.deployment.get_or_insert_with(|| Box::new(initial))
    }

    /// Starts an attempt at the specification `to`. Returns the task's record.
    pub(crate) fn deploy(
        &mut self,
        instance: &Instance,
        to: u32,
        switch_policy: SwitchPolicy,
        revision: u64,
    ) -> &mut DeploymentRecord {
        let previous_spec = self.running_spec();
        let previous_version = instance.specs.get(&previous_spec).map_or(self.version, |spec| spec.version);
        let is_unattended = |record: &DeploymentRecord| record.trial.is_some() || record.wave_wait == WaveWait::Never;
        let may_switch_alone = matches!(self.phase(), Some(Phase::Staged | Phase::Due))
            && self.deployment.as_deref().is_some_and(is_unattended);
        let withdrawn_version = if may_switch_alone { Some(self.version) } else { self.withdrawn_version() };
        self.reissue(revision);
        self.set_spec(instance, to);
        let version = self.version;
        let record = self.reissue(revision);
        record.attempt = revision;
        record.previous_spec = previous_spec;
        record.previous_version = previous_version;
        record.versions.insert(version);
        record.set_switch_policy(switch_policy);
        record.withdrawn_version = withdrawn_version.filter(|withdrawn| *withdrawn != version);
        record.catch_up = None;
        record
    }

    /// Changes the record of the task's current deployment, if it has one, and sets the task's change counter to
    /// `update` so that the deployment is sent to the worker again.
    pub(crate) fn amend_deployment(&mut self, update: u64, amend: impl FnOnce(&mut DeploymentRecord)) {
        if let Some(record) = &mut self.deployment {
            amend(record);
            self.update = update;
        }
    }

    /// Updates the deployment record from the status that was just stored, which may show a failure, and may show that
    /// the task works.
    pub(crate) fn track_deployment(
        &mut self,
        failure: Option<StatusMessage>,
        works: bool,
        min_ready_ms: Option<u64>,
        now_ms: u64,
    ) {
        let Some(status) = self.status_since_attempt() else { return };
        let reported = status.deployment.as_deref();
        let in_use = [Some(self.version), reported.map(|it| it.version), reported.and_then(|it| it.last_good_version)];
        let has_switched = self.runs_desired_spec() && !self.was_not_restarted_since(self.attempt());
        let is_switching = self.phase() == Some(Phase::Switching);
        let Some(record) = &mut self.deployment else { return };
        // During a switch, the report names the version that is stopping, and not the active one.
        if !is_switching {
            record.versions.retain(|version| in_use.contains(&Some(*version)));
        }
        if has_switched && let Some(catch_up) = &mut record.catch_up {
            let switched_ms = *catch_up.switched_ms.get_or_insert(now_ms);
            let watch_ms = CATCH_UP_WATCH_MS.saturating_add(min_ready_ms.unwrap_or(0));
            catch_up.working_ms = recovery_after(catch_up.working_ms, works, now_ms);
            if catch_up.working_ms.is_some_and(|since_ms| now_ms.saturating_sub(since_ms) >= STABLE_RUN_MS) {
                catch_up.failure = None;
            } else if catch_up.failure.is_none() && now_ms.saturating_sub(switched_ms) <= watch_ms {
                catch_up.failure = failure;
            }
        }
    }
}

/// How long a task of this flow may take to become ready, counted from when it is prepared.
pub(crate) fn ready_deadline_ms(flow: &Flow, options: &UpgradeOptions) -> u64 {
    options.deadline_ms.saturating_add(flow.settings.start_allowance_ms())
}

/// The most specific explanation in the status of a failing task.
pub(super) fn failure_message(status: &TaskStatus) -> StatusMessage {
    let health_reason = status.health.as_ref().and_then(|health| health.reason.clone());
    health_reason.or_else(|| status.message.clone()).unwrap_or_else(|| "its process exited".to_owned().into())
}
