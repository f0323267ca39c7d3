//! What a stopped instance remembers, and how its next start resumes from that.
//!
//! If the instance has tried the wanted version and arguments, each worker starts with what it ran, and a rollout brings
//! the rest. Any other start takes effect everywhere at once, except on frozen workers. No task is running that a change
//! of placement could interrupt, so that always takes effect at once.

use crate::flows::Flows;
use crate::flows::numbered_specs::{Specification, Specs};
use crate::flows::options::{Canary, StartFlags, UpgradeOptions, WhenLost};
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::rollout::{Purpose, Rollout, RolloutState};
use crate::outcome::ApplyContext;
use longshore_wire::level::GATE;
use longshore_wire::secret::split_declared;
use longshore_wire::{Failure, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What a worker ran when its instance was stopped. Its next task starts with this.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoppedTask {
    pub(crate) spec: u32,
    /// See [`HeldSecrets::previous`](crate::flows::secrets::HeldSecrets::previous). Set if the newer values have failed elsewhere.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) secrets: BTreeMap<String, u64>,
}

impl Specs<'_> {
    /// The number of the specification with the wanted version and arguments, unless that is new or has been superseded.
    /// A start that returns to a superseded one may follow a restore of its data, on which no newer version must run.
    fn tried_spec(self, stopped: &Instance, wanted: &Specification) -> Option<u32> {
        self.apps.flow_of(stopped, stopped.version)?;
        let abandoned =
            stopped.specs.iter().rev().filter(|(number, spec)| **number > stopped.spec() || spec.warning.is_some());
        let target = stopped.running_rollout().map(Rollout::spec).filter(|target| *target > stopped.spec());
        let in_use = target.into_iter().chain([stopped.spec()]);
        let mut tried = in_use.chain(abandoned.map(|(number, _)| *number));
        tried.find(|number| !self.program_differs(stopped, &stopped.specification(*number), wanted))
    }

    fn inherit(self, instance: &mut Instance, stopped: &Instance, wanted: &Specification, flags: &StartFlags) {
        if !flags.replaces_options {
            instance.managed_by = instance.managed_by.take().or_else(|| stopped.managed_by.clone());
            instance.rollout_defaults = instance.rollout_defaults.clone().or(&stopped.rollout_defaults);
            if instance.window.is_none() && instance.when_lost == WhenLost::Wait {
                instance.window.clone_from(&stopped.window);
            }
        }
        instance.specs.clone_from(&stopped.specs);
        // An earlier feature level has not retained the versions of a stopped instance.
        instance.specs.retain(|_, spec| self.apps.flow_of(stopped, spec.version).is_some());
        let moves = !stopped.specification(stopped.spec()).has_same_placement(wanted);
        for (_, spec) in instance.specs.iter_mut().filter(|(number, _)| moves || **number >= stopped.spec()) {
            spec.copy_placement(wanted);
        }
        instance.spec = stopped.spec;
        instance.previous_spec = stopped.previous_spec.filter(|number| instance.specs.contains_key(number));
        instance.previous = instance.previous_spec.and(stopped.previous);
        instance.rollout = stopped.rollout.clone().map(|rollout| Rollout { limit: None, ..rollout });
        instance.previous_rollout.clone_from(&stopped.previous_rollout);
        instance.secret_rollout.clone_from(&stopped.secret_rollout);
        instance.withdrawn_secrets.clone_from(&stopped.withdrawn_secrets);
        instance.started_specs.clone_from(&stopped.started_specs);
        instance.stopped_tasks.clone_from(&stopped.stopped_tasks);
    }
}

impl Flows {
    /// The instances whose versions and secret values must be retained.
    pub(crate) fn resumable_instances(&self) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(|instance| self.is_resumable(instance))
    }

    pub(crate) fn is_resumable(&self, instance: &Instance) -> bool {
        !instance.is_stopped() || self.level() >= GATE
    }

    /// Lets an instance that is being started inherit from the stopped one that it replaces, and stores it.
    pub(super) fn store_started(
        &mut self,
        ctx: ApplyContext,
        mut instance: Instance,
        flags: &StartFlags,
    ) -> Result<(), Failure> {
        let stopped = self.instances.by_name.get(&instance.name).cloned().filter(|stopped| {
            self.is_resumable(stopped)
                && stopped.spec.is_some()
                && (&stopped.app, &stopped.flow) == (&instance.app, &instance.flow)
        });
        let Some(stopped) = stopped else {
            self.instances.insert(instance);
            return Ok(());
        };
        let wanted = instance.specification(instance.spec()).into_owned();
        self.specs().inherit(&mut instance, &stopped, &wanted, flags);
        let tried = self.specs().tried_spec(&stopped, &wanted);
        let kept_freeze = tried.and(stopped.change_freeze.clone());
        instance.change_freeze = flags.overrides.freeze.clone().or(kept_freeze).filter(|text| !text.is_empty());
        match tried {
            Some(tried) => self.resume(ctx, instance, (tried, wanted), flags)?,
            None => self.start_at_once(ctx, instance, wanted),
        }
        let revision = self.next_revision(ctx);
        self.instances.modify(&stopped.name, |instance| instance.revision = revision);
        Ok(())
    }

    fn start_at_once(&mut self, ctx: ApplyContext, mut instance: Instance, wanted: Specification) {
        let (freeze, options) = (instance.freeze(), instance.rollout_defaults.options());
        let outside_plan = self.catch_ups().frozen_workers(&instance);
        let to = instance.add_spec(Specification { auto_rollback: options.auto_rollback, outside_plan, ..wanted });
        instance.previous_spec = instance.spec.filter(|last| *last != to && instance.specs.contains_key(last));
        instance.previous = instance.previous_spec.map(|last| instance.specification(last).version);
        instance.rollout = None;
        instance.set_spec(to);
        let is_frozen = |worker: &NodeId| self.nodes().node(*worker).is_some_and(|node| freeze.matches(node));
        instance.started_specs.retain(|worker, _| is_frozen(worker));
        for (_, task) in Arc::make_mut(&mut instance.stopped_tasks).iter_mut().filter(|(worker, _)| !is_frozen(worker))
        {
            task.spec = to;
        }
        // The frozen workers later catch up in the waves of this one.
        let missed = Rollout { state: RolloutState::Complete, ..self.new_rollout(ctx, &instance, to, options) };
        instance.previous_rollout = Some(Box::new(missed));
        self.specs().prune(&mut instance);
        self.instances.insert(instance);
    }

    fn resume(
        &mut self,
        ctx: ApplyContext,
        mut instance: Instance,
        (tried, wanted): (u32, Specification),
        StartFlags { options, overrides, .. }: &StartFlags,
    ) -> Result<(), Failure> {
        let (name, current) = (instance.name.clone(), instance.spec());
        let mut target = instance.specification(tried).into_owned();
        target.copy_placement(&wanted);
        (target.args, target.chosen_revision) = (wanted.args, wanted.chosen_revision);
        let continued = instance
            .running_rollout()
            .filter(|it| {
                it.spec() == tried && overrides.canary.as_ref().is_none_or(|given| it.canary.as_ref() == Some(given))
            })
            .map(|running| (running.options, running.now));
        let stored = UpgradeOptions { auto_rollback: target.auto_rollback, ..UpgradeOptions::default() };
        let (inherited, now) = continued.unwrap_or((instance.rollout_defaults.over(stored), false));
        let (options, now) = (options.over(inherited), now || overrides.now);
        let to = if continued.is_some() || tried == current { tried } else { instance.add_spec(target.clone()) };
        if to != tried {
            let UpgradeOptions { auto_rollback, .. } = options;
            let protects_below = if auto_rollback { to } else { 0 };
            let outside_plan = self.catch_ups().frozen_workers(&instance);
            target = Specification {
                auto_rollback,
                protects_below,
                ignores_window: now,
                outside_plan,
                warning: None,
                ..target
            };
        }
        instance.specs.insert(to, target);
        instance.set_spec(current);
        if continued.is_some() && to == current {
            self.new_tasks().forget_started_specs(&mut instance, to);
        }
        if continued.is_some() || (to == current && instance.unfinished_rollout().is_none_or(|last| last.is_retry)) {
            self.instances.insert(instance);
        } else {
            let pending = instance.unfinished_rollout().and_then(Rollout::pending_canary);
            let canary = overrides.canary.as_ref().or(pending).or(instance.rollout_defaults.canary.as_ref());
            let canary = canary
                .filter(|it| **it != Canary::Off && self.specs().process_differs(&instance, current, to))
                .cloned();
            self.begin(ctx, instance, to, (Purpose::Change, canary))?;
        }
        self.instances.modify(&name, |instance| {
            if let Some(rollout) = instance.rollout.as_mut().filter(|it| it.state == RolloutState::Running) {
                // The new tasks are all judged again.
                (rollout.succeeded, rollout.failures, rollout.already_failing) = (0, 0, 0);
                (rollout.options, rollout.now, rollout.has_had_tasks, rollout.limit) = (options, now, true, None);
            }
        });
        Ok(())
    }

    /// After a further change of a secret, the next tasks start with its newest value, as any new task does.
    pub(super) fn forget_stopped_secrets(&mut self, secret: (&str, &str), version: Option<u64>) {
        let is_affected = |instance: &&Instance| {
            (instance.is_stopped() || !instance.stopped_tasks.is_empty())
                && instance.specs.values().any(|spec| self.apps.declares(instance, spec.version, secret))
        };
        for name in BTreeSet::from_iter(self.resumable_instances().filter(is_affected).map(|it| it.name.clone())) {
            self.instances.modify(&name, |instance| {
                for task in Arc::make_mut(&mut instance.stopped_tasks).values_mut() {
                    task.secrets.retain(|declared, _| split_declared(&instance.app, declared) != secret);
                }
                if instance.is_stopped() {
                    if instance.stopped_tasks.values().all(|task| task.secrets.is_empty()) {
                        instance.secret_rollout = None;
                    }
                    instance.withdrawn_secrets.retain(|withdrawn| Some(*withdrawn) != version);
                }
            });
        }
    }
}

impl Instance {
    /// The rollouts of a stopped instance neither advance nor are shown until it starts again.
    pub fn is_stopped(&self) -> bool {
        self.desired_state == DesiredInstanceState::Stopped
    }

    /// Call this when these workers have got their next tasks.
    pub(super) fn forget_stopped_tasks(&mut self, workers: &[NodeId]) {
        for worker in workers {
            Arc::make_mut(&mut self.stopped_tasks).remove(worker);
        }
    }
}

impl Specification {
    fn copy_placement(&mut self, other: &Self) {
        (self.on, self.when_lost) = (other.on, other.when_lost);
        self.per.clone_from(&other.per);
        self.selector.clone_from(&other.selector);
    }
}
