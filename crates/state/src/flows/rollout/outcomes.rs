//! Conclusions that rollouts draw: whether a flow is long-running, and which app versions are faulty.

use super::{Rollout, RolloutState};
use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::task::{RestartPolicy, TaskState};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Why an app version is suspect. A completed rollout to that version clears the warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VersionWarning {
    /// A rollout to this version failed.
    UpgradeFailed,
    /// An instance was moved from this version to an older one.
    RolledBack,
}

impl Flows {
    /// Whether an immediate exit with code 0 counts as a failure in this rollout. `restart.policy = "never"` declares a
    /// job, for which it does not.
    pub(crate) fn must_keep_running(&self, instance: &Instance, rollout: &Rollout) -> bool {
        let is_rollback = rollout.is_rollback || rollout.spec() == instance.spec();
        let is_job =
            self.flow_of(instance, rollout.to).is_some_and(|(_, flow)| flow.settings.restart == RestartPolicy::Never);
        // Below that feature level the rollout does not record this, so it is inferred from the tasks not yet upgraded.
        !is_rollback
            && !is_job
            && (rollout.long_running || (self.level() < DURABLE_WORKERS && self.is_long_running(instance)))
    }

    /// The value of [`Rollout::long_running`] for a new rollout. It is inherited from an unfinished rollout, which may
    /// already have replaced all running tasks.
    pub(super) fn replaces_long_running_tasks(&self, instance: &Instance) -> bool {
        self.level() >= DURABLE_WORKERS
            && (instance.unfinished_rollout().is_some_and(|last| last.long_running) || self.is_long_running(instance))
    }

    /// Whether some task with the instance's current specification is running, and none has completed.
    fn is_long_running(&self, instance: &Instance) -> bool {
        let states = || {
            self.tasks_of_instance(&instance.name)
                .filter(|task| task.assigned && task.spec() == instance.spec())
                .map(Task::state)
        };
        instance.completed == 0
            && instance.completed_partitions.is_empty()
            && states().all(|state| state != TaskState::Complete)
            && states().any(|state| matches!(state, TaskState::Running | TaskState::Paused))
    }

    /// Marks the versions above `to` that the instance is leaving as rolled back.
    pub(super) fn mark_rolled_back(&mut self, instance: &Instance, to: u32) {
        let abandoned = instance.unfinished_rollout().map(|last| last.to).into_iter().chain([instance.version]);
        for version in abandoned.filter(|version| *version > to) {
            self.set_warning(&instance.app, version, Some(VersionWarning::RolledBack));
        }
    }

    /// Sets or clears the warning on the target version of a finished rollout.
    pub(super) fn update_version_warning(&mut self, instance: &Instance, rollout: &Rollout) {
        let app = &instance.app;
        match rollout.state {
            // The version has not changed, so it is not the cause.
            RolloutState::Failed if rollout.spec.is_some() && rollout.to == instance.version => (),
            RolloutState::Failed => self.set_warning(app, rollout.to, Some(VersionWarning::UpgradeFailed)),
            RolloutState::Complete if rollout.succeeded > 0 => self.set_warning(app, rollout.to, None),
            RolloutState::Complete | RolloutState::Running => (),
        }
    }

    fn set_warning(&mut self, app: &str, version: u32, warning: Option<VersionWarning>) {
        if self.level() >= DURABLE_WORKERS
            && let Some(version) = self.apps.get_mut(app).and_then(|app| Arc::make_mut(app).versions.get_mut(&version))
        {
            version.warning = warning;
        }
    }

    /// The warning on an instance's current version, if any.
    pub fn version_warning(&self, instance: &Instance) -> Option<VersionWarning> {
        self.flow_of(instance, instance.version)?.0.warning
    }
}
