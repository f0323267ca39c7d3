//! A requested change of an instance, and the specification that it leads to.
//!
//! A change is based on the target of the running rollout, if there is one. After a failed rollout, it is based on the
//! instance's current specification instead.

use super::{Rollout, RolloutState, VersionWarning};
use crate::flows::Flows;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::{RolloutOptions, RolloutOverrides, UpgradeOptions, WhenLost, WindowChange};
use crate::flows::record::Instance;
use crate::outcome::ApplyContext;
use longshore_wire::data::is_default;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// A change to an instance's specification. Unset fields are left unchanged.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Update {
    pub instance: String,
    /// If set, the update is rejected unless this equals [`Instance::spec_revision`].
    pub expected: Option<u64>,
    /// The app's version.
    pub version: Option<u32>,
    /// Arguments to set.
    pub args: BTreeMap<String, Value>,
    /// Arguments to reset to their defaults.
    pub unset_args: Vec<String>,
    /// The value of `--on`, in text form.
    pub on: Option<String>,
    /// The label for each of whose values `on` applies; empty to remove it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<String>,
    /// The selector of eligible workers.
    pub selector: Option<String>,
    /// What happens to a task whose worker is lost.
    pub when_lost: Option<WhenLost>,
    /// Whether `when_lost` returns to its default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub resets_when_lost: bool,
    /// Whether the tasks restart, even if nothing else changes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restart: bool,
    /// The `name` field of the `longshore apply` file that manages the instance.
    #[serde(rename = "owner")]
    pub managed_by: Option<String>,
    pub options: UpgradeOptions,
    /// Overrides for the rollout's canary and for waiting for the maintenance window.
    #[serde(rename = "gates", default, skip_serializing_if = "is_default")]
    pub overrides: RolloutOverrides,
    /// Replaces the instance's stored rollout options.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout_defaults: Option<RolloutOptions>,
    /// Sets or removes the instance's maintenance window.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<WindowChange>,
}

impl Update {
    /// Whether the update sets the window or the stored rollout options, which are not part of a specification.
    pub(crate) const fn changes_settings(&self) -> bool {
        self.rollout_defaults.is_some() || self.window.is_some()
    }

    /// Whether the update uses or stores the option `min_ready`.
    pub(crate) fn has_min_ready(&self) -> bool {
        let stored = self.rollout_defaults.as_ref().and_then(|stored| stored.min_ready_ms);
        self.options.min_ready_ms.is_some() || stored.is_some()
    }

    /// Whether the update uses or stores the option `freeze`.
    pub(crate) fn has_freeze(&self) -> bool {
        self.overrides.freeze.is_some() || self.rollout_defaults.as_ref().is_some_and(|stored| stored.freeze.is_some())
    }

    /// Whether the update sets any field of the specification.
    pub(crate) fn changes_spec(&self) -> bool {
        let changes_placement =
            self.on.is_some() || self.per.is_some() || self.selector.is_some() || self.chooses_when_lost();
        changes_placement
            || self.restart
            || self.version.is_some()
            || !self.args.is_empty()
            || !self.unset_args.is_empty()
    }

    pub(crate) const fn chooses_when_lost(&self) -> bool {
        self.when_lost.is_some() || self.resets_when_lost
    }
}

impl Instance {
    /// The specification on which the next change is based.
    pub(crate) fn base_spec(&self) -> Specification {
        self.specification(self.running_rollout().map_or(self.spec(), Rollout::spec)).into_owned()
    }

    /// The number of the specification that a rollback returns to.
    pub fn rollback_spec(&self) -> Option<u32> {
        let target = |last: &Rollout| if last.is_rollback { last.spec() } else { self.spec() };
        self.unfinished_rollout().filter(|last| !last.is_retry).map(target).or(self.previous_spec())
    }

    /// Whether the last change of the specification has been undone automatically, so that a rollback would undo the
    /// one before it.
    pub fn is_rolled_back(&self) -> bool {
        let newest = self.specs.values().next_back();
        let was_undone = newest.is_some_and(|it| it.warning == Some(VersionWarning::UpgradeFailed) && it.auto_rollback);
        (was_undone && self.unfinished_rollout().is_none_or(|last| last.is_retry))
            || self.rollout.as_ref().is_some_and(Rollout::shows_auto_rollback)
    }

    /// Returns the number of the desired specification, storing it if necessary. The secrets pins are preserved, so a
    /// secret value that was rolled back does not return.
    pub(crate) fn find_or_add_spec(&mut self, added_secrets: BTreeMap<String, u64>, desired: Specification) -> u32 {
        if self.specs.is_empty() {
            return desired.version;
        }
        let is_desired = |number: &u32| self.specification(*number).eq_ignoring_secrets(&desired);
        let mut next = match self.unfinished_rollout().filter(|last| is_desired(&last.spec())) {
            // Retry the failed target even if only its secrets differ. Returning to the current specification instead
            // would look as if the new secrets had succeeded.
            Some(last) if last.state == RolloutState::Failed && last.spec() != self.spec() => {
                self.specification(last.spec()).into_owned()
            }
            Some(last) => return last.spec(),
            None if is_desired(&self.spec()) => return self.spec(),
            None => desired,
        };
        next.added_secrets.extend(added_secrets);
        self.add_spec(next)
    }
}

impl Flows {
    /// Sends an instance's changed window to the tasks that wait for it.
    pub(crate) fn resend_window(&mut self, ctx: ApplyContext, name: &str) {
        let update = self.next_revision(ctx);
        let waiting = self.tasks.of_instance(name).filter(|task| task.is_before_switch());
        for node in waiting.map(|task| task.node).collect::<Vec<_>>() {
            self.tasks.modify(name, node, |task| task.update = update);
        }
    }

    /// Builds a rollout to specification `to` under a new revision, without starting it.
    pub(crate) fn new_rollout(
        &mut self,
        ctx: ApplyContext,
        instance: &Instance,
        to: u32,
        options: UpgradeOptions,
    ) -> Rollout {
        let revision = self.next_revision(ctx);
        Rollout {
            revision,
            first_revision: instance.unfinished_rollout().map_or(revision, |last| last.first_revision),
            is_rollback: false,
            long_running: self.replay().replaces_long_running_tasks(instance),
            to: instance.specification(to).version,
            options,
            state: RolloutState::Running,
            has_had_tasks: false,
            wave: 0,
            wave_revision: revision,
            succeeded: 0,
            failures: 0,
            reason: None,
            spec: instance.spec.map(|_| to),
            wave_spec: None,
            limit: self.moves().moves_tasks(instance, to).then_some(0),
            undoes: None,
            canary: None,
            canary_phase: None,
            now: false,
            already_failing: 0,
            is_retry: false,
            is_interrupted: false,
            follows_auto_rollback: false,
            failed_task: None,
        }
    }

    /// Stores a new rollout in its instance.
    pub(in crate::flows) fn store_rollout(&mut self, mut instance: Instance, rollout: Rollout) {
        self.mark_rolled_back(&instance, rollout.to);
        let per = instance.specification(rollout.spec()).per.clone();
        self.record_groups(&instance.name, per.as_deref());
        if per != instance.per && !self.grouping().awaits_adoption(&instance) {
            // No task from before a restore can belong to the new groups.
            instance.adopt_after = None;
        }
        instance.rollout = Some(rollout);
        self.specs().prune(&mut instance);
        self.instances.modify(&instance.name.clone(), |stored| *stored = instance);
    }
}
