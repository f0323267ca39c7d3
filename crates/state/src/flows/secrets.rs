//! Stores, removes and prunes the secret values that tasks use.

mod exposure;
mod halt;
mod labels;
mod lost;
pub(super) mod resolver;
mod rollout;

pub use exposure::ExposedSecret;
pub(crate) use halt::Halt;
pub use resolver::{OutdatedSecret, SecretResolver};
pub(crate) use rollout::HeldSecrets;
pub use rollout::{SecretRollout, SecretRolloutKind};

use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use crate::outcome::{ApplyContext, Outcome, Reply};
use crate::secrets::{Sealed, SecretCommand, SecretName, SecretVersion, Secrets};
use longshore_wire::secret::split_declared;
use longshore_wire::{Code, Failure};
use std::collections::BTreeSet;

impl Flows {
    /// The secrets of all apps.
    pub const fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// The instances that declare a secret and are rolling out new values.
    pub fn secret_rollouts(&self, app: &str, name: &str) -> Vec<String> {
        let is_rolling = |instance: &&Instance| {
            if self.nodes().has_deployments() {
                instance.running_secret_rollout().is_some()
            } else {
                instance.running_rollout().is_some()
            }
        };
        self.catalog().instances_using(app, name).filter(is_rolling).map(|instance| instance.name.clone()).collect()
    }

    pub(crate) fn apply_secret_command(&mut self, ctx: ApplyContext, command: &SecretCommand) -> Outcome {
        let before = self.clone();
        match command {
            SecretCommand::UseKey { key, replaces } => self.secrets.use_key(*key, *replaces),
            SecretCommand::Put { secret, value } => {
                let version = self.store_secret(ctx, secret, value)?;
                if self.nodes().has_deployments() {
                    self.roll_out_secret(ctx, &before, secret, (SecretRolloutKind::Put, Some(version)));
                } else {
                    self.replay_mut().advance_pins(ctx, secret, version);
                }
            }
            SecretCommand::Revoke { secret, value } => {
                let version = self.store_secret(ctx, secret, value)?;
                self.secrets.erase_below(secret, version)?;
                self.roll_out_secret(ctx, &before, secret, (SecretRolloutKind::Revoke, Some(version)));
            }
            SecretCommand::Remove(secret) => *self = self.without_secret(ctx, secret)?,
        }
        Ok(Reply::Done)
    }

    /// Removes old secret values that neither a task nor a rollback needs.
    pub(crate) fn prune_secrets(&mut self) {
        if !self.nodes().has_deployments() {
            return self.replay_mut().prune_unpinned_secrets();
        }
        if !self.secrets.has_history() {
            return;
        }
        let of_stopped =
            self.instances.iter().flat_map(|instance| instance.stopped_tasks.values()).map(|task| &task.secrets);
        let rollouts = self.instances.iter().filter_map(|instance| instance.secret_rollout.as_ref());
        let of_ended =
            rollouts.flat_map(|last| last.ended.values().filter(|ended| ended.was_waiting || last.is_unproven()));
        let in_use = self
            .tasks
            .iter()
            // After a restore, a worker that has yet to report may have the same value as one that has.
            .flat_map(|task| [&task.secrets.previous, &task.secrets.lost])
            .chain(of_stopped)
            .chain(of_ended.map(|ended| &ended.secrets))
            .flat_map(|it| it.values().copied())
            .collect();
        let mut withdrawals = Vec::new();
        for instance in self.resumable_instances() {
            withdrawals.push(instance.withdrawn_secrets.clone());
            if instance.rolls_back_secrets() {
                withdrawals.extend(
                    instance.secret_rollout.as_ref().map(|last| last.last_of_secrets().rollback_withdraws.clone()),
                );
            }
        }
        withdrawals.retain(|withdrawn| !withdrawn.is_empty());
        self.secrets.prune_unused(&in_use, &withdrawals);
    }

    /// Erases a removed app's secrets, except those that another app declares.
    pub(crate) fn purge_secrets(&mut self, app: &str) {
        let mut shared = BTreeSet::new();
        for other in self.apps.iter() {
            let flows = other.versions.values().flat_map(|version| version.manifest.flows.values());
            let declared = flows.flat_map(|flow| &flow.secrets).map(|declared| split_declared(&other.name, declared));
            shared.extend(declared.filter(|(of_app, _)| *of_app == app).map(|(_, name)| name.to_owned()));
        }
        self.secrets.purge(app, &shared);
    }

    /// Stores a value, and returns its version. Putting the newest ciphertext again creates no new version.
    fn store_secret(&mut self, ctx: ApplyContext, secret: &SecretName, value: &Sealed) -> Result<u64, Failure> {
        if let Some(newest) = self.secrets.newest(secret).filter(|newest| newest.value.as_ref() == Some(value)) {
            return Ok(newest.version);
        }
        self.secrets.check_limits(secret, value)?;
        let version = self.next_revision(ctx);
        let value = Some(value.clone());
        self.secrets.insert(SecretVersion { secret: secret.clone(), version, created_ms: ctx.now_ms, value })?;
        Ok(version)
    }

    /// Returns the state after a secret's entry was removed. Fails if a task would be left without a value.
    fn without_secret(&self, ctx: ApplyContext, secret: &SecretName) -> Result<Self, Failure> {
        let SecretName { app, name, .. } = secret;
        if self.secrets.newest(secret).is_none() {
            let message = format!("there is no secret {secret}; see `longshore secret list`");
            return Err(Failure::new(Code::NotFound, message));
        }
        let mut after = self.clone();
        let version = after.next_revision(ctx);
        if self.nodes().has_deployments() {
            after.secrets.erase_below(secret, version)?;
        } else {
            let removal = SecretVersion { secret: secret.clone(), version, created_ms: ctx.now_ms, value: None };
            after.secrets.insert(removal)?;
        }
        let has_value = |flows: &Self, node| flows.secrets.resolve(app, name, node, u64::MAX).is_some();
        let mut workers = Vec::new();
        for instance in self.instances.active() {
            let needs_secret = |task: &Task| {
                let versions = [task.version, task.running_version()];
                !task.is_done() && versions.iter().any(|version| self.apps.declares(instance, *version, (app, name)))
            };
            for (task, node) in self.placed_tasks(instance).filter(|(task, _)| needs_secret(task)) {
                if has_value(self, node) && !has_value(&after, node) {
                    let message = format!(
                        "task {} needs the secret {app}/{name} and would be left without a value; put another value, or run `longshore flow stop {}` first",
                        task.id, task.instance
                    );
                    return Err(Failure::new(Code::Conflict, message));
                }
                workers.push(node.id);
            }
        }
        if self.nodes().has_deployments() {
            after.roll_out_secret(ctx, self, secret, (SecretRolloutKind::Remove, None));
        } else {
            after.replay_mut().advance_pins(ctx, secret, version);
            after.refresh_secrets(ctx, self, &workers);
        }
        Ok(after)
    }
}
