//! Predicts what a command would do to the secret values and labels of tasks.

use super::{InstancePlan, SecretPlan};
use crate::event::list_names;
use crate::flows::record::Instance;
use crate::flows::secrets::Halt;
use crate::flows::tasks::Task;
use crate::machine::State;
use longshore_wire::NodeId;
use longshore_wire::secret::split_declared;
use longshore_wire::task::RestartPolicy;
use std::collections::{BTreeMap, BTreeSet};

impl State {
    /// Adds the secret values that differ in `after`, and the restarts that they cause.
    pub(super) fn plan_secret_changes(&self, after: &Self, instance: &Instance, plan: &mut InstancePlan) {
        let is_new_rollout =
            self.flows.instances.get(&instance.name).is_some_and(|it| it.secret_rollout != instance.secret_rollout);
        let mut counted = BTreeSet::from_iter(plan.restart.iter().copied());
        let ending = BTreeSet::from_iter(plan.end.iter().copied());
        let mut deprived = BTreeMap::<_, Vec<String>>::new();
        let mut secrets = BTreeMap::<String, SecretPlan>::new();
        let is_held_back = after.held_back(instance);
        for (task, node) in
            self.flows.placed_tasks(instance).filter(|(task, node)| !task.is_done() && !ending.contains(&node.id))
        {
            if !is_new_rollout
                && after.flows.task(&task.id).is_some_and(|task| after.flows.ended_jobs().is_failed(task))
            {
                continue;
            }
            let current = self.flows.resolver().secret_versions(task);
            for declared in self.flows.apps.declared_secrets(instance, task.running_version()) {
                let Some(target) = after.flows.resolver().final_secret(task, declared) else {
                    if self.flows.resolver().final_secret(task, declared).is_some() {
                        deprived.entry(declared).or_default().push(node.name.clone());
                    }
                    continue;
                };
                let is_retargeted =
                    is_new_rollout || self.flows.resolver().final_secret(task, declared) != Some(target);
                let Some(version) = current.get(declared).filter(|version| **version != target.version) else {
                    continue;
                };
                if !is_retargeted || is_held_back(task) {
                    continue;
                }
                let (app, name) = split_declared(&task.app, declared);
                let secret = format!("{app}/{name}");
                let entry = secrets.entry(secret.clone()).or_insert(SecretPlan { secret, ..SecretPlan::default() });
                entry.tasks += 1;
                let is_replaced = after.flows.secrets.newest(&target.secret) != Some(target)
                    || !instance.withdrawn_secrets.is_empty();
                entry.is_older |= target.version < *version && is_replaced;
                if self.flows.catalog().schedule_of(task).is_none() && counted.insert(node.id) {
                    plan.restart.push(node.id);
                }
            }
        }
        plan.secrets = secrets.into_values().collect();
        for (declared, workers) in deprived {
            let (app, name) = split_declared(&instance.app, declared);
            let (instance, workers) = (&instance.name, list_names(&workers));
            plan.warnings.push(format!("the secret {app}/{name} has no value for {workers} afterwards, so '{instance}' cannot start there again"));
        }
        if is_new_rollout {
            plan.warnings.extend(after.halt_warning(instance));
        }
    }

    /// Adds the tasks on `workers` whose templates read a label that differs in `after`.
    pub(super) fn plan_rendering(&self, after: &Self, workers: &[NodeId], plan: &mut InstancePlan) {
        let counted = BTreeSet::from_iter(plan.end.iter().chain(&plan.restart).copied());
        let Some(is_held_back) = after.flows.instances.get(&plan.instance).map(|it| after.held_back(it)) else {
            return;
        };
        for task in workers.iter().filter_map(|worker| self.flows.tasks.at(&plan.instance, *worker)) {
            let Some((old, new)) = self.nodes().node(task.node).zip(after.nodes().node(task.node)) else { continue };
            let Some(settings) = self.flows.catalog().running_settings(task) else { continue };
            let usage = self.flows.resolver().label_use(task);
            let restarts = settings.schedule.is_none() && settings.restart != RestartPolicy::Never;
            if restarts
                && !new.is_below_floor()
                && task.should_run()
                && !task.is_done()
                && !counted.contains(&task.node)
                && !is_held_back(task)
                && task.labels_on(old).changed_items(&new.merged_labels()).iter().any(|name| usage.includes(name))
            {
                plan.may_restart.push(task.node);
            }
        }
    }

    /// Returns a test for the tasks that keep their values, because others have failed with new ones.
    fn held_back(&self, instance: &Instance) -> impl Fn(&Task) -> bool + use<'_> {
        let (resolver, verdicts) = (self.flows.resolver(), self.flows.verdicts());
        let is_halted = resolver.halt(instance, verdicts).is_some();
        move |earlier| {
            let is_waiting = |task: &Task| resolver.awaits_secrets(task) && !resolver.has_erased_secret(task);
            is_halted
                && self
                    .flows
                    .task(&earlier.id)
                    .is_some_and(|task| is_waiting(task) && !verdicts.fails_with_values(task))
        }
    }

    /// Says that new values reach only the broken tasks for now, if that is so.
    fn halt_warning(&self, instance: &Instance) -> Option<String> {
        let (resolver, verdicts) = (self.flows.resolver(), self.flows.verdicts());
        let Halt { task, worker } = resolver.halt(instance, verdicts)?;
        let mut placed = self.flows.placed_tasks(instance);
        placed.find(|(task, _)| resolver.awaits_secrets(task) && !verdicts.fails_with_values(task))?;
        Some(format!(
            "task {task} on '{}' {}. To continue, correct its value, or repair or stop it and set that value again",
            self.nodes().node_name(worker),
            Halt::REASON
        ))
    }
}
