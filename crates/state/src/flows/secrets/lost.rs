//! Secret values that a restored cluster cannot send, because the value or the app version that declares it is newer
//! than the snapshot.
//!
//! A task keeps such a value until the secret changes again, because the snapshot's value may have been revoked.

use crate::flows::Flows;
use crate::flows::secrets::resolver::SecretResolver;
use crate::flows::secrets::{HeldSecrets, SecretRolloutKind};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::secrets::{SecretName, SecretVersion};
use longshore_wire::NodeId;
use longshore_wire::deployment::DeploymentStatus;
use longshore_wire::level::{KEPT_TASKS, SAFE_DEFAULTS};
use longshore_wire::secret::split_declared;
use longshore_wire::task::TaskStatus;

impl<'a> SecretResolver<'a> {
    /// Whether a status shows secret values that a snapshot restore has lost from the cluster, and that the task's
    /// record does not list yet.
    pub(crate) fn has_unrecorded_secrets(self, worker: NodeId, status: &TaskStatus) -> bool {
        self.unrecorded_secrets(worker, status).is_some()
    }

    /// Whether a task would start with other values than the process that it replaces, although no command since the
    /// restore has asked for them. A label that a command has set cannot be told from one that the restore has lost.
    pub(in crate::flows) fn would_take_values_back(self, task: &Task, reported: &DeploymentStatus) -> bool {
        let declared_now = self.secret_versions(task);
        let takes_secret_back = reported.secrets.iter().any(|(declared, version)| {
            declared_now.get(declared).is_some_and(|new| new != version && !self.nodes.is_after_restore(*new))
        });
        let takes_label_back = || {
            let usage = self.label_use(task);
            let labels = reported.labels.as_ref().zip(self.task_labels(task));
            labels.is_some_and(|(old, new)| old.changed_items(&new).iter().any(|name| usage.includes(name)))
        };
        self.nodes.level() >= SAFE_DEFAULTS && (takes_secret_back || takes_label_back())
    }

    /// Whether some task may have another value of a secret than the cluster knows, because of a restore.
    pub fn may_have_lost_value(self, stored: &SecretVersion) -> bool {
        let SecretName { app, name, .. } = &stored.secret;
        let is_in_doubt = |task: &Task| {
            let is_silent = task.status.is_none() || self.nodes.node(task.node).is_none_or(Node::is_disconnected);
            let is_this = |declared: &String| split_declared(&task.app, declared) == (app.as_str(), name.as_str());
            task.secrets.lost.keys().any(is_this) || (is_silent && self.secret_versions(task).keys().any(is_this))
        };
        !self.nodes.is_after_restore(stored.version)
            && (self.nodes.is_waiting_for_old_leases() || self.tasks.iter().any(is_in_doubt))
    }

    /// The secrets that a task's worker must erase: only a lost app version declares them, and they have changed. The
    /// worker gets no new value, or it could obtain any secret by claiming such a version.
    pub(crate) fn secrets_to_erase(self, task: &'a Task) -> impl Iterator<Item = &'a String> {
        let must_erase = move |declared: &str, stored: u64| {
            let newest = self.target_version(task, declared);
            let has_changed = if self.nodes.is_lost_revision(stored) { newest > stored } else { newest != stored };
            has_changed && !self.secret_versions(task).contains_key(declared)
        };
        let unlisted = task.deployment_status().into_iter().flat_map(|reported| &reported.unlisted_secrets);
        unlisted.filter_map(move |(declared, stored)| must_erase(declared, *stored).then_some(declared))
    }

    /// Decides what becomes of a task's lost values when its secrets change. Such a value stays until a wave brings one
    /// from after the restore. A revocation ends it at once.
    pub(super) fn carry_lost_secrets(self, before: SecretResolver<'_>, task: &mut Task, kind: SecretRolloutKind) {
        let has_waves = self.nodes.level() >= KEPT_TASKS;
        for declared in Vec::from_iter(task.secrets.lost.keys().cloned()) {
            let target = self.target_version(task, &declared);
            if target != before.target_version(task, &declared) && (kind.erases() || !has_waves) {
                task.secrets.lost.remove(&declared);
            } else if !(has_waves && self.nodes.is_after_restore(target)) {
                task.secrets.previous.remove(&declared);
            }
        }
    }

    /// Returns the status's task and what it keeps, if it has secret versions or labels that a snapshot restore has lost,
    /// and that are not recorded yet. The status must predate the restore, or it could undo a later change.
    fn unrecorded_secrets(self, worker: NodeId, status: &TaskStatus) -> Option<(&'a Task, HeldSecrets)> {
        let revisions = &self.nodes.lost_history()?.revisions;
        // What the worker runs wins, whatever record the snapshot has of its task.
        let worker_wins = self.nodes.level() >= SAFE_DEFAULTS;
        let is_lost =
            |revision| revisions.contains(&revision) || (worker_wins && self.nodes.is_lost_revision(revision));
        let reported = status.deployment.as_ref().filter(|_| is_lost(status.revision))?;
        let task = self.tasks.get(self.nodes, &status.task).filter(|task| task.node == worker && task.should_run())?;
        let mut held = task.secrets.clone();
        // A wave or a rollback may have given it another of the snapshot's values.
        let keeps_known_values = self.nodes.level() >= KEPT_TASKS && reported.secrets_change.is_none();
        let last_rollout = self.instances.get(&task.instance)?.secret_rollout.as_ref();
        let is_relabelled = !held.previous_labels.is_empty()
            && last_rollout.is_some_and(|last| self.nodes.is_after_restore(last.rollout.revision));
        if held.lost.is_empty() || worker_wins {
            let declared_now = self.secret_versions(task);
            for (declared, version) in reported.secrets.iter().filter(|(name, _)| declared_now.contains_key(*name)) {
                let (target, (app, name)) = (self.target_version(task, declared), split_declared(&task.app, declared));
                let known = self.secrets.find_any_version(app, name, *version).filter(|_| keeps_known_values);
                // The value of a site that the worker has left still goes with the wave of that label.
                let awaits_label =
                    |stored| held.previous.get(declared) == Some(version) && self.is_of_other_site(task, stored);
                let is_known = known.is_some_and(|stored| !awaits_label(stored));
                if target < revisions.start && (is_lost(*version) || is_known) {
                    held.lost.extend((*version != target).then(|| (declared.clone(), *version)));
                    held.previous
                        .retain(|other, _| !(is_known || (worker_wins && !is_relabelled)) || other != declared);
                } else if keeps_known_values && is_lost(*version) && self.previous_secret(task, declared).is_some() {
                    // The secret was put again while the worker was away, and its wave has not come yet.
                    held.lost.insert(declared.clone(), *version);
                }
            }
        }
        // A wave from the snapshot may have continued before the worker's first report.
        let has_had_wave = task.has_labels_since(revisions.end);
        let is_first_report = worker_wins && task.status.as_ref().is_none_or(|known| known.revision < status.revision);
        if let Some(labels) = reported.labels.as_ref().filter(|_| !has_had_wave || is_first_report) {
            self.keep_reported_labels(task, (labels, has_had_wave), &mut held);
        }
        (held != task.secrets && self.nodes.has_deployments()).then_some((task, held))
    }
}

impl Flows {
    /// Records in a worker's tasks the secret versions and labels that the worker reports, but that a snapshot restore
    /// has lost from the cluster.
    pub(crate) fn record_lost_secrets(&mut self, worker: NodeId, reported: &[TaskStatus]) {
        for status in reported {
            if let Some((task, held)) = self.resolver().unrecorded_secrets(worker, status) {
                self.tasks.modify(&task.instance.clone(), worker, |task| task.secrets = held);
            }
        }
    }
}

impl Task {
    /// Tells the operator to put a value again that only the task's worker has.
    pub fn lost_secret_reason(&self) -> Option<String> {
        let declared = self.secrets.lost.keys().find(|declared| !self.secrets.previous.contains_key(*declared))?;
        let (app, name) = split_declared(&self.app, declared);
        Some(format!(
            "it has another value than the restored cluster; run `longshore secret put {app}/{name}` again, with any `--where` that it had"
        ))
    }
}
