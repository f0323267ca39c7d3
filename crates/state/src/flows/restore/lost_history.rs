//! Finds the worker on which an exclusive instance last ran, and which therefore has its newest data, from the
//! revisions that workers report after a restore.

use super::instance_of;
use crate::flows::Flows;
use crate::flows::options::Distribution;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use crate::nodes::cluster::{LastRun, LostHistory};
use longshore_wire::NodeId;
use longshore_wire::level::INCIDENTS;
use longshore_wire::task::TaskStatus;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of instances for which runs from after a restored snapshot are tracked. The names come from workers,
/// so the map must be bounded.
const MAX_TRACKED_INSTANCES: usize = 4096;
/// Maximum number of earlier restores whose lost revisions are kept apart. The oldest two are then merged.
const MAX_EARLIER_RESTORES: usize = 64;

impl Flows {
    /// Starts tracking the runs that happened between a snapshot and its restore. Must run after the revision counter
    /// has jumped from `snapshot_revision`.
    pub(crate) fn start_lost_history(&mut self, snapshot_revision: u64) {
        let revisions = snapshot_revision + 1..self.nodes().last_revision;
        let mut earlier_revisions = Vec::new();
        if self.level() >= INCIDENTS {
            earlier_revisions.extend(self.lost_revisions().cloned());
        }
        if earlier_revisions.len() > MAX_EARLIER_RESTORES {
            let oldest = earlier_revisions.remove(0);
            earlier_revisions[0].start = oldest.start;
        }
        if self.tracks_data()
            && let Some(cluster) = self.nodes_mut().cluster.as_mut().map(Arc::make_mut)
        {
            cluster.lost_history = Some(LostHistory { revisions, earlier_revisions, newest: BTreeMap::new() });
        }
    }

    /// Whether a revision was issued after a snapshot that has been restored since.
    pub fn is_lost_revision(&self, revision: u64) -> bool {
        self.lost_revisions().any(|lost| lost.contains(&revision))
    }

    fn lost_revisions(&self) -> impl Iterator<Item = &Range<u64>> {
        let history = self.cluster().and_then(|cluster| cluster.lost_history.as_ref());
        history.into_iter().flat_map(|lost| lost.earlier_revisions.iter().chain([&lost.revisions]))
    }

    /// Whether the status is of a run that started between a snapshot and its restore, and is newer than any such run
    /// reported so far.
    pub(super) fn is_later_run(&self, worker: NodeId, status: &TaskStatus) -> bool {
        let Some(lost) = self.cluster().and_then(|cluster| cluster.lost_history.as_ref()) else { return false };
        let name = instance_of(&status.task);
        lost.revisions.contains(&status.revision)
            && self.may_have_run(worker, name)
            && self.instance(name).is_none_or(|instance| instance.on != Distribution::All)
            && lost
                .newest
                .get(self.run_key(status))
                .map_or(lost.newest.len() < MAX_TRACKED_INSTANCES, |last| last.revision < status.revision)
    }

    /// The key under which runs are compared. The tasks of `--on one` replace each other, so they share the instance's
    /// key. Other tasks run concurrently, and are keyed by task id.
    fn run_key<'a>(&self, status: &'a TaskStatus) -> &'a str {
        let name = instance_of(&status.task);
        if self.instance(name).is_none_or(Instance::is_singleton) { name } else { status.task.as_str() }
    }

    /// Records the reported runs that started after the restored snapshot, and that this worker has their newest data.
    pub(crate) fn record_lost_runs(&mut self, worker: NodeId, reported: &[TaskStatus]) {
        for status in reported {
            if !self.is_later_run(worker, status) {
                continue;
            }
            let name = instance_of(&status.task);
            let key = self.run_key(status);
            let is_active =
                self.instance(name).is_some_and(|instance| instance.desired_state != DesiredInstanceState::Stopped);
            if let Some(lost) = self.lost_history_mut() {
                lost.newest.insert(
                    key.to_owned(),
                    LastRun { revision: status.revision, unplaced: (!is_active).then_some(worker) },
                );
            }
            if is_active {
                self.move_task_to_data(name, worker);
            }
        }
    }

    /// Called when an instance starts, to prefer the worker on which it ran between the restored snapshot and the
    /// restore.
    pub(crate) fn prefer_lost_run_worker(&mut self, name: &str) {
        if let Some(worker) = self.lost_history_mut().and_then(|lost| lost.newest.get_mut(name)?.unplaced.take())
            && self.may_have_run(worker, name)
        {
            // The instance ran on that worker, so an operator must have released any other pin.
            let mut pinned_nodes = Vec::new();
            if let Some(instance) = self.instance(name).filter(|instance| instance.is_singleton()) {
                pinned_nodes.extend(self.vacant_locations(instance).iter().map(|location| location.node));
            }
            for node in pinned_nodes {
                self.unpin(name, node);
            }
            self.record_lost_run_data(name, worker);
        }
    }

    /// Moves the instance's task to `worker` if it has not been granted a lease yet. Otherwise the task may have
    /// written data of its own, so it only gets a note and the operator must choose.
    fn move_task_to_data(&mut self, name: &str, worker: NodeId) {
        let (Some(instance), Some(node)) = (self.instance(name), self.nodes().node(worker)) else { return };
        if self.task_at(name, worker).is_some() {
            return;
        }
        let mut moved = Task::new(instance, node, self.nodes().last_revision + 1);
        self.initialize_task(instance, &mut moved);
        let note = format!("data from after the restored snapshot is on '{}'", node.name);
        if !instance.is_singleton() {
            // The report does not say which task this one replaced, so all of its group get the note.
            let group = instance.group_of(node);
            let holders = self.tasks_of_instance(name).filter(|task| self.task_group(instance, task) == group);
            for holder in holders.map(|task| task.node).collect::<Vec<_>>() {
                self.modify_task(name, holder, |task| task.data_note = Some(note.clone()));
            }
            return;
        }
        let holder = self.tasks_of_instance(name).find(|task| task.should_run() && !task.is_done());
        match holder.map(|task| (task.node, task.leased && self.is_waiting_for_old_leases())) {
            Some((holder, true)) => {
                self.remove_task(name, holder);
                self.nodes_mut().last_revision = moved.revision;
                self.insert_task(moved);
            }
            Some((holder, false)) => self.modify_task(name, holder, |task| task.data_note = Some(note)),
            None => {}
        }
        self.record_lost_run_data(name, worker);
    }

    /// Records that `worker` has the data of an `--on one` instance, because it ran there after the restored snapshot.
    fn record_lost_run_data(&mut self, name: &str, worker: NodeId) {
        if let Some(instance) = self.instance(name).filter(|instance| instance.on == Distribution::One) {
            let app = instance.app.clone();
            // Recording a location cannot fail.
            let _ = self.set_data_location((name.to_owned(), app, worker), true);
        }
    }

    /// The record of runs from between the restored snapshot and the restore; `None` if no such record exists.
    fn lost_history_mut(&mut self) -> Option<&mut LostHistory> {
        Arc::make_mut(self.nodes_mut().cluster.as_mut().filter(|cluster| cluster.lost_history.is_some())?)
            .lost_history
            .as_mut()
    }
}
