//! Keeps values that have failed from reaching further tasks, whichever command or event would bring them.

use super::rollout::{EndedValues, SecretRollout, SecretRolloutKind};
use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::rollout::{Baseline, RolloutState, Turn, TurnResult};
use crate::flows::secrets::resolver::SecretResolver;
use crate::flows::tasks::Task;
use crate::flows::verdict::Verdicts;
use longshore_wire::deployment::Phase;
use longshore_wire::level::{SAFE_DEFAULTS, VALUE_WAVES};
use longshore_wire::secret::split_declared;
use longshore_wire::verdict::Verdict;
use longshore_wire::{NodeId, TaskId};
use std::collections::BTreeSet;

/// More tasks of an instance have failed with new values than `max_failures` allows, and have not recovered. Until they
/// do, only they get further values.
#[derive(Debug, Clone)]
pub(crate) struct Halt {
    /// One of those tasks.
    pub(crate) task: TaskId,
    pub(crate) worker: NodeId,
}

impl Halt {
    /// Continues a sentence that starts with the task's name.
    pub(crate) const REASON: &str = "has failed with new values, so the other tasks keep theirs";
}

impl SecretRollout {
    /// Whether it has failed, or has too many failures for the other tasks to catch up. Those of ended tasks may be from
    /// a rollout that it has replaced.
    pub fn holds_values_back(&self) -> bool {
        let ended = if self.kind == SecretRolloutKind::Rollback { 0 } else { self.ended_failures().count() };
        self.rollout.state == RolloutState::Failed
            || self.rollout.failures.max(ended) > self.rollout.options.max_failures
    }

    pub(crate) fn is_unproven(&self) -> bool {
        self.holds_values_back() || self.rollout.state == RolloutState::Running
    }

    /// The tasks that have ended while they were down with new values.
    fn ended_failures(&self) -> impl Iterator<Item = (NodeId, &TaskId, &BTreeSet<String>)> {
        self.ended
            .iter()
            .filter_map(|(worker, ended)| ended.failure.as_ref().map(|(task, names)| (*worker, task, names)))
    }

    /// Stops counting the ended tasks whose values an operator has changed or repeated.
    pub(super) fn forget_failures(&mut self, is_named: impl Fn(&String) -> bool) {
        let named = self.ended_failures().filter(|(.., names)| names.iter().any(&is_named));
        for worker in Vec::from_iter(named.map(|(worker, ..)| worker)) {
            self.ended.entry(worker).or_default().failure = None;
        }
    }
}

impl Verdicts<'_> {
    /// Whether a wave has given a working task new values, with which it has neither worked nor failed yet.
    pub(crate) fn is_trying_values(self, task: &Task) -> bool {
        matches!(task.turns.secrets, Some(Turn { baseline: Baseline::Working, result: None, .. }))
            && task.should_run()
            && (task.is_changing_secrets() || self.of(task) == Verdict::Pending)
            && !self.fails_with_values(task)
    }

    /// Whether a task worked until a wave gave it new secret values or labels, and has not worked with any since.
    pub(crate) fn fails_with_values(self, task: &Task) -> bool {
        let Some(Turn { baseline: Baseline::Working, result, recovered_ms: None, .. }) = task.turns.secrets else {
            return false;
        };
        let change = task.deployment_status().and_then(|reported| reported.secrets_change.as_ref());
        let is_unprepared = change.is_some_and(|change| change.phase == Phase::PrepareFailed);
        let is_down = match result {
            Some(TurnResult::Failed) => !self.works(task) || task.is_changing_secrets(),
            None => self.of(task).is_failing(),
            Some(_) => return false,
        };
        task.should_run() && (is_down || is_unprepared)
    }
}

impl SecretResolver<'_> {
    /// A rollback is never halted, because it returns to values that have worked.
    pub(crate) fn halt(self, instance: &Instance, verdicts: Verdicts<'_>) -> Option<Halt> {
        let last = instance.secret_rollout.as_ref().filter(|last| last.kind != SecretRolloutKind::Rollback)?;
        if self.nodes.level() < VALUE_WAVES {
            return None;
        }
        let failing = self.tasks.assigned(instance).filter(|task| verdicts.fails_with_values(task));
        let ended = last.ended_failures().map(|(worker, task, _)| (worker, task));
        let mut all = failing.map(|task| (task.node, &task.id)).chain(ended);
        all.nth(last.rollout.options.max_failures).map(|(worker, task)| Halt { task: task.clone(), worker })
    }

    /// Gives a new task the values from before those that have failed on other tasks.
    pub(crate) fn withhold_failed_values(self, instance: &Instance, task: &mut Task) {
        let Some((last, node)) = instance.secret_rollout.as_ref().zip(self.nodes.node(task.node)) else { return };
        let is_replaced =
            |worker: NodeId| self.auth.replaced_worker(worker).is_some_and(|it| it.successor == Some(node.id));
        // A replacement has the labels of the old machine, so it also keeps what that has kept.
        let of_replaced = || {
            let mut replaced = last.ended.iter().filter(|(worker, _)| is_replaced(**worker));
            replaced.next().filter(|_| self.nodes.level() >= SAFE_DEFAULTS).map(|(_, ended)| ended)
        };
        let ended = last.ended.get(&task.node).or_else(of_replaced);
        let was_waiting = ended.is_some_and(|ended| ended.was_waiting);
        if self.gets_labels_in_waves(task.node)
            && (last.is_unproven() || was_waiting)
            && let Some(EndedValues { labels, .. }) = ended
            // A task of another group has that group's data, so it must not run with the labels of the earlier one.
            && !task.group.pairs().any(|(name, _)| labels.get(&name).is_some_and(|text| text != task.group.item(&name)))
        {
            let (current, usage) = (node.merged_labels(), self.label_use(task));
            // Previous labels would admit the previous site's secret values, which a new task must not get.
            let own = task.secrets.previous.keys().filter(|declared| self.previous_secret(task, declared).is_some());
            let own = Vec::from_iter(own.cloned());
            task.secrets.previous.retain(|declared, _| own.contains(declared));
            task.secrets.previous_labels.clone_from(labels);
            task.secrets.previous_labels.retain(|name, text| usage.includes(name) && current.item(name) != text);
        }
        let is_held = last.holds_values_back() || (was_waiting && last.rollout.state == RolloutState::Complete);
        if self.nodes.level() < VALUE_WAVES || last.kind == SecretRolloutKind::Rollback || !is_held {
            return;
        }
        for declared in self.apps.declared_secrets(instance, task.version) {
            let (app, name) = split_declared(&task.app, declared);
            let own = ended.and_then(|ended| self.secrets.find_version(app, name, node, *ended.secrets.get(declared)?));
            let worked = own.or_else(|| self.secrets.resolve_newest(app, name, node, &last.rollback_withdraws));
            // A site's first value is not replaced by the app-wide one, which may be a mere sample.
            if let Some((worked, newest)) = worked.zip(self.target_secret(task, declared))
                && worked.secret == newest.secret
                && worked.version < newest.version
            {
                task.secrets.previous.entry(declared.clone()).or_insert(worked.version);
            }
        }
    }
}

impl Flows {
    /// Remembers the values of a task that is ending while newer ones are unproven, for the next task on its worker.
    pub(crate) fn retain_values(&mut self, name: &str, worker: NodeId) {
        let last = self.instances.get(name).and_then(|instance| instance.secret_rollout.as_ref());
        let Some((last, task)) = last.zip(self.tasks.at(name, worker)).filter(|_| self.level() >= VALUE_WAVES) else {
            return;
        };
        let was_waiting = task.secrets.has_previous();
        if !last.is_unproven() && !was_waiting && !last.ended.contains_key(&worker) {
            return;
        }
        let labels = task.secrets.previous_labels.clone();
        let mut ended = EndedValues { labels, was_waiting, ..EndedValues::default() };
        // A worker that cannot start a task with its new labels has kept the previous ones.
        let reported = task.deployment_status().and_then(|reported| reported.labels.as_ref());
        if let Some((reported, sent)) = reported.zip(self.resolver().task_labels(task)) {
            let rejected = reported.changed_items(&sent).into_iter();
            ended.labels.extend(rejected.map(|name| (name.clone(), reported.item(&name).to_owned())));
        }
        let has_failed = task.turns.secrets.is_some_and(|turn| {
            turn.result.is_none_or(|result| result == TurnResult::Failed) && turn.recovered_ms.is_none()
        });
        if !has_failed {
            ended.secrets = self.resolver().secret_versions(task);
        } else if task.turns.secrets.is_some_and(|turn| turn.result.is_none()) {
            // Its own values are unproven, but those that it has not been given may be the ones that have failed.
            ended.secrets.clone_from(&task.secrets.previous);
        }
        let was_broken = |turn: Turn| turn.baseline == Baseline::Working && turn.result.is_some();
        if has_failed && last.kind.adds() && task.turns.secrets.is_some_and(was_broken) {
            ended.failure = Some((task.id.clone(), &last.secrets | &last.labels));
        }
        self.instances.modify(name, |instance| {
            if let Some(last) = &mut instance.secret_rollout {
                last.ended.insert(worker, ended);
            }
        });
    }
}
