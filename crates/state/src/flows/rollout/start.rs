//! Starts rollouts: for an upgrade, an update, a rollback, or a newer secrets pin.
//!
//! A change is based on the target of the running rollout, if there is one. After a failed rollout, it is based on the
//! instance's current specification instead.

use super::{Rollout, RolloutState, WaveResult};
use crate::flows::Flows;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::{UpgradeOptions, UpgradeTarget, WhenLost};
use crate::flows::record::{App, Instance};
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::{Code, Failure};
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
    /// The selector of eligible workers.
    pub selector: Option<String>,
    /// What happens to a task whose worker is lost.
    pub when_lost: Option<WhenLost>,
    /// The `name` field of the `longshore apply` file that manages the instance.
    #[serde(rename = "owner")]
    pub managed_by: Option<String>,
    pub options: UpgradeOptions,
}

impl Instance {
    /// The specification on which the next change is based.
    pub(in crate::flows) fn base_spec(&self) -> Specification {
        self.specification(self.running_rollout().map_or(self.spec(), Rollout::spec)).into_owned()
    }

    /// The number of the specification that a rollback returns to.
    fn rollback_spec(&self) -> Option<u32> {
        let target = |last: &Rollout| if last.is_rollback { last.spec() } else { self.spec() };
        self.unfinished_rollout().map(target).or(self.previous_spec())
    }

    /// Returns the number of the desired specification, storing it if necessary. The secrets pins are preserved, so a
    /// secret value that was rolled back does not return.
    fn find_or_add_spec(&mut self, added_secrets: BTreeMap<String, u64>, desired: Specification) -> u32 {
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
    /// Resolves an upgrade target to an app version; `None` if there is no version to roll back to.
    pub fn resolve_version(&self, instance: &Instance, target: UpgradeTarget) -> Option<u32> {
        match target {
            UpgradeTarget::Version(version) => Some(version),
            UpgradeTarget::Newest => self.app(&instance.app).and_then(App::newest).map(|newest| newest.version),
            UpgradeTarget::Previous => instance.rollback_spec().map(|number| instance.specification(number).version),
        }
    }

    /// Starts a rollout of an instance to another app version, or a rollback to its previous specification.
    pub(crate) fn upgrade(
        &mut self,
        ctx: ApplyContext,
        name: &str,
        target: UpgradeTarget,
        options: UpgradeOptions,
    ) -> Outcome {
        let mut instance = self.with_stored_specs(self.active_instance(name)?);
        let to = match target {
            UpgradeTarget::Previous => instance.rollback_spec(),
            _ => self.resolve_version(&instance, target).map(|version| {
                let added = self.added_secrets(&instance, version);
                instance.find_or_add_spec(added, Specification { version, ..instance.base_spec() })
            }),
        };
        let to = to.ok_or_else(|| {
            let message = format!("the instance '{name}' has no previous version; choose one with `longshore flow upgrade {name} --to VERSION`");
            Failure::new(Code::Conflict, message)
        })?;
        self.roll_out(ctx, instance, to, options, target == UpgradeTarget::Previous)
    }

    /// Validates a change to an instance's specification, and starts its rollout.
    pub(crate) fn update(&mut self, ctx: ApplyContext, update: &Update) -> Outcome {
        let name = &update.instance;
        let mut instance = self.with_stored_specs(self.active_instance(name)?);
        if update.expected.is_some_and(|expected| expected != instance.spec_revision()) {
            let message = format!("the instance '{name}' was modified concurrently; try again");
            return Err(Failure::new(Code::Conflict, message));
        }
        let desired = self.updated_spec(&instance, update)?;
        let added = self.added_secrets(&instance, desired.version);
        let to = instance.find_or_add_spec(added, desired);
        instance.managed_by = update.managed_by.clone().or(instance.managed_by);
        self.roll_out(ctx, instance, to, update.options, false)
    }

    /// Rolls out the current values of an instance's secrets. Only tasks whose values change are restarted.
    ///
    /// - A running rollout continues with the new pin in its target. It is restarted if the new value affects a task of
    ///   the current wave, which may be about to fail because of the old value.
    /// - A failed rollout is replaced by a rollout to the current specification with the new pin.
    /// - Otherwise, if no task's values change, the pin advances without a rollout.
    pub(crate) fn roll_out_instance_secrets(
        &mut self,
        ctx: ApplyContext,
        name: &str,
        options: UpgradeOptions,
    ) -> Outcome {
        let mut instance = self.with_stored_specs(self.active_instance(name)?);
        let desired =
            Specification { secrets: self.last_revision, added_secrets: BTreeMap::new(), ..instance.base_spec() };
        let current = instance.spec();
        let is_affected = self
            .tasks_of_instance(name)
            .any(|task| task.should_run() && task.spec() == current && self.needs_restart(&instance, task, &desired));
        if instance.unfinished_rollout().is_none() && !is_affected {
            instance.specs.insert(current, desired);
        } else {
            let to_restart = instance.running_rollout().cloned().filter(|rollout| {
                self.tasks_of_instance(name)
                    .any(|task| rollout.is_in_wave(task) && self.needs_restart(&instance, task, &desired))
            });
            let to = instance.add_spec(desired);
            if let Some(Rollout { options, is_rollback, undoes, .. }) = to_restart {
                let rollout = Rollout { is_rollback, undoes, ..self.new_rollout(ctx, &instance, to, options) };
                return self.start_rollout(ctx, instance, rollout);
            }
            let Some(rollout) = instance.rollout.as_mut().filter(|rollout| rollout.state == RolloutState::Running)
            else {
                let rollout = self.new_rollout(ctx, &instance, to, options);
                return self.start_rollout(ctx, instance, rollout);
            };
            rollout.wave_spec = rollout.wave_spec.or(Some(rollout.spec()));
            rollout.spec = Some(to);
            self.prune_specs(&mut instance);
        }
        self.modify_instance(name, |stored| *stored = instance);
        Ok(Reply::Done)
    }

    /// Starts a rollout, unless the instance already has that specification or is being rolled out to it.
    fn roll_out(
        &mut self,
        ctx: ApplyContext,
        mut instance: Instance,
        to: u32,
        options: UpgradeOptions,
        is_rollback: bool,
    ) -> Outcome {
        if let Some(rollout) = &mut instance.rollout
            && rollout.state == RolloutState::Running
            && rollout.spec() == to
        {
            rollout.options = options;
        } else if instance.unfinished_rollout().is_some() || to != instance.spec() {
            self.check_target(&instance, to)?;
            let rollout = Rollout { is_rollback, ..self.new_rollout(ctx, &instance, to, options) };
            return self.start_rollout(ctx, instance, rollout);
        }
        self.modify_instance(&instance.name.clone(), |stored| *stored = instance);
        Ok(Reply::Done)
    }

    /// Returns to the current specification after a rollout has failed.
    pub(super) fn roll_back(&mut self, ctx: ApplyContext, instance: Instance, failed: Rollout) -> Outcome {
        let options = UpgradeOptions { auto_rollback: false, ..failed.options };
        let rollout = self.new_rollout(ctx, &instance, instance.spec(), options);
        let undoes = Some(Box::new(Rollout { undoes: None, ..failed }));
        self.start_rollout(ctx, instance, Rollout { is_rollback: true, undoes, ..rollout })
    }

    /// Builds a rollout to specification `to` under a new revision, without starting it.
    fn new_rollout(&mut self, ctx: ApplyContext, instance: &Instance, to: u32, options: UpgradeOptions) -> Rollout {
        let revision = self.next_revision(ctx);
        Rollout {
            revision,
            first_revision: instance.unfinished_rollout().map_or(revision, |last| last.first_revision),
            is_rollback: false,
            long_running: self.replaces_long_running_tasks(instance),
            to: instance.specification(to).version,
            options,
            state: RolloutState::Running,
            wave: 0,
            wave_revision: revision,
            succeeded: 0,
            failures: 0,
            reason: None,
            spec: instance.spec.map(|_| to),
            wave_spec: None,
            limit: self.moves_tasks(instance, to).then_some(0),
            undoes: None,
        }
    }

    /// Stores a rollout in its instance, and starts the first wave.
    fn start_rollout(&mut self, ctx: ApplyContext, mut instance: Instance, rollout: Rollout) -> Outcome {
        self.mark_rolled_back(&instance, rollout.to);
        let start =
            WaveResult { instance: instance.name.clone(), wave_revision: rollout.revision, ..WaveResult::default() };
        instance.rollout = Some(rollout);
        self.prune_specs(&mut instance);
        self.modify_instance(&start.instance, |stored| *stored = instance);
        self.end_wave(ctx, &start)
    }
}
