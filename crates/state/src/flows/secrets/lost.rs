//! Secret values that a restored cluster cannot send, because the value or the app version that declares it is newer
//! than the snapshot.
//!
//! A task keeps such a value until the secret changes again, because the snapshot's value may have been revoked.

use crate::flows::Flows;
use crate::flows::secrets::resolver::SecretResolver;
use crate::flows::secrets::{HeldSecrets, SecretRolloutKind};
use crate::flows::tasks::Task;
use longshore_wire::NodeId;
use longshore_wire::level::KEPT_TASKS;
use longshore_wire::secret::split_declared;
use longshore_wire::task::TaskStatus;

impl<'a> SecretResolver<'a> {
    /// Whether a status shows secret values that a snapshot restore has lost from the cluster, and that the task's
    /// record does not list yet.
    pub(crate) fn has_unrecorded_secrets(self, worker: NodeId, status: &TaskStatus) -> bool {
        self.unrecorded_secrets(worker, status).is_some()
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
        let reported = status.deployment.as_ref().filter(|_| revisions.contains(&status.revision))?;
        let task = self.tasks.get(self.nodes, &status.task).filter(|task| task.node == worker && task.should_run())?;
        let mut held = task.secrets.clone();
        // A wave or a rollback may have given it another of the snapshot's values.
        let keeps_known_values = self.nodes.level() >= KEPT_TASKS && reported.secrets_change.is_none();
        if held.lost.is_empty() {
            let declared_now = self.secret_versions(task);
            for (declared, version) in reported.secrets.iter().filter(|(name, _)| declared_now.contains_key(*name)) {
                let (target, (app, name)) = (self.target_version(task, declared), split_declared(&task.app, declared));
                let known = self.secrets.find_any_version(app, name, *version).filter(|_| keeps_known_values);
                // The value of a site that the worker has left still goes with the wave of that label.
                let awaits_label =
                    |stored| held.previous.get(declared) == Some(version) && self.is_of_other_site(task, stored);
                let is_known = known.is_some_and(|stored| !awaits_label(stored));
                if target < revisions.start && (revisions.contains(version) || is_known) {
                    held.lost.extend((*version != target).then(|| (declared.clone(), *version)));
                    held.previous.retain(|other, _| !is_known || other != declared);
                } else if keeps_known_values
                    && revisions.contains(version)
                    && self.previous_secret(task, declared).is_some()
                {
                    // The secret was put again while the worker was away, and its wave has not come yet.
                    held.lost.insert(declared.clone(), *version);
                }
            }
        }
        if let Some(labels) = reported.labels.as_ref().filter(|_| !task.has_labels_since(revisions.end)) {
            self.keep_reported_labels(task, labels, &mut held);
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
