//! Starts rollouts: for an upgrade, an update or a rollback.
//!
//! A change is based on the target of the running rollout, if there is one. After a failed rollout, it is based on the
//! instance's current specification instead.

use super::canary::CanaryPhase;
use super::{Rollout, RolloutState, WaveResult};
use crate::flows::Flows;
use crate::flows::instances::check_settings;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::{
    Canary, RolloutDefaults, RolloutGates, UpgradeOptions, UpgradeTarget, WhenLost, WindowChange,
};
use crate::flows::record::{App, Instance};
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::data::is_default;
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
    /// The label for each of whose values `on` applies; empty to remove it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<String>,
    /// The selector of eligible workers.
    pub selector: Option<String>,
    /// What happens to a task whose worker is lost.
    pub when_lost: Option<WhenLost>,
    /// The `name` field of the `longshore apply` file that manages the instance.
    #[serde(rename = "owner")]
    pub managed_by: Option<String>,
    pub options: UpgradeOptions,
    /// Overrides for the rollout's canary and for waiting for the maintenance window.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gates: RolloutGates,
    /// Replaces the instance's stored rollout options.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout_defaults: Option<RolloutDefaults>,
    /// Sets or removes the instance's maintenance window.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<WindowChange>,
}

impl Update {
    /// Whether the update sets the window or the stored rollout options, which are not part of a specification.
    pub(crate) const fn changes_settings(&self) -> bool {
        self.rollout_defaults.is_some() || self.window.is_some()
    }

    /// Whether the update sets any field of the specification.
    fn changes_spec(&self) -> bool {
        let changes_placement =
            self.on.is_some() || self.per.is_some() || self.selector.is_some() || self.when_lost.is_some();
        changes_placement || self.version.is_some() || !self.args.is_empty() || !self.unset_args.is_empty()
    }
}

/// The parameters of a rollout that an operator has requested.
struct Request<'a> {
    /// The number of the target specification.
    to: u32,
    options: UpgradeOptions,
    gates: &'a RolloutGates,
    is_rollback: bool,
    /// Whether to start a rollout even to the current specification, for tasks that could not switch to it.
    retries_tasks: bool,
}

impl Instance {
    /// The specification on which the next change is based.
    pub(in crate::flows) fn base_spec(&self) -> Specification {
        self.specification(self.running_rollout().map_or(self.spec(), Rollout::spec)).into_owned()
    }

    /// The number of the specification that a rollback returns to.
    pub fn rollback_spec(&self) -> Option<u32> {
        let target = |last: &Rollout| if last.is_rollback { last.spec() } else { self.spec() };
        self.unfinished_rollout().filter(|last| !last.is_retry).map(target).or(self.previous_spec())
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
            UpgradeTarget::Previous if instance.rolls_back_secrets() => Some(instance.version),
            UpgradeTarget::Previous => instance.rollback_spec().map(|number| instance.specification(number).version),
        }
    }

    /// Starts a rollout of an instance to another app version, or a rollback to its previous specification.
    pub(crate) fn upgrade(
        &mut self,
        ctx: ApplyContext,
        name: &str,
        target: UpgradeTarget,
        (options, gates): (UpgradeOptions, &RolloutGates),
    ) -> Outcome {
        let mut instance = self.with_stored_specs(self.active_instance(name)?);
        let is_rollback = target == UpgradeTarget::Previous;
        if is_rollback && instance.rolls_back_secrets() {
            let options = UpgradeOptions { auto_rollback: false, ..options };
            let rollout = Rollout { options, ..self.new_secret_rollout(ctx, &instance) };
            return self.roll_back_secrets(ctx, instance, rollout);
        }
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
        self.roll_out(ctx, instance, &Request { to, options, gates, is_rollback, retries_tasks: !is_rollback })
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
        instance.managed_by = update.managed_by.clone().or(instance.managed_by);
        if let Some(defaults) = &update.rollout_defaults {
            instance.rollout_defaults = defaults.clone();
        }
        match &update.window {
            Some(WindowChange::Set(window)) => instance.window = Some(window.clone()),
            Some(WindowChange::Remove) => instance.window = None,
            None => (),
        }
        check_settings(instance.window.as_ref(), &instance.rollout_defaults, desired.when_lost)?;
        let gates = &update.gates;
        if update.changes_settings() && !update.changes_spec() && !gates.now {
            self.modify_instance(name, |stored| *stored = instance);
        } else {
            let added = self.added_secrets(&instance, desired.version);
            let to = instance.find_or_add_spec(added, desired);
            let request = Request { to, options: update.options, gates, is_rollback: false, retries_tasks: gates.now };
            self.roll_out(ctx, instance, &request)?;
        }
        if update.window.is_some() {
            self.resend_window(ctx, name);
        }
        Ok(Reply::Done)
    }

    /// Sends an instance's changed window to the tasks that wait for it.
    fn resend_window(&mut self, ctx: ApplyContext, name: &str) {
        let update = self.next_revision(ctx);
        let waiting = self.tasks_of_instance(name).filter(|task| task.is_before_switch());
        for node in waiting.map(|task| task.node).collect::<Vec<_>>() {
            self.modify_task(name, node, |task| task.update = update);
        }
    }

    /// Starts a rollout, unless the instance already has that specification or is being rolled out to it.
    fn roll_out(&mut self, ctx: ApplyContext, mut instance: Instance, request: &Request) -> Outcome {
        let Request { to, options, gates, is_rollback, retries_tasks } = *request;
        let has_tasks_to_retry =
            retries_tasks && self.placed_tasks(&instance).any(|(task, _)| task.is_behind(gates.now));
        // Another canary starts the test again, for example if the worker of the first one does not return.
        let requested = gates.canary.as_ref().filter(|canary| **canary != Canary::Off);
        let changes_canary =
            |rollout: &Rollout| rollout.pending_canary().zip(requested).is_some_and(|(old, new)| old != new);
        if let Some(rollout) = &mut instance.rollout
            && rollout.state == RolloutState::Running
            && rollout.spec() == to
            && !changes_canary(rollout)
        {
            rollout.options = options;
            rollout.now |= gates.now;
            let rollout = rollout.clone();
            self.record_protection(&mut instance, &rollout);
        } else if instance.unfinished_rollout().is_some() || to != instance.spec() || has_tasks_to_retry {
            self.check_target(&instance, to)?;
            // A rollback may overcommit a worker: refusing it would leave a faulty version running.
            if !is_rollback {
                self.check_room(&instance, to)?;
            }
            let canary = if is_rollback { None } else { self.choose_canary(&instance, to, gates.canary.as_ref())? };
            let canary_phase = canary.as_ref().map(|_| CanaryPhase::Testing);
            let rollout = self.new_rollout(ctx, &instance, to, options);
            let is_retry = to == instance.spec() && instance.unfinished_rollout().is_none_or(|last| last.is_retry);
            let rollout = Rollout { is_rollback, is_retry, canary, canary_phase, now: gates.now, ..rollout };
            self.record_protection(&mut instance, &rollout);
            return self.start_rollout(ctx, instance, rollout);
        }
        self.modify_instance(&instance.name.clone(), |stored| *stored = instance);
        Ok(Reply::Done)
    }

    /// Stores in a rollout's target specification whether workers that miss the rollout roll back locally on failure,
    /// and whether they ignore the maintenance window.
    fn record_protection(&self, instance: &mut Instance, rollout: &Rollout) {
        let is_new = rollout.spec() != instance.spec();
        if self.has_deployments()
            && !rollout.is_rollback
            && let Some(target) = instance.specs.get_mut(&rollout.spec())
        {
            // A retry must not take the local rollback away from a worker that has needed it.
            target.auto_rollback = rollout.options.auto_rollback || (!is_new && target.auto_rollback);
            target.ignores_window = rollout.now;
        }
    }

    /// Returns to the current specification after a rollout has failed.
    pub(super) fn roll_back(&mut self, ctx: ApplyContext, instance: Instance, failed: Rollout) -> Outcome {
        let options = UpgradeOptions { auto_rollback: false, ..failed.options };
        let rollout = self.new_rollout(ctx, &instance, instance.spec(), options);
        let undoes = Some(Box::new(Rollout { undoes: None, ..failed }));
        self.start_rollout(ctx, instance, Rollout { is_rollback: true, undoes, ..rollout })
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
            canary: None,
            canary_phase: None,
            now: false,
            excused: 0,
            is_retry: false,
            failed_task: None,
        }
    }

    /// Stores a rollout in its instance, and starts the first wave.
    pub(crate) fn start_rollout(&mut self, ctx: ApplyContext, mut instance: Instance, rollout: Rollout) -> Outcome {
        self.mark_rolled_back(&instance, rollout.to);
        let per = instance.specification(rollout.spec()).per.clone();
        self.record_groups(&instance.name, per.as_deref());
        if per != instance.per && !self.awaits_adoption(&instance) {
            // No task from before a restore can belong to the new groups.
            instance.adopt_after = None;
        }
        let start =
            WaveResult { instance: instance.name.clone(), wave_revision: rollout.revision, ..WaveResult::default() };
        instance.rollout = Some(rollout);
        self.prune_specs(&mut instance);
        self.modify_instance(&start.instance, |stored| *stored = instance);
        self.end_wave(ctx, &start)
    }
}
