//! Rolls new secret values and labels out in waves of their own, beside any rollout of a version.
//!
//! A change first records in each affected task the value that it has ([`HeldSecrets::previous`]). A wave deletes
//! that record, so the task gets the newest value at whichever version it runs.

use crate::flows::Flows;
use crate::flows::deployments::SecretUpdate;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::replay::WaveResult;
use crate::flows::rollout::{Rollout, RolloutState, Turn};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::outcome::{ApplyContext, Outcome, Reply};
use crate::secrets::SecretName;
use imbl::OrdMap;
use longshore_wire::deployment::NO_SECRET_VALUE;
use longshore_wire::level::{KEPT_TASKS, VALUE_WAVES};
use longshore_wire::task::TaskState;
use longshore_wire::{Code, Failure, NodeId, TaskId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A rollout of secret values or labels to an instance's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRollout {
    /// The progress of the waves. Its target is the specification that the instance had at the start.
    pub rollout: Rollout,
    pub kind: SecretRolloutKind,
    /// The secrets that changed, as `APP/NAME`.
    pub secrets: BTreeSet<String>,
    /// The instance's withdrawn secret versions after a rollback of this rollout.
    pub(crate) rollback_withdraws: BTreeSet<u64>,
    /// The names of the labels that changed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub labels: BTreeSet<String>,
    /// The values of each task that has ended since this rollout began, by its worker.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub(crate) ended: OrdMap<NodeId, EndedValues>,
    /// For a rollout of labels alone: the rollout of secrets that was the last change before, which a rollback undoes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    earlier: Option<Box<Self>>,
}

/// The text of some labels, by name. See [`Labels::item`](longshore_wire::Labels::item).
pub(crate) type HeldLabels = BTreeMap<String, String>;

/// What a task has worked with, for the next task on its worker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedValues {
    /// The version of each secret, by declared name.
    pub(crate) secrets: BTreeMap<String, u64>,
    /// Whether it was still waiting for newer values.
    pub(crate) was_waiting: bool,
    /// The task if it had failed, with the secrets and labels that had changed. It counts until a command names one.
    pub(crate) failure: Option<(TaskId, BTreeSet<String>)>,
    /// The labels that differ from its worker's.
    pub(crate) labels: HeldLabels,
}

/// What one command has changed of an instance's values.
pub(super) struct ValueChange {
    pub(super) kind: SecretRolloutKind,
    pub(super) secrets: BTreeSet<String>,
    pub(super) labels: BTreeSet<String>,
    pub(super) rollback_withdraws: BTreeSet<u64>,
}

/// The secret values and labels that a task keeps although the cluster has others for it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeldSecrets {
    /// The version of each changed secret that the task keeps until its wave, by declared name.
    #[serde(rename = "previous_secrets", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) previous: BTreeMap<String, u64>,
    /// After a restore: the version of each secret of which the worker has a newer value than the cluster.
    #[serde(rename = "lost_secrets", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) lost: BTreeMap<String, u64>,
    /// The changed labels that the task's templates keep until its wave.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) previous_labels: HeldLabels,
    /// After a restore: the labels of which the task has a newer value than the cluster.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) lost_labels: HeldLabels,
}

impl HeldSecrets {
    /// Whether a wave would change any of them.
    pub(crate) fn has_previous(&self) -> bool {
        !self.previous.is_empty() || !self.previous_labels.is_empty()
    }
}

impl SecretRollout {
    /// The rollout that a rollback of secrets undoes.
    pub fn last_of_secrets(&self) -> &Self {
        self.earlier.as_deref().filter(|_| self.secrets.is_empty()).unwrap_or(self)
    }

    pub(crate) fn new(
        rollout: Rollout,
        kind: SecretRolloutKind,
        secrets: BTreeSet<String>,
        withdraws: BTreeSet<u64>,
    ) -> Self {
        Self {
            rollout,
            kind,
            secrets,
            rollback_withdraws: withdraws,
            labels: BTreeSet::new(),
            ended: OrdMap::new(),
            earlier: None,
        }
    }
}

/// The command that started a secret rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretRolloutKind {
    /// `secret put`.
    Put,
    /// `secret put --revoke`.
    Revoke,
    /// `secret remove`.
    Remove,
    /// `flow rollback` of an earlier secret rollout.
    Rollback,
    /// A change of a worker's labels.
    Label,
}

impl SecretRolloutKind {
    /// Whether the previous values were erased. Such a rollout stops for no failure, and cannot be rolled back.
    pub const fn erases(self) -> bool {
        matches!(self, Self::Revoke | Self::Remove)
    }

    /// Whether it brings new values, and keeps the previous ones.
    pub(crate) const fn adds(self) -> bool {
        matches!(self, Self::Put | Self::Label)
    }
}

impl Instance {
    /// The secret rollout, if it is running.
    pub(crate) fn running_secret_rollout(&self) -> Option<&SecretRollout> {
        self.secret_rollout.as_ref().filter(|last| last.rollout.state == RolloutState::Running)
    }

    /// The secret rollout, if it started after the last rollout of a specification had finished.
    pub(super) fn secret_rollout_if_latest(&self) -> Option<&SecretRollout> {
        let finished_at = self.rollout.as_ref().map_or(0, |rollout| rollout.wave_revision);
        let last = self.secret_rollout.as_ref()?;
        (self.unfinished_rollout().is_none() && last.rollout.revision > finished_at).then_some(last)
    }

    /// The unfinished rollout of a specification, or else the most recent rollout of either kind.
    pub fn latest_rollout(&self) -> Option<&Rollout> {
        self.secret_rollout_if_latest().map(|last| &last.rollout).or(self.rollout.as_ref())
    }

    /// Whether a rollback would now concern secret values rather than the specification. It skips a revocation, and
    /// labels.
    pub fn rolls_back_secrets(&self) -> bool {
        let is_put = |last: &SecretRollout| last.kind != SecretRolloutKind::Revoke && !last.secrets.is_empty();
        self.secret_rollout_if_latest().is_some_and(|last| is_put(last.last_of_secrets()))
    }
}

impl Task {
    /// Whether the task waits for its wave of a secret rollout, or its process does not have that wave's values yet.
    pub fn has_pending_secrets(&self) -> bool {
        !self.is_done() && (self.secrets.has_previous() || self.is_changing_secrets())
    }

    /// Whether the task has been sent values with which it does not run yet.
    pub(crate) fn is_changing_secrets(&self) -> bool {
        self.has_secrets_in_transit() || self.deployment_status().is_some_and(|it| it.secrets_change.is_some())
    }

    /// Sends the task its current secret values under a new revision.
    pub(super) fn update_secrets(&mut self, revision: u64) {
        let was_failing = self.is_down();
        self.reissue(revision).secret_update = Some(SecretUpdate { revision, was_failing });
    }

    /// Whether the task's worker has yet to acknowledge the values that were last released to it.
    pub(crate) fn has_secrets_in_transit(&self) -> bool {
        let update = self.deployment.as_ref().and_then(|record| record.secret_update);
        self.status.as_ref().zip(update).is_some_and(|(status, update)| status.revision < update.revision)
    }

    /// The update by which the task belongs to the current wave of this secret rollout, if it does.
    pub(crate) fn secret_update_in_wave(&self, rollout: &Rollout) -> Option<SecretUpdate> {
        let update = self.deployment.as_ref()?.secret_update?;
        (self.should_run() && update.revision == rollout.wave_revision).then_some(update)
    }
}

impl Flows {
    /// Rolls a changed secret out to every instance that uses it. `version` is that of the new value, if there is one.
    pub(super) fn roll_out_secret(
        &mut self,
        ctx: ApplyContext,
        before: &Self,
        secret: &SecretName,
        (kind, version): (SecretRolloutKind, Option<u64>),
    ) {
        self.forget_stopped_secrets((&secret.app, &secret.name), version);
        for mut instance in self.catalog().instances_using(&secret.app, &secret.name).cloned().collect::<Vec<_>>() {
            let secrets = BTreeSet::from([format!("{}/{}", secret.app, secret.name)]);
            let mut rollback_withdraws = instance.withdrawn_secrets.clone();
            rollback_withdraws.extend(version);
            instance.withdrawn_secrets.retain(|withdrawn| Some(*withdrawn) != version);
            self.instances
                .modify(&instance.name, |stored| stored.withdrawn_secrets.clone_from(&instance.withdrawn_secrets));
            if self.record_previous_secrets(ctx, before, &instance, kind) {
                self.roll_out_values(
                    ctx,
                    instance,
                    ValueChange { kind, secrets, labels: BTreeSet::new(), rollback_withdraws },
                );
            }
        }
    }

    /// Adds a change to the instance's running rollout, or starts one that takes over what the last one has left.
    pub(super) fn roll_out_values(&mut self, ctx: ApplyContext, mut instance: Instance, change: ValueChange) {
        let ValueChange { kind, mut secrets, mut labels, mut rollback_withdraws } = change;
        if let Some(last) = &mut instance.secret_rollout {
            last.forget_failures(|name| secrets.contains(name) || labels.contains(name));
        }
        let name = instance.name.clone();
        let unfinished = instance.secret_rollout.clone().filter(|last| last.rollout.state != RolloutState::Complete);
        if let Some(last) = &unfinished {
            secrets.extend(last.secrets.iter().cloned());
            labels.extend(last.labels.iter().cloned());
            if last.kind.adds() {
                rollback_withdraws.extend(&last.rollback_withdraws);
            }
        }
        match instance.running_secret_rollout() {
            // Starting over would skip the evaluation of the current wave.
            Some(running) if kind.adds() && running.kind != SecretRolloutKind::Rollback => {
                let merged = SecretRollout { secrets, labels, rollback_withdraws, ..running.clone() };
                self.instances.modify(&name, |stored| stored.secret_rollout = Some(merged));
            }
            _ => {
                let mut rollout = self.new_secret_rollout(ctx, &instance);
                if let Some(last) = unfinished.filter(|_| kind.adds()) {
                    rollout.first_revision = last.rollout.first_revision;
                }
                let earlier = instance.secret_rollout_if_latest().map(SecretRollout::last_of_secrets);
                let earlier = earlier.filter(|earlier| secrets.is_empty() && !earlier.secrets.is_empty());
                let earlier = earlier.map(|earlier| Box::new(SecretRollout { earlier: None, ..earlier.clone() }));
                let new =
                    SecretRollout { labels, earlier, ..SecretRollout::new(rollout, kind, secrets, rollback_withdraws) };
                self.start_secret_rollout(ctx, instance, new);
            }
        }
        self.outdate_plans(ctx, &name);
    }

    /// Returns an instance to the secret values that it had before its last secret rollout.
    pub(crate) fn roll_back_secrets(
        &mut self,
        ctx: ApplyContext,
        mut instance: Instance,
        mut rollout: Rollout,
    ) -> Outcome {
        let Some(last) = instance.secret_rollout.as_ref().map(|last| last.last_of_secrets().clone()) else {
            return Ok(Reply::Done);
        };
        let name = instance.name.clone();
        if last.kind.erases() {
            let message = format!(
                "cannot roll back '{name}': its last change removed a value of {}, which is erased; run `longshore secret put` to set it again, or `longshore flow upgrade {name} --to VERSION` for an earlier version",
                Vec::from_iter(last.secrets).join(", ")
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        let mut rollback_withdraws = last.rollback_withdraws;
        // Retrying a rollback must not reverse it.
        if last.kind != SecretRolloutKind::Rollback || last.rollout.state == RolloutState::Complete {
            std::mem::swap(&mut instance.withdrawn_secrets, &mut rollback_withdraws);
        }
        let before = self.clone();
        self.instances.modify(&name, |stored| stored.withdrawn_secrets.clone_from(&instance.withdrawn_secrets));
        let kind = SecretRolloutKind::Rollback;
        self.record_previous_secrets(ctx, &before, &instance, kind);
        rollout.is_rollback = true;
        self.start_secret_rollout(ctx, instance, SecretRollout::new(rollout, kind, last.secrets, rollback_withdraws));
        Ok(Reply::Done)
    }

    /// Builds the progress record of a secret rollout with the instance's stored options.
    pub(crate) fn new_secret_rollout(&mut self, ctx: ApplyContext, instance: &Instance) -> Rollout {
        let mut options = instance.rollout_defaults.options();
        options.auto_rollback = false;
        let rollout = self.new_rollout(ctx, instance, instance.spec(), options);
        Rollout { first_revision: rollout.revision, limit: None, ..rollout }
    }

    /// Stores a secret rollout in its instance.
    pub(in crate::flows) fn start_secret_rollout(
        &mut self,
        ctx: ApplyContext,
        mut instance: Instance,
        mut new: SecretRollout,
    ) {
        // Forget pruned versions, so that the sets stay bounded.
        let stored: BTreeSet<u64> = self.secrets.versions().map(|secret| secret.version).collect();
        instance.withdrawn_secrets.retain(|version| stored.contains(version));
        new.rollback_withdraws.retain(|version| stored.contains(version));
        let is_halted = || self.resolver().halt(&instance, self.verdicts()).is_some();
        if let Some(last) = instance.secret_rollout.as_ref().filter(|last| last.holds_values_back() || is_halted()) {
            new.ended = last.ended.clone();
        }
        if self.level() >= VALUE_WAVES {
            self.take_over_turns(&instance, &mut new.rollout);
        }
        instance.secret_rollout = Some(new);
        if self.nodes().replays_old_rollouts() {
            return self.replay_mut().end_secret_wave(ctx, instance, &WaveResult::default());
        }
        self.instances.modify(&instance.name.clone(), |stored| *stored = instance);
    }

    /// Moves the open turns of the instance's secret rollout to its successor. Otherwise nobody would judge the values
    /// that those tasks are trying.
    fn take_over_turns(&mut self, instance: &Instance, successor: &mut Rollout) {
        let Some(last) = &instance.secret_rollout else { return };
        let is_open = |turn: Turn| turn.rollout == last.rollout.revision && turn.result.is_none();
        let trying = self.tasks.assigned(instance).filter(|task| task.turns.secrets.is_some_and(is_open));
        for worker in Vec::from_iter(trying.map(|task| task.node)) {
            successor.has_had_tasks = true;
            self.tasks.modify(&instance.name, worker, |task| {
                task.turns.secrets = task.turns.secrets.map(|turn| Turn { rollout: successor.revision, ..turn });
            });
        }
    }

    /// Records in each task the values that it had in `before` and that have changed since. Returns whether any task
    /// now waits for a wave.
    pub(in crate::flows) fn record_previous_secrets(
        &mut self,
        ctx: ApplyContext,
        before: &Self,
        instance: &Instance,
        kind: SecretRolloutKind,
    ) -> bool {
        let revision = self.next_revision(ctx);
        let mut is_any_waiting = false;
        let mut changed = Vec::new();
        // A new value does not rerun completed work.
        for earlier in before.tasks.of_instance(&instance.name).filter(|task| task.should_run() && !task.is_done()) {
            let mut task = earlier.clone();
            task.secrets.previous = before.resolver().secret_versions(earlier);
            // A task may still be waiting to give up an erased value, which no longer resolves.
            task.secrets.previous.extend(earlier.secrets.previous.clone());
            self.resolver().carry_lost_secrets(before.resolver(), &mut task, kind);
            task.secrets
                .previous
                .retain(|declared, version| *version != self.resolver().target_version(earlier, declared));
            let was_missing = task.secrets.previous.iter().any(|(declared, version)| {
                *version == NO_SECRET_VALUE
                    && self
                        .resolver()
                        .target_secret(earlier, declared)
                        .is_some_and(|stored| self.resolver().may_receive(earlier, stored))
            });
            task.secrets.previous.retain(|_, version| *version != NO_SECRET_VALUE);
            // An erased value must be gone as soon as an offline worker returns. A task that its worker does not have
            // yet has no process to protect.
            let is_offline = self.nodes().node(task.node).is_some_and(Node::is_disconnected);
            let is_urgent = task.status.is_none() || (kind.erases() && is_offline);
            if is_urgent && !task.secrets.previous.is_empty() {
                self.release_secrets(&mut task, revision);
            } else if was_missing && task.status.is_some() {
                self.update_changed_secrets(&mut task, revision);
            } else if task.secrets.previous != earlier.secrets.previous
                && let Some(running) = instance.running_secret_rollout()
                && task.secret_update_in_wave(&running.rollout).is_some()
                && let Some(record) = &mut task.deployment
            {
                // The task may be about to fail because of the value that was just replaced.
                record.secret_update = None;
            }
            is_any_waiting |= self.resolver().awaits_secrets(&task);
            if task != *earlier {
                changed.push(task);
            }
        }
        for task in changed {
            self.tasks.insert(task);
        }
        is_any_waiting
    }

    /// Whether a task that has missed a secret rollout must get its values now.
    pub(crate) fn must_catch_up_secrets(&self, instance: &Instance, task: &Task, node: &Node) -> bool {
        let is_left_to_rollout = instance.secret_rollout.as_ref().is_some_and(|last| match last.rollout.state {
            RolloutState::Running => true,
            // A later put that has failed must not leave an erased value in use.
            RolloutState::Failed => !self.resolver().has_erased_secret(task) && !last.kind.erases(),
            RolloutState::Complete => false,
        });
        !is_left_to_rollout
            && !node.is_disconnected()
            && !self.nodes().passes_by(node)
            && instance.desired_state == DesiredInstanceState::Running
            && self.resolver().awaits_secrets(task)
    }

    /// The reason why a running secret rollout cannot proceed at the moment, if any.
    pub(crate) fn secret_wait_reason(&self, instance: &Instance, current: &SecretRollout) -> Option<&'static str> {
        if current.rollout.state != RolloutState::Running || current.kind.erases() {
            return None;
        }
        let is_untried = current.rollout.succeeded == 0 && current.kind.adds();
        self.instance_wait_reason(instance, is_untried)
    }

    /// Gives a task the newest values. It keeps a previous one only if its worker may not receive the newest.
    pub(crate) fn release_secrets(&self, task: &mut Task, revision: u64) {
        let earlier = task.clone();
        task.secrets.previous_labels.clear();
        let relabelled = task.clone();
        task.secrets.previous.retain(|declared, _| self.resolver().is_withheld(&relabelled, declared));
        if self.level() >= KEPT_TASKS {
            task.secrets.lost.retain(|declared, _| !earlier.secrets.previous.contains_key(declared));
        }
        if earlier.secrets.previous.is_empty() && earlier.secrets.has_previous() {
            task.update_secrets(revision);
        } else {
            self.update_changed_secrets(task, revision);
        }
    }

    /// Replaces only the values that were revoked or removed.
    pub(crate) fn replace_erased_secrets(&self, task: &mut Task, revision: u64) {
        let earlier = task.clone();
        task.secrets.previous.retain(|declared, _| !self.resolver().is_erased(&earlier, declared));
        self.update_changed_secrets(task, revision);
    }

    /// Sends a task the values that an operator has changed. They may be the fix for a failed job, so that runs again.
    fn update_changed_secrets(&self, task: &mut Task, revision: u64) {
        let must_retry = task.state() == TaskState::Failed
            && self.ended_jobs().is_failed(task)
            && self.resolver().secret_error(task).is_none();
        task.update_secrets(revision);
        if must_retry {
            task.restart(revision);
        }
    }

    /// Sends new values to the tasks on `workers` whose secrets have changed since `before` without a rollout, because
    /// of a credential, or a label that does not travel in waves.
    pub(crate) fn refresh_secrets(&mut self, ctx: ApplyContext, before: &Self, workers: &[NodeId]) {
        if !self.nodes().has_deployments() {
            return self.replay_mut().refresh_pinned_secrets(ctx, before, workers);
        }
        let tasks = workers.iter().flat_map(|worker| self.tasks.desired_on(*worker));
        for mut task in tasks.filter(|task| !task.is_done() && !task.unconfirmed).cloned().collect::<Vec<_>>() {
            let Some(earlier) = before.tasks.at(&task.instance, task.node) else { continue };
            if self.resolver().gets_labels_in_waves(task.node)
                && self.nodes().has_other_labels(before.nodes(), task.node)
            {
                continue;
            }
            let versions = before.resolver().secret_versions(earlier);
            let stored = task.secrets.previous.clone();
            // Its worker has already erased the values, and a new revision would make an older worker run it again.
            let is_failed_job = self.ended_jobs().is_failed(&task);
            for (declared, version) in &versions {
                if before.resolver().target_version(earlier, declared)
                    != self.resolver().target_version(&task, declared)
                {
                    task.secrets.lost.remove(declared);
                    task.secrets.previous.insert(declared.clone(), *version);
                    if is_failed_job || !self.resolver().is_withheld(&task, declared) {
                        task.secrets.previous.remove(declared);
                    }
                }
            }
            if self.resolver().secret_versions(&task) != versions && !is_failed_job {
                task.update_secrets(self.next_revision(ctx));
            } else if task.secrets.previous == stored {
                continue;
            }
            self.tasks.insert(task);
        }
    }
}
