//! Resolves the secret values of each task.
//!
//! A task gets the newest value for its worker, with two exceptions: it keeps its previous value until its wave
//! (`rollout`), and it skips values that an operator has withdrawn from its instance. Below feature level 9, the
//! task's specification decides instead (`replay`).

use crate::auth::Auth;
use crate::auth::credentials::Holder;
use crate::flows::Flows;
use crate::flows::tables::{Apps, Instances, Tasks};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use crate::secrets::{SecretName, SecretVersion, Secrets};
use longshore_wire::deployment::{Deployment, NO_SECRET_VALUE};
use longshore_wire::level::KEPT_TASKS;
use longshore_wire::secret::split_declared;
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

/// Answers which secret values a task gets.
#[derive(Clone, Copy)]
pub struct SecretResolver<'a> {
    pub(in crate::flows) nodes: &'a Nodes,
    pub(in crate::flows) auth: &'a Auth,
    pub(in crate::flows) apps: &'a Apps,
    pub(in crate::flows) instances: &'a Instances,
    pub(in crate::flows) tasks: &'a Tasks,
    pub(in crate::flows) secrets: &'a Secrets,
}

impl SecretResolver<'_> {
    /// Whether a value that a task keeps until its wave has been revoked or removed.
    pub(crate) fn has_erased_secret(self, task: &Task) -> bool {
        task.secrets.previous.keys().any(|declared| self.is_erased(task, declared))
    }

    pub(super) fn is_erased(self, task: &Task, declared: &str) -> bool {
        let is_lost = self.nodes.level() >= KEPT_TASKS && task.secrets.lost.contains_key(declared);
        !is_lost && self.previous_secret(task, declared).is_none()
    }
}

impl Flows {
    pub const fn resolver(&self) -> SecretResolver<'_> {
        SecretResolver {
            nodes: self.nodes(),
            auth: &self.auth,
            apps: &self.apps,
            instances: &self.instances,
            tasks: &self.tasks,
            secrets: &self.secrets,
        }
    }
}

impl<'a> SecretResolver<'a> {
    /// The reason why a task cannot start its desired version, if one of its secrets is missing or may not be
    /// sent.
    pub fn secret_error(self, task: &Task) -> Option<String> {
        let secrets = self.resolve_secrets(task);
        if secrets.is_empty() {
            return None;
        }
        let node = self.nodes.node(task.node)?;
        secrets.into_iter().find_map(|(declared, found)| match found {
            Some(stored) => {
                self.check_recipient(stored, node.id, &node.credential).err().map(|failure| failure.message)
            }
            None if self.awaits_import(task) => Some(format!(
                "the task's secret has no value for '{}'; run `longshore app import` if that site runs the project by hand, or else `longshore secret put {}` with its `--where`",
                node.name,
                <[&str; 2]>::from(split_declared(&task.app, declared)).join("/")
            )),
            None => Some(self.missing_secret_message(split_declared(&task.app, declared), node)),
        })
    }

    /// Whether a task may adopt a project, and has never worked. `app import` can then recover its secrets.
    pub(crate) fn awaits_import(self, task: &Task) -> bool {
        let flow = self.instances.get(&task.instance).and_then(|instance| self.apps.flow_of(instance, task.version));
        let may_import =
            flow.is_some_and(|(_, flow)| flow.settings.adopt.is_some() && flow.settings.site_dir_optional.is_some());
        may_import && task.deployment_status().is_none_or(|reported| reported.last_good_version.is_none())
    }

    /// The stored values that a deployment refers to, each with the name that the flow declares.
    ///
    /// # Errors
    /// If the worker may not receive them, or the task has changed since the deployment was built.
    pub fn deployment_secrets(
        self,
        deployment: &Deployment,
        worker: NodeId,
        credential: &str,
    ) -> Result<Vec<(String, &'a SecretVersion)>, Failure> {
        let task = self.tasks.get(self.nodes, &deployment.spec.task);
        let task = task.filter(|task| task.node == worker && self.listed_secrets(task) == deployment.secrets);
        let task = task.ok_or_else(secrets_modified)?;
        let mut values = Vec::new();
        for (declared, _) in deployment.secrets.iter().filter(|(_, version)| **version != NO_SECRET_VALUE) {
            // Only the worker has such a value.
            if task.secrets.lost.contains_key(declared) {
                continue;
            }
            let stored = self.current_secret(task, declared).ok_or_else(secrets_modified)?;
            // The worker may keep such a value until its wave, but never gets it again.
            if self.is_of_other_site(task, stored) {
                continue;
            }
            self.check_recipient(stored, worker, credential)?;
            values.push((declared.clone(), stored));
        }
        Ok(values)
    }

    /// The secrets of which a task's process, or else its next one, does not have the newest value.
    pub fn outdated_secrets(self, task: &Task) -> Vec<OutdatedSecret> {
        let Some(instance) = self.instances.get(&task.instance) else { return Vec::new() };
        if !task.should_run() || task.is_done() {
            return Vec::new();
        }
        // A worker below feature level 9 reports no versions, only whether it has received the last update.
        let is_in_transit = task.has_secrets_in_transit();
        let outdated = |declared: &String| {
            let (app, name) = split_declared(&task.app, declared);
            let node = self.nodes.node(task.node)?;
            let newest = self.secrets.resolve_newest(app, name, node, &BTreeSet::new())?;
            // A task may have got a newer revision before the wave that brings this value.
            let is_last_changed =
                instance.secret_rollout.as_ref().is_some_and(|last| last.secrets.contains(&format!("{app}/{name}")));
            let has_newest = match task.deployment_status().and_then(|reported| reported.secrets.get(declared)) {
                _ if task.secrets.lost.get(declared).is_some_and(|kept| self.nodes.is_lost_revision(*kept)) => {
                    !task.secrets.previous.contains_key(declared)
                }
                Some(version) => *version == newest.version,
                None if is_in_transit && (newest.version > task.status.as_ref()?.revision || is_last_changed) => false,
                None => self.current_secret(task, declared)?.version == newest.version,
            };
            let is_withdrawn = instance.withdrawn_secrets.contains(&newest.version);
            (!has_newest).then(|| OutdatedSecret {
                declared: declared.clone(),
                newest: newest.secret.clone(),
                is_withdrawn,
            })
        };
        let mut names: BTreeSet<_> = self.apps.declared_secrets(instance, task.running_version()).collect();
        // Only the worker knows the secrets of a version that was lost in a restore.
        names.extend(task.deployment_status().into_iter().flat_map(|reported| reported.secrets.keys()));
        names.into_iter().filter_map(outdated).collect()
    }

    /// The version of each secret of a task's desired app version. Missing secrets are omitted.
    pub(crate) fn task_secrets(self, task: &Task) -> BTreeMap<String, u64> {
        self.resolve_secrets(task)
            .into_iter()
            .filter_map(|(name, found)| Some((name.to_owned(), found?.version)))
            .collect()
    }

    /// The version of each secret that any of a task's app versions declares; [`NO_SECRET_VALUE`] if the worker gets
    /// none.
    pub(crate) fn secret_versions(self, task: &Task) -> BTreeMap<String, u64> {
        let Some(instance) = self.instances.get(&task.instance) else { return BTreeMap::new() };
        let version = |declared: &String| {
            let stored = self.current_secret(task, declared).filter(|stored| self.may_receive(task, stored));
            let version = stored.map_or(NO_SECRET_VALUE, |stored| stored.version);
            (declared.clone(), task.secrets.lost.get(declared).copied().unwrap_or(version))
        };
        task.versions().flat_map(|version| self.apps.declared_secrets(instance, version)).map(version).collect()
    }

    /// The value of [`Deployment::secrets`] for a task.
    pub(crate) fn listed_secrets(self, task: &Task) -> BTreeMap<String, u64> {
        let mut versions = self.secret_versions(task);
        versions.extend(self.secrets_to_erase(task).map(|declared| (declared.clone(), NO_SECRET_VALUE)));
        versions
    }

    /// Why the worker may not receive a newer value that its task is waiting for, if that is so.
    pub(crate) fn withheld_secret_reason(self, task: &Task) -> Option<String> {
        let node = self.nodes.node(task.node)?;
        let mut targets = task.secrets.previous.keys().filter_map(|declared| self.target_secret(task, declared));
        targets.find_map(|stored| self.check_recipient(stored, node.id, &node.credential).err()).map(|it| it.message)
    }

    /// Each secret that a task's desired app version declares, with the value that the task gets.
    fn resolve_secrets(self, task: &Task) -> Vec<(&'a str, Option<&'a SecretVersion>)> {
        let Some(instance) = self.instances.get(&task.instance).filter(|_| self.instances.stored_spec(task).is_some())
        else {
            return Vec::new();
        };
        let declared = self.apps.declared_secrets(instance, task.version);
        declared.map(|declared| (declared.as_str(), self.current_secret(task, declared))).collect()
    }

    /// The value of a declared secret that a task gets now.
    fn current_secret(self, task: &Task, declared: &str) -> Option<&'a SecretVersion> {
        if !self.nodes.has_deployments() {
            return self.pinned_secret(task, self.instances.stored_spec(task)?, declared);
        }
        self.previous_secret(task, declared).or_else(|| self.target_secret(task, declared))
    }

    /// The value that a task keeps until its wave, unless it was erased. One for another site counts only while
    /// the task keeps that site's labels too.
    pub(super) fn previous_secret(self, task: &Task, declared: &str) -> Option<&'a SecretVersion> {
        let version = *task.secrets.previous.get(declared)?;
        let (app, name) = split_declared(&task.app, declared);
        let own = self.secrets.find_version(app, name, self.nodes.node(task.node)?, version);
        if task.secrets.previous_labels.is_empty() {
            own
        } else {
            own.or_else(|| self.secrets.find_any_version(app, name, version))
        }
    }

    /// Whether a value is for a site that the task's worker has left.
    pub(super) fn is_of_other_site(self, task: &Task, stored: &SecretVersion) -> bool {
        let SecretName { app, name, .. } = &stored.secret;
        self.nodes
            .node(task.node)
            .is_none_or(|node| self.secrets.find_version(app, name, node, stored.version).is_none())
    }

    /// The value of a declared secret that a task gets once the current secret rollout has reached it.
    pub(super) fn target_secret(self, task: &Task, declared: &str) -> Option<&'a SecretVersion> {
        let (app, name) = split_declared(&task.app, declared);
        let withdrawn = &self.instances.get(&task.instance)?.withdrawn_secrets;
        self.secrets.resolve_newest(app, name, self.nodes.node(task.node)?, withdrawn)
    }

    /// The value of a declared secret that a task gets once all rollouts have finished, at any feature level.
    pub(crate) fn final_secret(self, task: &Task, declared: &str) -> Option<&'a SecretVersion> {
        if self.nodes.has_deployments() {
            return self.target_secret(task, declared);
        }
        self.pinned_secret(task, &self.instances.get(&task.instance)?.base_spec(), declared)
    }

    /// Whether the recorded credential of a task's worker permits this value.
    pub(super) fn may_receive(self, task: &Task, stored: &SecretVersion) -> bool {
        self.nodes.node(task.node).is_some_and(|node| self.check_recipient(stored, node.id, &node.credential).is_ok())
    }

    /// Checks that a site's value only goes to a worker with a bound credential. A peer with a shared credential can
    /// claim any node id, and with it that node's labels.
    fn check_recipient(self, stored: &SecretVersion, worker: NodeId, credential: &str) -> Result<(), Failure> {
        let SecretName { app, name, selector } = &stored.secret;
        let holder = self.auth.credential(credential).and_then(|credential| credential.holder.as_ref());
        if selector.is_empty() || holder == Some(&Holder::Node(worker)) {
            return Ok(());
        }
        let node = self.nodes.node_name(worker);
        let message = format!(
            "a site-specific value of the secret {app}/{name} requires a worker with its own credential; run `longshore credential create worker --node {node}` and install it there"
        );
        Err(Failure::new(Code::Forbidden, message))
    }

    fn missing_secret_message(self, (app, name): (&str, &str), node: &Node) -> String {
        if !self.secrets.has_value(app, name) {
            return format!("the task's secret is missing; run `longshore secret put {app}/{name}`");
        }
        format!(
            "the task's secret has no value for '{}'; run `longshore secret put {app}/{name}`, or set the worker's site with `longshore node label` (labels in the worker's own configuration do not count)",
            node.name
        )
    }

    /// Whether a task still has an older secret value or label that a rollout wave can replace.
    pub(crate) fn awaits_secrets(self, task: &Task) -> bool {
        let mut waiting = task.secrets.previous.keys();
        let has_older =
            !task.secrets.previous_labels.is_empty() || waiting.any(|declared| !self.is_withheld(task, declared));
        has_older && task.should_run() && !task.is_done()
    }

    /// Whether a task's previous value is still valid, and its worker may not receive the newest.
    pub(super) fn is_withheld(self, task: &Task, declared: &str) -> bool {
        self.target_secret(task, declared).is_some_and(|stored| !self.may_receive(task, stored))
            && self.previous_secret(task, declared).is_some()
    }

    /// The version of [`Self::target_secret`], or [`NO_SECRET_VALUE`].
    pub(super) fn target_version(self, task: &Task, declared: &str) -> u64 {
        self.target_secret(task, declared).map_or(NO_SECRET_VALUE, |stored| stored.version)
    }
}

/// The conflict error for a task whose secrets changed while they were being sent.
fn secrets_modified() -> Failure {
    Failure::new(Code::Conflict, "the task's secrets were modified concurrently")
}
