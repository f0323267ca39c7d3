//! Resolves the secret values of each task.
//!
//! A task gets the newest value for its worker, with two exceptions: it keeps its previous value until its wave
//! (`rollout`), and it skips values that an operator has withdrawn from its instance. Below feature level 9, the
//! task's specification decides instead (`legacy`).

mod lost;
mod rollout;

pub use rollout::{SecretRollout, SecretRolloutKind};

use crate::auth::credentials::Holder;
use crate::flows::Flows;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::outcome::{ApplyContext, Outcome, Reply};
use crate::secrets::{Sealed, SecretCommand, SecretName, SecretVersion, Secrets};
use longshore_util::sort::CollectMap as _;
use longshore_wire::deployment::{Deployment, NO_SECRET_VALUE};
use longshore_wire::secret::split_declared;
use longshore_wire::task::TaskSpec;
use longshore_wire::{Code, Failure, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// A secret of which a task lacks the newest value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutdatedSecret {
    /// The name as the task's flow declares it: `NAME`, or `APP/NAME`.
    pub declared: String,
    /// The entry that holds the newest value for the task's worker.
    pub newest: SecretName,
    /// Whether a rollback has withdrawn the newest value from the task's instance.
    pub is_withdrawn: bool,
}

impl Flows {
    /// The secrets of all apps.
    pub const fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// The reason why a task cannot start its desired version, if one of its secrets is missing or may not be
    /// delivered.
    pub fn secret_error(&self, task: &Task) -> Option<String> {
        let node = self.node(task.node)?;
        self.resolve_secrets(task).into_iter().find_map(|(declared, found)| match found {
            Some(stored) => {
                self.check_recipient(stored, node.id, &node.credential).err().map(|failure| failure.message)
            }
            None => Some(self.missing_secret_message(split_declared(&task.app, declared), node)),
        })
    }

    /// The stored secret values that a task specification refers to, for delivery to a worker with this credential.
    ///
    /// # Errors
    /// If the worker may not receive them, or the task has changed since the specification was built.
    pub fn deliverable_secrets(
        &self,
        spec: &TaskSpec,
        worker: NodeId,
        credential: &str,
    ) -> Result<Vec<&SecretVersion>, Failure> {
        let task = self.task(&spec.task).filter(|task| task.node == worker && self.task_secrets(task) == spec.secrets);
        let found = self.resolve_secrets(task.ok_or_else(secrets_modified)?).into_iter().filter_map(|(_, found)| found);
        found.map(|stored| self.check_recipient(stored, worker, credential).map(|()| stored)).collect()
    }

    /// Like [`Self::deliverable_secrets`], for a deployment. Each value comes with the name that the flow declares.
    ///
    /// # Errors
    /// If the worker may not receive them, or the task has changed since the deployment was built.
    pub fn deployment_secrets(
        &self,
        deployment: &Deployment,
        worker: NodeId,
        credential: &str,
    ) -> Result<Vec<(String, &SecretVersion)>, Failure> {
        let task = self.task(&deployment.spec.task);
        let task = task.filter(|task| task.node == worker && self.secret_versions(task) == deployment.secrets);
        let task = task.ok_or_else(secrets_modified)?;
        let mut values = Vec::new();
        for (declared, _) in deployment.secrets.iter().filter(|(_, version)| **version != NO_SECRET_VALUE) {
            // Only the worker has such a value.
            if task.lost_secrets.contains_key(declared) {
                continue;
            }
            let stored = self.current_secret(task, declared).ok_or_else(secrets_modified)?;
            self.check_recipient(stored, worker, credential)?;
            values.push((declared.clone(), stored));
        }
        Ok(values)
    }

    /// The instances that declare a secret and are rolling out new values.
    pub fn secret_rollouts(&self, app: &str, name: &str) -> Vec<String> {
        let is_rolling = |instance: &&Instance| {
            if self.has_deployments() {
                instance.running_secret_rollout().is_some()
            } else {
                instance.running_rollout().is_some()
            }
        };
        self.instances_using(app, name).filter(is_rolling).map(|instance| instance.name.clone()).collect()
    }

    /// The secrets of which a task's process, or else its next one, does not have the newest value.
    pub fn outdated_secrets(&self, task: &Task) -> Vec<OutdatedSecret> {
        let (Some(instance), Some(node)) = (self.instance(&task.instance), self.node(task.node)) else {
            return Vec::new();
        };
        if !task.should_run() || task.is_done() {
            return Vec::new();
        }
        // A worker below feature level 9 reports no versions, only whether it has received the last delivery.
        let delivery = task.deployment.as_ref().and_then(|record| record.secret_delivery);
        let is_in_transit =
            task.status.as_ref().zip(delivery).is_some_and(|(status, it)| status.revision < it.revision);
        let outdated = |declared: &String| {
            let (app, name) = split_declared(&task.app, declared);
            let newest = self.secrets.resolve_newest(app, name, node, &BTreeSet::new())?;
            let has_newest = match task.deployment_status().and_then(|reported| reported.secrets.get(declared)) {
                _ if task.lost_secrets.contains_key(declared) => true,
                Some(version) => *version == newest.version,
                None if is_in_transit && newest.version > task.status.as_ref()?.revision => false,
                None => self.current_secret(task, declared)?.version == newest.version,
            };
            let is_withdrawn = instance.withdrawn_secrets.contains(&newest.version);
            (!has_newest).then(|| OutdatedSecret {
                declared: declared.clone(),
                newest: newest.secret.clone(),
                is_withdrawn,
            })
        };
        self.declared_secrets(instance, task.running_version()).filter_map(outdated).collect()
    }

    /// The version of each secret of a task's desired app version. Missing secrets are omitted.
    pub(crate) fn task_secrets(&self, task: &Task) -> BTreeMap<String, u64> {
        self.resolve_secrets(task)
            .into_iter()
            .filter_map(|(name, found)| Some((name.to_owned(), found?.version)))
            .collect_map()
    }

    /// The version of each secret that any of a task's app versions declares; [`NO_SECRET_VALUE`] if the worker gets
    /// none.
    pub(crate) fn secret_versions(&self, task: &Task) -> BTreeMap<String, u64> {
        let Some(instance) = self.instance(&task.instance) else { return BTreeMap::new() };
        let version = |declared: &String| {
            let stored = self.current_secret(task, declared).filter(|stored| self.may_receive(task, stored));
            let version = stored.map_or(NO_SECRET_VALUE, |stored| stored.version);
            (declared.clone(), task.lost_secrets.get(declared).copied().unwrap_or(version))
        };
        task.versions().flat_map(|version| self.declared_secrets(instance, version)).map(version).collect_map()
    }

    /// Why the worker may not receive a newer value that its task is waiting for, if that is so.
    pub(crate) fn withheld_secret_reason(&self, task: &Task) -> Option<String> {
        let node = self.node(task.node)?;
        let mut targets = task.previous_secrets.keys().filter_map(|declared| self.target_secret(task, declared));
        targets.find_map(|stored| self.check_recipient(stored, node.id, &node.credential).err()).map(|it| it.message)
    }

    pub(crate) fn apply_secret_command(&mut self, ctx: ApplyContext, command: &SecretCommand) -> Outcome {
        let before = self.clone();
        match command {
            SecretCommand::UseKey { key, replaces } => self.secrets.use_key(*key, *replaces),
            SecretCommand::Put { secret, value } => {
                let version = self.store_secret(ctx, secret, value)?;
                if self.has_deployments() {
                    self.roll_out_secret(ctx, &before, secret, (SecretRolloutKind::Put, Some(version)));
                } else {
                    self.advance_pins(ctx, secret, version);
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
        if !self.has_deployments() {
            return self.prune_unpinned_secrets();
        }
        if !self.secrets.has_history() {
            return;
        }
        let in_use = self.tasks().flat_map(|task| task.previous_secrets.values().copied()).collect();
        let mut withdrawals = Vec::new();
        for instance in self.active_instances() {
            withdrawals.push(instance.withdrawn_secrets.clone());
            if instance.rolls_back_secrets() {
                withdrawals.extend(instance.secret_rollout.as_ref().map(|last| last.rollback_withdraws.clone()));
            }
        }
        withdrawals.retain(|withdrawn| !withdrawn.is_empty());
        self.secrets.prune_unused(&in_use, &withdrawals);
    }

    /// Erases a removed app's secrets, except those that another app declares.
    pub(crate) fn purge_secrets(&mut self, app: &str) {
        let mut shared = BTreeSet::new();
        for other in self.apps() {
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
        if self.has_deployments() {
            after.secrets.erase_below(secret, version)?;
        } else {
            let removal = SecretVersion { secret: secret.clone(), version, created_ms: ctx.now_ms, value: None };
            after.secrets.insert(removal)?;
        }
        let has_value = |flows: &Self, node| flows.secrets.resolve(app, name, node, u64::MAX).is_some();
        let mut workers = Vec::new();
        for instance in self.active_instances() {
            let needs_secret = |task: &Task| {
                let versions = [task.version, task.running_version()];
                !task.is_done() && versions.iter().any(|version| self.declares(instance, *version, (app, name)))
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
        if self.has_deployments() {
            after.roll_out_secret(ctx, self, secret, (SecretRolloutKind::Remove, None));
        } else {
            after.advance_pins(ctx, secret, version);
            after.refresh_secrets(ctx, self, &workers);
        }
        Ok(after)
    }

    /// Each secret that a task's desired app version declares, with the value that the task gets.
    fn resolve_secrets(&self, task: &Task) -> Vec<(&str, Option<&SecretVersion>)> {
        let Some(instance) = self.instance(&task.instance).filter(|_| self.stored_spec(task).is_some()) else {
            return Vec::new();
        };
        let declared = self.declared_secrets(instance, task.version);
        declared.map(|declared| (declared.as_str(), self.current_secret(task, declared))).collect()
    }

    /// The value of a declared secret that a task gets now.
    fn current_secret(&self, task: &Task, declared: &str) -> Option<&SecretVersion> {
        if !self.has_deployments() {
            return self.pinned_secret(task, self.stored_spec(task)?, declared);
        }
        self.previous_secret(task, declared).or_else(|| self.target_secret(task, declared))
    }

    /// The value that a task keeps until its wave, unless it was erased or is for another site.
    fn previous_secret(&self, task: &Task, declared: &str) -> Option<&SecretVersion> {
        let version = *task.previous_secrets.get(declared)?;
        let (app, name) = split_declared(&task.app, declared);
        self.secrets.find_version(app, name, self.node(task.node)?, version)
    }

    /// The value of a declared secret that a task gets once the current secret rollout has reached it.
    fn target_secret(&self, task: &Task, declared: &str) -> Option<&SecretVersion> {
        let (app, name) = split_declared(&task.app, declared);
        let withdrawn = &self.instance(&task.instance)?.withdrawn_secrets;
        self.secrets.resolve_newest(app, name, self.node(task.node)?, withdrawn)
    }

    /// The value of a declared secret that a task gets once all rollouts have finished, at any feature level.
    pub(crate) fn final_secret(&self, task: &Task, declared: &str) -> Option<&SecretVersion> {
        if self.has_deployments() {
            return self.target_secret(task, declared);
        }
        self.pinned_secret(task, &self.instance(&task.instance)?.base_spec(), declared)
    }

    /// Whether the recorded credential of a task's worker permits this value.
    fn may_receive(&self, task: &Task, stored: &SecretVersion) -> bool {
        self.node(task.node).is_some_and(|node| self.check_recipient(stored, node.id, &node.credential).is_ok())
    }

    /// Checks that a site's value only goes to a worker with a bound credential. A peer with a shared credential can
    /// claim any node id, and with it that node's labels.
    fn check_recipient(&self, stored: &SecretVersion, worker: NodeId, credential: &str) -> Result<(), Failure> {
        let SecretName { app, name, selector } = &stored.secret;
        let holder = self.credential(credential).and_then(|credential| credential.holder.as_ref());
        if selector.is_empty() || holder == Some(&Holder::Node(worker)) {
            return Ok(());
        }
        let node = self.node_name(worker);
        let message = format!(
            "a site-specific value of the secret {app}/{name} requires a worker with its own credential; run `longshore credential create worker --node {node}` and install it there"
        );
        Err(Failure::new(Code::Forbidden, message))
    }

    fn missing_secret_message(&self, (app, name): (&str, &str), node: &Node) -> String {
        if !self.secrets.has_value(app, name) {
            return format!("the task's secret is missing; run `longshore secret put {app}/{name}`");
        }
        format!(
            "the task's secret has no value for '{}'; run `longshore secret put {app}/{name}`, or set the worker's site with `longshore node label` (labels in the worker's own configuration do not count)",
            node.name
        )
    }

    /// The secrets that the instance's flow declares in this app version, as `NAME` or `APP/NAME`.
    pub(crate) fn declared_secrets(
        &self,
        instance: &Instance,
        version: u32,
    ) -> impl Iterator<Item = &String> + use<'_> {
        self.flow_of(instance, version).into_iter().flat_map(|(_, flow)| &flow.secrets)
    }

    /// Whether the instance's flow declares the secret `(app, name)` in this app version.
    pub(super) fn declares(&self, instance: &Instance, version: u32, secret: (&str, &str)) -> bool {
        self.declared_secrets(instance, version).any(|declared| split_declared(&instance.app, declared) == secret)
    }

    /// Iterates over the instances that are not stopped.
    pub(super) fn active_instances(&self) -> impl Iterator<Item = &Instance> {
        self.instances().filter(|instance| instance.desired_state != DesiredInstanceState::Stopped)
    }

    /// The active instances whose flow declares a secret in any deployed version of their app.
    fn instances_using(&self, app: &str, name: &str) -> impl Iterator<Item = &Instance> {
        self.active_instances().filter(move |instance| {
            let mut versions = self.app(&instance.app).into_iter().flat_map(|app| app.versions.keys());
            versions.any(|version| self.declares(instance, *version, (app, name)))
        })
    }
}

/// The conflict error for a task whose secrets changed while they were being delivered.
fn secrets_modified() -> Failure {
    Failure::new(Code::Conflict, "the task's secrets were modified concurrently")
}
