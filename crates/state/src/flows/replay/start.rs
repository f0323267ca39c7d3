//! Starts rollouts: for an upgrade, an update or a rollback.

use super::WaveResult;
use crate::flows::instances::check_settings;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::{Canary, RolloutOverrides, UpgradeOptions, UpgradeTarget, WindowChange};
use crate::flows::record::Instance;
use crate::flows::replay::{ReplayCommands, ReplayRules};
use crate::flows::rollout::{CanaryPhase, Rollout, RolloutState, Update};
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::{Code, Failure};

/// The parameters of a rollout that an operator has requested.
struct Request<'a> {
    /// The number of the target specification.
    to: u32,
    options: UpgradeOptions,
    overrides: &'a RolloutOverrides,
    is_rollback: bool,
    /// Whether to start a rollout even to the current specification, for tasks that could not switch to it.
    retries_tasks: bool,
}

impl ReplayCommands<'_> {
    /// Starts a rollout of an instance to another app version, or a rollback to its previous specification.
    pub(crate) fn upgrade(
        &mut self,
        ctx: ApplyContext,
        name: &str,
        target: UpgradeTarget,
        (options, overrides): (UpgradeOptions, &RolloutOverrides),
    ) -> Outcome {
        let mut instance = self.flows.specs().with_stored_specs(self.flows.instances.find_active(name)?);
        let is_rollback = target == UpgradeTarget::Previous;
        if is_rollback && instance.rolls_back_secrets() {
            let options = UpgradeOptions { auto_rollback: false, ..options };
            let rollout = Rollout { options, ..self.flows.new_secret_rollout(ctx, &instance) };
            return self.flows.roll_back_secrets(ctx, instance, rollout);
        }
        let to = match target {
            UpgradeTarget::Previous => instance.rollback_spec(),
            _ => self.flows.apps.resolve_version(&instance, target).map(|version| {
                let added = self.flows.replay().added_secrets(&instance, version);
                instance.find_or_add_spec(added, Specification { version, ..instance.base_spec() })
            }),
        };
        let to = to.ok_or_else(|| {
            let message = format!("the instance '{name}' has no previous version; choose one with `longshore flow upgrade {name} --to VERSION`");
            Failure::new(Code::Conflict, message)
        })?;
        self.roll_out(ctx, instance, &Request { to, options, overrides, is_rollback, retries_tasks: !is_rollback })
    }

    /// Validates a change to an instance's specification, and starts its rollout.
    pub(crate) fn update(&mut self, ctx: ApplyContext, update: &Update) -> Outcome {
        let name = &update.instance;
        let mut instance = self.flows.specs().with_stored_specs(self.flows.instances.find_active(name)?);
        if update.expected.is_some_and(|expected| expected != instance.spec_revision()) {
            let message = format!("the instance '{name}' was modified concurrently; try again");
            return Err(Failure::new(Code::Conflict, message));
        }
        let desired = self.flows.updated_spec(&instance, update)?;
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
        let overrides = &update.overrides;
        if update.changes_settings() && !update.changes_spec() && !overrides.now {
            self.flows.instances.modify(name, |stored| *stored = instance);
        } else {
            let added = self.flows.replay().added_secrets(&instance, desired.version);
            let to = instance.find_or_add_spec(added, desired);
            let request =
                Request { to, options: update.options, overrides, is_rollback: false, retries_tasks: overrides.now };
            self.roll_out(ctx, instance, &request)?;
        }
        if update.window.is_some() {
            self.flows.resend_window(ctx, name);
        }
        Ok(Reply::Done)
    }

    /// Starts a rollout, unless the instance already has that specification or is being rolled out to it.
    fn roll_out(&mut self, ctx: ApplyContext, mut instance: Instance, request: &Request) -> Outcome {
        let Request { to, options, overrides, is_rollback, retries_tasks } = *request;
        let has_tasks_to_retry =
            retries_tasks && self.flows.placed_tasks(&instance).any(|(task, _)| task.is_behind(overrides.now));
        // Another canary starts the test again, for example if the worker of the first one does not return.
        let requested = overrides.canary.as_ref().filter(|canary| **canary != Canary::Off);
        let changes_canary =
            |rollout: &Rollout| rollout.pending_canary().zip(requested).is_some_and(|(old, new)| old != new);
        if let Some(rollout) = &mut instance.rollout
            && rollout.state == RolloutState::Running
            && rollout.spec() == to
            && !changes_canary(rollout)
        {
            rollout.options = options;
            rollout.now |= overrides.now;
            let rollout = rollout.clone();
            self.flows.replay().record_protection(&mut instance, &rollout);
        } else if instance.unfinished_rollout().is_some() || to != instance.spec() || has_tasks_to_retry {
            self.flows.check_target(&instance, to)?;
            // A rollback may overcommit a worker: refusing it would leave a faulty version running.
            if !is_rollback {
                self.flows.check_room(&instance, to)?;
            }
            let canary = if is_rollback {
                None
            } else {
                self.flows.replay().choose_canary(&instance, to, overrides.canary.as_ref())?
            };
            let canary_phase = canary.as_ref().map(|_| CanaryPhase::Testing);
            let rollout = self.flows.new_rollout(ctx, &instance, to, options);
            let is_retry = to == instance.spec() && instance.unfinished_rollout().is_none_or(|last| last.is_retry);
            let rollout = Rollout { is_rollback, is_retry, canary, canary_phase, now: overrides.now, ..rollout };
            self.flows.replay().record_protection(&mut instance, &rollout);
            return self.start_rollout(ctx, instance, rollout);
        }
        self.flows.instances.modify(&instance.name.clone(), |stored| *stored = instance);
        Ok(Reply::Done)
    }

    /// Returns to the current specification after a rollout has failed.
    pub(super) fn roll_back(&mut self, ctx: ApplyContext, instance: Instance, failed: Rollout) -> Outcome {
        let options = UpgradeOptions { auto_rollback: false, ..failed.options };
        let rollout = self.flows.new_rollout(ctx, &instance, instance.spec(), options);
        let undoes = Some(Box::new(Rollout { undoes: None, ..failed }));
        self.start_rollout(ctx, instance, Rollout { is_rollback: true, undoes, ..rollout })
    }

    /// Stores a rollout in its instance, and starts the first wave.
    pub(crate) fn start_rollout(&mut self, ctx: ApplyContext, instance: Instance, rollout: Rollout) -> Outcome {
        let start =
            WaveResult { instance: instance.name.clone(), wave_revision: rollout.revision, ..WaveResult::default() };
        self.flows.store_rollout(instance, rollout);
        self.end_wave(ctx, &start)
    }
}

impl ReplayRules<'_> {
    /// Stores in a rollout's target specification whether workers that miss the rollout roll back locally on failure,
    /// and whether they ignore the maintenance window.
    fn record_protection(self, instance: &mut Instance, rollout: &Rollout) {
        let is_new = rollout.spec() != instance.spec();
        if self.flows.nodes().has_deployments()
            && !rollout.is_rollback
            && let Some(target) = instance.specs.get_mut(&rollout.spec())
        {
            // A retry must not take the local rollback away from a worker that has needed it.
            target.auto_rollback = rollout.options.auto_rollback || (!is_new && target.auto_rollback);
            target.ignores_window = rollout.now;
        }
    }
}
