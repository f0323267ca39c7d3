//! Finds the worker on which an exclusive instance last ran, and which therefore has its newest data, from the
//! revisions that workers report after a restore.

use super::instance_of;
use crate::flows::Flows;
use crate::flows::options::{Distribution, WhenLost};
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use crate::nodes::cluster::LastRun;
use longshore_wire::NodeId;
use longshore_wire::level::{KEPT_TASKS, SAFE_DEFAULTS};
use longshore_wire::task::TaskStatus;

impl Flows {
    /// Records the reported runs that started after the restored snapshot, and that this worker has their newest data.
    pub(crate) fn record_lost_runs(&mut self, worker: NodeId, reported: &[TaskStatus]) {
        for status in reported {
            if !self.restored_tasks().is_later_run(worker, status) {
                continue;
            }
            let name = instance_of(&status.task);
            let key = self.restored_tasks().run_key(status);
            let is_active = self
                .instances
                .get(name)
                .is_some_and(|instance| instance.desired_state != DesiredInstanceState::Stopped);
            let is_unmanaged =
                !is_active && self.level() >= KEPT_TASKS && self.restored_tasks().is_unmanaged(worker, status);
            if let Some(lost) = self.nodes_mut().lost_history_mut() {
                // One key stands for all the sites of an instance that the snapshot lacks.
                let is_unmanaged =
                    is_unmanaged || lost.newest.get(key).is_some_and(|run| run.is_unmanaged && !is_active);
                let run = LastRun { revision: status.revision, unplaced: (!is_active).then_some(worker), is_unmanaged };
                lost.newest.insert(key.to_owned(), run);
            }
            if is_active {
                self.move_task_to_data(name, worker);
            }
        }
    }

    /// Called when an instance starts. If exclusive tasks of it still run from before the restore, it adopts them.
    pub(crate) fn await_unmanaged_tasks(&mut self, instance: &mut Instance) {
        let Some(lost) = self.nodes_mut().lost_history_mut() else { return };
        let is_own = |key: &str| key == instance.name || key.rsplit_once('-').is_some_and(|it| it.0 == instance.name);
        let runs = lost.newest.iter_mut().filter(|(key, _)| is_own(key));
        let has_tasks = runs.fold(false, |found, (_, run)| std::mem::take(&mut run.is_unmanaged) || found);
        if has_tasks && instance.on != Distribution::All && instance.when_lost == WhenLost::Wait {
            instance.adopt_after = Some(lost.revisions.start - 1);
        }
    }

    /// Called when an instance starts, to prefer the worker on which it ran between the restored snapshot and the
    /// restore.
    pub(crate) fn prefer_lost_run_worker(&mut self, name: &str) {
        if let Some(worker) =
            self.nodes_mut().lost_history_mut().and_then(|lost| lost.newest.get_mut(name)?.unplaced.take())
            && self.restored_tasks().may_have_run(worker, name)
        {
            // The instance ran on that worker, so an operator must have released any other pin.
            let mut pinned_nodes = Vec::new();
            if let Some(instance) = self.instances.get(name).filter(|instance| instance.is_singleton()) {
                pinned_nodes.extend(self.grouping().vacant_locations(instance).iter().map(|location| location.node));
            }
            for node in pinned_nodes {
                self.locations.unpin(name, node);
            }
            self.record_lost_run_data(name, worker);
        }
    }

    /// Moves the instance's task to `worker` if it has not been granted a lease yet. Otherwise the task may have
    /// written data of its own, so it only gets a note and the operator must choose.
    fn move_task_to_data(&mut self, name: &str, worker: NodeId) {
        let (Some(instance), Some(node)) = (self.instances.get(name), self.nodes().node(worker)) else { return };
        if self.tasks.at(name, worker).is_some() {
            return;
        }
        let mut moved = Task::new(instance, node, self.nodes().last_revision + 1);
        self.new_tasks().initialize(instance, &mut moved);
        let note = format!("data from after the restored snapshot is on '{}'", node.name);
        if !self.restored_tasks().has_one_task(instance) {
            // The report does not say which task this one replaced, so all of its group get the note.
            let group = instance.group_of(node);
            let holders =
                self.tasks.of_instance(name).filter(|task| self.grouping().task_group(instance, task) == group);
            for holder in holders.map(|task| task.node).collect::<Vec<_>>() {
                self.tasks.modify(name, holder, |task| task.data_note = Some(note.clone()));
            }
            return;
        }
        let holder = self.tasks.of_instance(name).find(|task| task.should_run() && !task.is_done());
        match holder.map(|task| (task.node, task.leased && self.nodes().is_waiting_for_old_leases())) {
            Some((holder, true)) => {
                self.remove_task(name, holder);
                // The instance has left that worker since, so an operator must have released its pin.
                if self.level() >= SAFE_DEFAULTS {
                    self.locations.unpin(name, holder);
                }
                self.nodes_mut().last_revision = moved.revision;
                self.tasks.insert(moved);
            }
            Some((holder, false)) => self.tasks.modify(name, holder, |task| task.data_note = Some(note)),
            None => {}
        }
        self.record_lost_run_data(name, worker);
    }

    /// Records that `worker` has the data of an `--on one` instance, because it ran there after the restored snapshot.
    fn record_lost_run_data(&mut self, name: &str, worker: NodeId) {
        if let Some(instance) = self.instances.get(name).filter(|instance| instance.on == Distribution::One) {
            let app = instance.app.clone();
            // Recording a location cannot fail.
            let _ = self.data_recorder().set_data_location((name.to_owned(), app, worker), true);
        }
    }
}
