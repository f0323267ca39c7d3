//! Marks the app versions that have failed in a rollout, or were rolled back.

use super::{Rollout, RolloutState};
use crate::flows::Flows;
use crate::flows::record::Instance;
use longshore_wire::level::DURABLE_WORKERS;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Why an app version or a specification is suspect. A completed rollout to it clears the warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VersionWarning {
    /// A rollout to this version failed.
    UpgradeFailed,
    /// An instance was moved from this version to an older one.
    RolledBack,
}

impl Flows {
    /// Marks the versions above `to` that the instance is leaving as rolled back.
    pub(in crate::flows) fn mark_rolled_back(&mut self, instance: &Instance, to: u32) {
        let abandoned = instance.unfinished_rollout().map(|last| last.to).into_iter().chain([instance.version]);
        for version in abandoned.filter(|version| *version > to) {
            self.set_warning(&instance.app, version, Some(VersionWarning::RolledBack));
        }
    }

    /// Sets or clears the warning on the target version of a finished rollout.
    pub(in crate::flows) fn update_version_warning(&mut self, instance: &Instance, rollout: &Rollout) {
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
            && let Some(version) =
                self.apps.by_name.get_mut(app).and_then(|app| Arc::make_mut(app).versions.get_mut(&version))
        {
            version.warning = warning;
        }
    }
}
