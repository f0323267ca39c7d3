//! What rollouts learn about a flow and its versions: whether it is a service, and which versions went wrong.

use super::{Rollout, RolloutState};
use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::task::{RestartPolicy, TaskState};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Why a version is suspect. A complete rollout to that version clears it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VersionWarning {
    /// A rollout to it has failed.
    UpgradeFailed,
    /// An instance went from it to an older version.
    RolledBack,
}

impl Flows {
    /// Whether a task of this rollout has failed if it exits at once with code 0. `restart.policy = "never"` declares a job.
    pub(crate) fn must_keep_running(&self, instance: &Instance, rollout: &Rollout) -> bool {
        let returns = rollout.goes_back || rollout.spec() == instance.spec();
        let is_job =
            self.flow_of(instance, rollout.to).is_some_and(|(_, flow)| flow.settings.restart == RestartPolicy::Never);
        // Below that level nothing is recorded, so only the tasks that are not upgraded yet can tell.
        !returns && !is_job && (rollout.service || (self.level() < DURABLE_WORKERS && self.runs_as_service(instance)))
    }

    /// The value of [`Rollout::service`] for a new rollout. An unfinished one may have replaced all running tasks already.
    pub(super) fn replaces_service(&self, instance: &Instance) -> bool {
        self.level() >= DURABLE_WORKERS
            && (instance.unfinished().is_some_and(|last| last.service) || self.runs_as_service(instance))
    }

    /// Whether tasks of the instance's specification are running, and none has completed.
    fn runs_as_service(&self, instance: &Instance) -> bool {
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

    /// Marks the newer versions that an instance leaves for version `to`.
    pub(super) fn note_rollback(&mut self, instance: &Instance, to: u32) {
        let left = instance.unfinished().map(|last| last.to).into_iter().chain([instance.version]);
        for version in left.filter(|version| *version > to) {
            self.set_warning(&instance.app, version, Some(VersionWarning::RolledBack));
        }
    }

    /// Marks or clears the version of a rollout that has ended.
    pub(super) fn note_result(&mut self, instance: &Instance, rollout: &Rollout) {
        let app = &instance.app;
        match rollout.state {
            // The version has not changed, so it is not the cause.
            RolloutState::Failed if rollout.spec.is_some() && rollout.to == instance.version => (),
            RolloutState::Failed => self.set_warning(app, rollout.to, Some(VersionWarning::UpgradeFailed)),
            RolloutState::Complete if rollout.good > 0 => self.set_warning(app, rollout.to, None),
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

    /// Why an instance's version is suspect.
    pub fn version_warning(&self, instance: &Instance) -> Option<VersionWarning> {
        self.flow_of(instance, instance.version)?.0.warning
    }
}
