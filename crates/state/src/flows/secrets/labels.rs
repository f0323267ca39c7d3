//! Gives a worker's new labels to its tasks in the waves of [`rollout`](super::rollout). Selectors see them at once.
//!
//! A task keeps each label that its templates read, and each secret value that its labels had selected, until its wave.

use super::rollout::{HeldLabels, HeldSecrets, SecretRolloutKind, ValueChange};
use crate::diff::changed_values;
use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::rollout::RolloutState;
use crate::flows::secrets::resolver::SecretResolver;
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::outcome::ApplyContext;
use longshore_wire::deployment::NO_SECRET_VALUE;
use longshore_wire::labels::LabelUse;
use longshore_wire::level::{SAFE_DEFAULTS, VALUE_WAVES};
use longshore_wire::secret::split_declared;
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::{Labels, NodeId};
use std::collections::{BTreeMap, BTreeSet};

impl SecretResolver<'_> {
    /// An older worker renders its templates as soon as it has new labels.
    pub(crate) fn gets_labels_in_waves(self, worker: NodeId) -> bool {
        self.nodes.level() >= VALUE_WAVES
            && self.nodes.node(worker).is_some_and(|it| it.supported_level() >= VALUE_WAVES)
    }

    /// The labels that any version reads which the task's worker may start.
    pub(crate) fn label_use(self, task: &Task) -> LabelUse {
        let mut usage = LabelUse::default();
        let Some(instance) = self.instances.get(&task.instance) else { return usage };
        for version in BTreeSet::from_iter(task.versions().chain([task.running_version()])) {
            // A restore may have lost the version.
            usage.add(self.apps.flow_of(instance, version).map_or(LabelUse::ANY, |(app, flow)| {
                LabelUse::of(&flow.settings, app.details.file_labels.get(&instance.flow))
            }));
        }
        usage
    }

    /// The value of [`TaskSpec::labels`](longshore_wire::task::TaskSpec::labels).
    pub(crate) fn task_labels(self, task: &Task) -> Option<Labels> {
        if !self.gets_labels_in_waves(task.node) || self.label_use(task).is_empty() {
            return None;
        }
        Some(task.labels_on(self.nodes.node(task.node)?))
    }

    /// Whether a task's worker has been sent other labels than those that the task runs with.
    pub fn has_rejected_labels(self, task: &Task) -> bool {
        let reported = task.current_status().and_then(|status| status.deployment.as_ref()?.labels.as_ref());
        reported.zip(self.task_labels(task)).is_some_and(|(reported, sent)| {
            let usage = self.label_use(task);
            reported.changed_items(&sent).iter().any(|name| usage.includes(name))
        })
    }

    /// See [`Deployment::secrets_fit_previous_labels`](longshore_wire::deployment::Deployment).
    pub(crate) fn secrets_fit_previous_labels(self, task: &Task) -> bool {
        let reported = task.deployment_status().and_then(|reported| reported.labels.as_ref());
        let Some((reported, node)) = reported.zip(self.nodes.node(task.node)) else { return false };
        let Some(instance) = self.instances.get(&task.instance) else { return false };
        let changed = reported.changed_items(&node.merged_labels());
        if changed.is_empty() || node.supported_level() < SAFE_DEFAULTS {
            return false;
        }
        let items =
            HeldLabels::from_iter(changed.into_iter().map(|name| (name.clone(), reported.item(&name).to_owned())));
        let previous = Node { set_labels: node.set_labels.with_items(&items).into(), ..node.clone() };
        self.apps.declared_secrets(instance, task.running_version()).all(|declared| {
            let (app, name) = split_declared(&task.app, declared);
            let resolve = |node| self.secrets.resolve_newest(app, name, node, &instance.withdrawn_secrets);
            resolve(&previous) == resolve(node)
        })
    }

    /// Whether a task would render its worker's new labels at once, because it has yet to be sent those that it keeps.
    fn awaits_previous_labels(self, worker: NodeId, reported: &[TaskStatus]) -> bool {
        reported.iter().any(|status| {
            let task = self.tasks.get(self.nodes, &status.task).filter(|task| task.node == worker);
            task.is_some_and(|task| {
                !task.secrets.previous_labels.is_empty()
                    && self.awaits_secrets(task)
                    && status.deployment.as_ref().is_some_and(|it| it.labels.is_none())
                    && (status.revision, status.update) < (task.revision, task.update)
            })
        })
    }

    /// Makes a task keep the labels with which it runs according to a status from before a restore.
    pub(super) fn keep_reported_labels(
        self,
        task: &Task,
        (reported, has_had_wave): (&Labels, bool),
        held: &mut HeldSecrets,
    ) {
        let Some((expected, node)) = self.task_labels(task).zip(self.nodes.node(task.node)) else { return };
        let (usage, current) = (self.label_use(task), node.merged_labels());
        let last = self.instances.get(&task.instance).and_then(|instance| instance.secret_rollout.as_ref());
        let is_set_since_restore = |name: &String| {
            last.is_some_and(|last| last.labels.contains(name) && self.nodes.is_after_restore(last.rollout.revision))
        };
        let is_kept = |name: &String| usage.includes(name) && !(has_had_wave && is_set_since_restore(name));
        for name in expected.changed_items(reported).into_iter().filter(is_kept) {
            let text = reported.item(&name).to_owned();
            // A label that an operator has set since the restore still gets its wave.
            let is_awaited = held.previous_labels.remove(&name).is_some() && is_set_since_restore(&name);
            held.lost_labels.remove(&name);
            if current.item(&name) != text {
                (if is_awaited { &mut held.previous_labels } else { &mut held.lost_labels }).insert(name, text);
            }
        }
    }
}

impl Task {
    pub(crate) fn labels_on(&self, node: &Node) -> Labels {
        node.merged_labels().with_items(self.secrets.previous_labels.iter().chain(&self.secrets.lost_labels))
    }

    /// Whether a wave has given the task its labels at this revision or later.
    pub(super) fn has_labels_since(&self, revision: u64) -> bool {
        self.deployment.as_ref().and_then(|record| record.secret_update).is_some_and(|it| it.revision >= revision)
    }

    /// The names of the changed labels that the task gets with its wave.
    pub fn outdated_labels(&self) -> impl Iterator<Item = &str> {
        self.secrets.previous_labels.keys().map(String::as_str)
    }

    /// The arguments of `node label` that tell a restored cluster which labels the task runs with.
    pub fn lost_label_edits(&self) -> Vec<String> {
        let edit = |(name, text): (&String, &String)| if text.is_empty() { format!("{name}-") } else { text.clone() };
        self.secrets.lost_labels.iter().map(edit).collect()
    }
}

impl Flows {
    /// Starts the waves for the workers whose labels differ from `before`. A command that names labels for some workers
    /// also retries those labels if it changes nothing.
    pub(crate) fn roll_out_labels(
        &mut self,
        ctx: ApplyContext,
        before: &Self,
        (workers, named): (&[NodeId], &BTreeSet<String>),
    ) {
        let mut relabelled = BTreeSet::from_iter(workers.iter().copied());
        let mut downgraded = Vec::new();
        for (old, new) in
            changed_values(&before.nodes().by_id, &self.nodes().by_id).filter_map(|(old, new)| old.zip(new))
        {
            if new.level < old.level && !self.resolver().gets_labels_in_waves(new.id) {
                downgraded.push(new.id);
            } else if self.nodes().has_other_labels(before.nodes(), new.id) {
                relabelled.insert(new.id);
            }
        }
        relabelled.retain(|worker| self.resolver().gets_labels_in_waves(*worker));
        let mut by_instance = BTreeMap::<String, BTreeSet<String>>::new();
        let tasks = relabelled.iter().chain(&downgraded).flat_map(|worker| self.tasks.desired_on(*worker));
        for mut task in tasks.filter(|task| !task.is_done() && !task.unconfirmed).cloned().collect::<Vec<_>>() {
            if !relabelled.contains(&task.node) {
                self.drop_previous_labels(ctx, &mut task);
            } else if let Some(names) = self.keep_previous_labels(ctx, before, &mut task, named) {
                by_instance.entry(task.instance.clone()).or_default().extend(names);
            }
            if self.tasks.at(&task.instance, task.node) != Some(&task) {
                self.tasks.insert(task);
            }
        }
        for (name, labels) in by_instance {
            let Some(instance) = self.instances.get(&name).cloned() else { continue };
            let (secrets, rollback_withdraws) = (BTreeSet::new(), instance.withdrawn_secrets.clone());
            let change = ValueChange { kind: SecretRolloutKind::Label, secrets, labels, rollback_withdraws };
            self.roll_out_values(ctx, instance, change);
        }
    }

    /// Records in a task the values that it had in `before`. Returns the labels for which its instance needs a rollout.
    fn keep_previous_labels(
        &mut self,
        ctx: ApplyContext,
        before: &Self,
        task: &mut Task,
        named: &BTreeSet<String>,
    ) -> Option<BTreeSet<String>> {
        let earlier = before.tasks.at(&task.instance, task.node)?;
        let (old_node, node) = before.nodes().node(task.node).zip(self.nodes().node(task.node))?;
        let (kept, current) = (earlier.labels_on(old_node), node.merged_labels());
        let mut names = old_node.merged_labels().changed_items(&current);
        names.extend(named.iter().cloned());
        let usage = self.resolver().label_use(task);
        let selects_secrets = self.keep_selected_secrets(before, earlier, task);
        names.retain(|name| selects_secrets || usage.includes(name) || task.secrets.previous_labels.contains_key(name));
        for name in &names {
            task.secrets.lost_labels.remove(name);
            task.secrets.previous_labels.insert(name.clone(), kept.item(name).to_owned());
        }
        task.secrets.previous_labels.retain(|name, text| current.item(name) != text);
        let gains_value = self.resolver().secret_versions(task) != before.resolver().secret_versions(earlier);
        if self.ended_jobs().is_failed(task) {
            // A new revision would run it again.
            task.secrets = Default::default();
            return None;
        }
        let has_no_process = task.status.is_none() || (gains_value && task.state() != TaskState::Running);
        if has_no_process && (gains_value || task.secrets != earlier.secrets) {
            task.secrets.previous_labels.clear();
            let resolver = self.resolver();
            task.secrets.previous.retain(|declared, _| {
                resolver.target_version(earlier, declared) == before.resolver().target_version(earlier, declared)
            });
            task.update_secrets(self.next_revision(ctx));
        } else if gains_value {
            task.update_secrets(self.next_revision(ctx));
        } else if task.secrets != earlier.secrets && task.deployment_status().is_some_and(|it| it.labels.is_none()) {
            task.update = self.next_revision(ctx);
        }
        let last = self.instances.get(&task.instance)?.secret_rollout.as_ref();
        let is_retry = last.is_some_and(|last| last.holds_values_back() && !last.labels.is_disjoint(&names));
        let is_waiting = names.iter().any(|name| task.secrets.previous_labels.contains_key(name));
        (is_waiting || is_retry).then_some(names)
    }

    /// Records the secret values that a task's earlier labels have selected. Returns whether the new ones select others.
    fn keep_selected_secrets(&self, before: &Self, earlier: &Task, task: &mut Task) -> bool {
        let mut has_changed = false;
        for (declared, version) in before.resolver().secret_versions(earlier) {
            let target = self.resolver().target_version(task, &declared);
            if target == before.resolver().target_version(earlier, &declared) {
                continue;
            }
            // A label that is only repeated after a restore must not bring the snapshot's value back.
            let was_of_no_site =
                before.resolver().target_secret(earlier, &declared).is_none_or(|it| it.secret.selector.is_empty());
            if self.level() >= SAFE_DEFAULTS
                && task.secrets.lost.contains_key(&declared)
                && !self.nodes().is_after_restore(target)
                && (was_of_no_site || !earlier.secrets.lost_labels.is_empty())
            {
                task.secrets.lost.retain(|other, kept| *other != declared || *kept != target);
                continue;
            }
            has_changed = true;
            task.secrets.lost.remove(&declared);
            if version == NO_SECRET_VALUE || version == target {
                task.secrets.previous.remove(&declared);
            } else {
                task.secrets.previous.insert(declared, version);
            }
        }
        has_changed
    }

    /// Ends the wait of a task whose worker has returned to a release that renders its current labels.
    fn drop_previous_labels(&mut self, ctx: ApplyContext, task: &mut Task) {
        let versions = self.resolver().secret_versions(task);
        task.secrets.previous_labels.clear();
        task.secrets.lost_labels.clear();
        if self.resolver().secret_versions(task) != versions {
            task.update_secrets(self.next_revision(ctx));
        }
    }

    /// Whether a worker must not get its new labels yet, because one of the reported tasks would restart with them.
    pub fn must_withhold_labels(&self, worker: NodeId, reported: &[TaskStatus]) -> bool {
        self.grouping().must_withhold_labels(worker, reported)
            || self.resolver().awaits_previous_labels(worker, reported)
    }

    /// Whether the instance's last change is a label that has failed or is rolling out, which only `node label` can undo.
    pub fn has_unfinished_labels(&self, instance: &Instance) -> bool {
        instance.secret_rollout_if_latest().is_some_and(|last| {
            let is_waiting = || self.tasks.assigned(instance).any(|task| !task.secrets.previous_labels.is_empty());
            last.rollout.state != RolloutState::Complete && (last.secrets.is_empty() || is_waiting())
        })
    }
}
