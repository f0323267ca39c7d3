//! Secrets below feature level 9, where each specification pins them to a revision and a new value needs a new
//! specification. An old log must replay by these rules. `unpin_secrets` converts to the current ones.

use crate::flows::Flows;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::UpgradeOptions;
use crate::flows::record::Instance;
use crate::flows::replay::{ReplayCommands, ReplayRules};
use crate::flows::rollout::{Rollout, RolloutState};
use crate::flows::secrets::{SecretResolver, SecretRollout, SecretRolloutKind};
use crate::flows::tasks::Task;
use crate::outcome::{ApplyContext, Outcome, Reply};
use crate::secrets::{SecretName, SecretVersion};
use longshore_wire::NodeId;
use std::collections::{BTreeMap, BTreeSet};

impl<'a> SecretResolver<'a> {
    /// The value of a secret that a task gets under `spec`, which pins each secret to a revision. Used below feature
    /// level 9.
    pub(crate) fn pinned_secret(self, task: &Task, spec: &Specification, name: &str) -> Option<&'a SecretVersion> {
        self.secrets.resolve(&task.app, name, self.nodes.node(task.node)?, spec.secret_pin(name))
    }

    /// Whether a task gets different secret values at the pins of `to` than at those of `from`. The task's current app
    /// version is used for both.
    pub(crate) fn pinned_secrets_differ(self, task: &Task, from: &Specification, to: &Specification) -> bool {
        let Some(instance) = self.instances.get(&task.instance) else { return false };
        let version = |spec, name| self.pinned_secret(task, spec, name).map(|secret| secret.version);
        !self.nodes.has_deployments()
            && (from.secrets != to.secrets || from.added_secrets != to.added_secrets)
            && self.apps.declared_secrets(instance, task.version).any(|name| version(from, name) != version(to, name))
    }
}

impl ReplayRules<'_> {
    /// Pins, at the current revision, the secrets that `version` declares and the instance's base specification does
    /// not.
    pub(in crate::flows) fn added_secrets(self, instance: &Instance, version: u32) -> BTreeMap<String, u64> {
        if self.flows.nodes().has_deployments() {
            return BTreeMap::new();
        }
        let base = instance.base_spec().version;
        self.flows
            .apps
            .declared_secrets(instance, version)
            .filter(|name| !self.flows.apps.declares(instance, base, (&instance.app, name)))
            .map(|name| (name.clone(), self.flows.nodes().last_revision))
            .collect()
    }

    /// The revisions to which specifications pin a secret: those of existing tasks, of new tasks, and of the rollback
    /// target.
    fn pins_of(self, app: &str, name: &str) -> Vec<u64> {
        let mut pins = Vec::new();
        for instance in self.flows.instances.active().filter(|instance| instance.app == app) {
            let specs = self.flows.specs().in_use(instance).into_iter().map(|number| instance.specification(number));
            let declaring = specs.filter(|spec| self.flows.apps.declares(instance, spec.version, (app, name)));
            pins.extend(declaring.map(|spec| spec.secret_pin(name)));
        }
        pins
    }

    /// The versions of the secrets that specification `number` declares, and that are newer than the revisions to which
    /// it pins them.
    fn versions_above_pins(self, instance: &Instance, number: u32) -> BTreeSet<u64> {
        let spec = instance.specification(number);
        let is_above_pin = |stored: &&SecretVersion| {
            let SecretName { app, name, .. } = &stored.secret;
            stored.value.is_some()
                && stored.version > spec.secret_pin(name)
                && self.flows.apps.declares(instance, spec.version, (app, name))
        };
        self.flows.secrets.versions().filter(is_above_pin).map(|stored| stored.version).collect()
    }
}

impl ReplayCommands<'_> {
    /// Rolls out a secret's new version to every instance that declares the secret and is pinned to an older one.
    pub(in crate::flows) fn advance_pins(&mut self, ctx: ApplyContext, secret: &SecretName, version: u64) {
        let outdated = self.flows.instances.active().filter(|instance| {
            let base = instance.base_spec();
            self.flows.apps.declares(instance, base.version, (&secret.app, &secret.name))
                && base.secret_pin(&secret.name) < version
        });
        for name in outdated.map(|instance| instance.name.clone()).collect::<Vec<_>>() {
            // Fails only for a stopped instance.
            let _ = self.roll_out_instance_secrets(ctx, &name, UpgradeOptions::default());
        }
    }

    /// Rolls out the current values of an instance's secrets. Only tasks whose values change are restarted.
    ///
    /// - A running rollout continues with the new pin in its target. It is restarted if the new value affects a task of
    ///   the current wave, which may be about to fail because of the old value.
    /// - A failed rollout is replaced by a rollout to the current specification with the new pin.
    /// - Otherwise, if no task's values change, the pin advances without a rollout.
    fn roll_out_instance_secrets(&mut self, ctx: ApplyContext, name: &str, options: UpgradeOptions) -> Outcome {
        let mut instance = self.flows.specs().with_stored_specs(self.flows.instances.find_active(name)?);
        let desired = Specification {
            secrets: self.flows.nodes().last_revision,
            added_secrets: BTreeMap::new(),
            ..instance.base_spec()
        };
        let current = instance.spec();
        let is_affected = self.flows.tasks.of_instance(name).any(|task| {
            task.should_run() && task.spec() == current && self.flows.needs_restart(&instance, task, &desired)
        });
        if instance.unfinished_rollout().is_none() && !is_affected {
            instance.specs.insert(current, desired);
        } else {
            let to_restart = instance.running_rollout().cloned().filter(|rollout| {
                self.flows
                    .tasks
                    .of_instance(name)
                    .any(|task| rollout.is_in_wave(task) && self.flows.needs_restart(&instance, task, &desired))
            });
            let to = instance.add_spec(desired);
            if let Some(Rollout { options, is_rollback, undoes, .. }) = to_restart {
                let rollout = Rollout { is_rollback, undoes, ..self.flows.new_rollout(ctx, &instance, to, options) };
                return self.start_rollout(ctx, instance, rollout);
            }
            let Some(rollout) = instance.rollout.as_mut().filter(|rollout| rollout.state == RolloutState::Running)
            else {
                let rollout = self.flows.new_rollout(ctx, &instance, to, options);
                return self.start_rollout(ctx, instance, rollout);
            };
            rollout.wave_spec = rollout.wave_spec.or(Some(rollout.spec()));
            rollout.spec = Some(to);
            self.flows.specs().prune(&mut instance);
        }
        self.flows.instances.modify(name, |stored| *stored = instance);
        Ok(Reply::Done)
    }

    /// Restarts those tasks on `workers` whose secret values have changed since `before` without a rollout, for example
    /// because of a label change.
    pub(in crate::flows) fn refresh_pinned_secrets(&mut self, ctx: ApplyContext, before: &Flows, workers: &[NodeId]) {
        let has_changed = |task: &&Task| {
            let earlier =
                before.tasks.at(&task.instance, task.node).filter(|earlier| earlier.revision == task.revision);
            !task.is_done()
                && !task.unconfirmed
                && earlier.is_some_and(|earlier| {
                    before.resolver().task_secrets(earlier) != self.flows.resolver().task_secrets(task)
                })
        };
        let changed = workers.iter().flat_map(|worker| self.flows.tasks.desired_on(*worker)).filter(has_changed);
        for mut task in changed.cloned().collect::<Vec<_>>() {
            task.restart(self.flows.next_revision(ctx));
            self.flows.tasks.insert(task);
        }
    }

    /// Removes old secret values that no specification refers to any more.
    pub(in crate::flows) fn prune_unpinned_secrets(&mut self) {
        let mut secrets = self.flows.secrets.clone();
        let mut pin_cache = BTreeMap::new();
        secrets.prune(|app, name| {
            pin_cache
                .entry((app.to_owned(), name.to_owned()))
                .or_insert_with(|| self.flows.replay().pins_of(app, name))
                .clone()
        });
        self.flows.secrets = secrets;
    }

    /// Converts the pins of `before` when the cluster reaches feature level 9. Every task keeps its values. Values
    /// above an instance's pin were rolled back, and become withdrawn.
    pub(crate) fn unpin_secrets(&mut self, ctx: ApplyContext, before: &Flows) {
        for mut instance in before.instances.active().filter(|instance| instance.spec.is_some()).cloned() {
            let target = instance.unfinished_rollout().map_or(instance.spec(), Rollout::spec);
            instance.withdrawn_secrets = self.flows.replay().versions_above_pins(&instance, target);
            let replaced =
                if instance.unfinished_rollout().is_some() { Some(instance.spec()) } else { instance.previous_spec() };
            let replaced = replaced.unwrap_or(target);
            let rollback_withdraws = self.flows.replay().versions_above_pins(&instance, replaced);
            let changes_only_secrets = replaced != target
                && instance.specification(replaced).eq_ignoring_secrets(&instance.specification(target));
            let declared = self.flows.apps.declared_secrets(&instance, instance.specification(target).version);
            let secrets: BTreeSet<String> = declared.map(|name| format!("{}/{name}", instance.app)).collect();
            let kind = SecretRolloutKind::Put;
            let converted = instance.rollout.take_if(|_| changes_only_secrets);
            self.flows.instances.modify(&instance.name, |stored| stored.clone_from(&instance));
            let is_any_waiting = self.flows.record_previous_secrets(ctx, before, &instance, kind);
            match converted {
                Some(rollout) if rollout.state != RolloutState::Running => {
                    let last = SecretRollout::new(rollout, kind, secrets, rollback_withdraws);
                    self.flows.instances.modify(&instance.name, |stored| stored.secret_rollout = Some(last));
                }
                _ if is_any_waiting || converted.is_some() => {
                    let rollout = converted.unwrap_or_else(|| self.flows.new_secret_rollout(ctx, &instance));
                    self.flows.start_secret_rollout(
                        ctx,
                        instance,
                        SecretRollout::new(rollout, kind, secrets, rollback_withdraws),
                    );
                }
                _ => (),
            }
        }
    }
}
