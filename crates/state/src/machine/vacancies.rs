//! Follows what a command has done to the sites of instances.

use crate::diff::{Changed, changed_values};
use crate::flows::Flows;
use crate::flows::tasks::Task;
use crate::flows::vacancies::Selectable;
use crate::machine::State;
use crate::outcome::ApplyContext;
use longshore_wire::level::SITE_PROBLEMS;
use std::collections::BTreeSet;

impl State {
    /// Records the vacancies and failed runs that show in the difference which a command has made.
    pub(super) fn track_sites(&mut self, ctx: ApplyContext, before: &Flows, changed_tasks: &[Changed<'_, Task>]) {
        if self.level() < SITE_PROBLEMS {
            return;
        }
        let nodes = self.nodes().by_id.clone();
        let changed_nodes = Vec::from_iter(changed_values(&before.nodes().by_id, &nodes));
        let mut affected = BTreeSet::new();
        // By the time that the placer ends these tasks, the labels with which they ran are gone.
        for (old, new) in changed_nodes.iter().filter_map(|(old, new)| old.zip(*new)) {
            if Selectable::of(old) != Selectable::of(new) {
                for task in before.tasks_ended_by_labels(old, new) {
                    self.flows.record_vacancy(task, old, ctx.now_ms);
                }
                affected.extend(before.tasks.on(old.id).map(|task| task.instance.as_str()));
            }
        }
        let is_assigned = |task: Option<&Task>| task.is_some_and(|task| task.assigned);
        for &(old, new) in changed_tasks {
            let Some(task) = new.or(old) else { continue };
            self.flows.track_run(task);
            if is_assigned(old) != is_assigned(new) {
                affected.insert(&task.instance);
                if let Some((ended, worker)) = old.zip(before.nodes().node(task.node)) {
                    self.flows.record_vacancy(ended, worker, ctx.now_ms);
                }
            }
        }
        for removed in changed_nodes.iter().filter(|(_, new)| new.is_none()).filter_map(|(old, _)| *old) {
            let successor = self.auth().replaced_worker(removed.id).and_then(|replaced| replaced.successor);
            self.flows.vacancies.move_worker(removed.id, successor);
            self.flows.failed_runs.move_worker(removed.id, successor);
        }
        self.forget_sites_of_ended_instances(before);
        for name in affected {
            self.flows.fill_vacancies(name);
        }
    }

    fn forget_sites_of_ended_instances(&mut self, before: &Flows) {
        let instances = self.flows.instances.by_name.clone();
        for change in changed_values(&before.instances.by_name, &instances) {
            match change {
                (Some(old), None) => {
                    self.flows.vacancies.remove_instance(&old.name);
                    self.flows.failed_runs.remove_instance(&old.name);
                }
                (Some(old), Some(new)) if new.is_stopped() && !old.is_stopped() => {
                    self.flows.vacancies.remove_instance(&old.name);
                }
                _ => {}
            }
        }
    }
}
