//! After a restore, adopts exclusive tasks without a lease on the workers that report them.
//!
//! The snapshot's tasks are *unconfirmed*: their records remain, but they are neither started nor counted. Adoption
//! finishes when confirmed tasks cover all of the instance's work, or when an operator releases the instance.

use crate::flows::Flows;
use crate::flows::options::On;
use crate::flows::record::{Instance, Wanted};
use crate::flows::tasks::Task;
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::{Code, Failure, NodeId, TaskId};
use std::collections::BTreeSet;

pub(crate) fn instance_of(task: &TaskId) -> &str {
    task.as_str().rsplit_once('-').map_or("", |(instance, _)| instance)
}

impl Flows {
    /// Whether committing this report would adopt a task or locate its data. Until it is committed, the worker must get
    /// no commands, because they would stop that task.
    pub fn would_adopt(&self, worker: NodeId, reported: &[TaskStatus]) -> bool {
        reported.iter().any(|status| self.adopting(worker, status).is_some() || self.is_later_run(status))
    }

    /// The instance that would adopt this reported task, if any.
    pub(crate) fn adopting(&self, worker: NodeId, status: &TaskStatus) -> Option<&Instance> {
        let instance =
            self.instance(instance_of(&status.task)).filter(|instance| instance.wanted != Wanted::Stopped)?;
        // An older assignment that has no record was removed before the snapshot.
        let is_newer = status.revision > instance.adopt_after? && status.revision <= self.stamp;
        let is_adoptable = match self.task_at(&instance.name, worker) {
            Some(task) => task.unconfirmed && task.is_wanted() && (is_newer || task.may_run(status.revision)),
            None => is_newer && self.node(worker).is_some(),
        };
        is_adoptable.then_some(instance)
    }

    pub(crate) fn adopt_tasks(&mut self, worker: NodeId, reported: &[TaskStatus]) {
        for status in reported {
            let (Some(instance), Some(node)) = (self.adopting(worker, status), self.node(worker)) else { continue };
            let name = instance.name.clone();
            let new_revision = self.stamp + 1;
            let unclaimed = self.unclaimed_partitions(instance);
            let partitions: BTreeSet<u32> =
                status.partitions.iter().copied().filter(|number| unclaimed.contains(number)).collect();
            let existing = self.task_at(&name, worker);
            let is_unchanged = existing.is_some_and(|task| {
                task.id == status.task
                    && (status.revision, status.update) <= (task.revision, task.update)
                    && (status.state.is_final() || task.held().collect::<BTreeSet<_>>() == partitions)
                    && task.held().all(|number| unclaimed.contains(&number))
            });
            let mut task = existing.cloned().unwrap_or_else(|| Task::new(instance, node, new_revision));
            if !is_unchanged {
                take_over(&mut task, status, &partitions, new_revision);
            }
            self.stamp = new_revision;
            self.insert_task(Task { unconfirmed: false, ..task });
            self.end_adoption_if_complete(&name);
        }
    }

    /// Ends adoption because the operator asserts that the missing tasks are not running anywhere. They start on their
    /// workers from the snapshot, where their data is.
    pub(crate) fn release_instance(&mut self, at: At, name: &str) -> Outcome {
        if self.live_instance(name)?.adopt_after.is_none() {
            let why = format!("the instance '{name}' is not waiting after a restore; see `longshore flow show {name}`");
            return Err(Failure::new(Code::Conflict, why));
        }
        let stamp = self.next_stamp(at);
        for node in self.unconfirmed(name) {
            self.confirm_task(name, node, stamp);
        }
        self.change_instance(name, |instance| instance.adopt_after = None);
        Ok(Reply::Done)
    }

    /// Starts an unconfirmed task with new fencing numbers, minus the partitions that were adopted elsewhere.
    pub(crate) fn confirm_task(&mut self, name: &str, node: NodeId, stamp: u64) {
        let Some(unclaimed) = self.instance(name).map(|instance| self.unclaimed_partitions(instance)) else { return };
        self.change_task(name, node, |task| {
            if std::mem::take(&mut task.unconfirmed) && task.is_wanted() {
                task.partitions.retain(|number, _| unclaimed.contains(number));
                task.start_anew(stamp);
            }
        });
        self.end_adoption_if_complete(name);
    }

    pub(super) fn end_adoption_if_complete(&mut self, name: &str) {
        if self.instance(name).is_some_and(|instance| self.unclaimed(instance) == 0) {
            for node in self.unconfirmed(name) {
                self.remove_task(name, node);
                // The task was adopted on another worker, so an operator must have released this pin.
                self.unpin(name, node);
            }
            self.change_instance(name, |instance| instance.adopt_after = None);
        }
    }

    /// How many tasks, or partitions, have no confirmed holder.
    pub(crate) fn unclaimed(&self, instance: &Instance) -> usize {
        if matches!(instance.on, On::Partitions(_)) {
            return self.unclaimed_partitions(instance).len();
        }
        instance.on.count().unwrap_or(0).saturating_sub(instance.completed + self.confirmed(instance).count())
    }

    fn unclaimed_partitions(&self, instance: &Instance) -> BTreeSet<u32> {
        let On::Partitions(count) = instance.on else { return BTreeSet::new() };
        let held: BTreeSet<u32> = self.confirmed(instance).flat_map(Task::held).collect();
        (0..count).filter(|number| !held.contains(number) && !instance.completed_partitions.contains(number)).collect()
    }

    fn confirmed(&self, instance: &Instance) -> impl Iterator<Item = &Task> {
        self.tasks_of_instance(&instance.name).filter(|task| task.assigned && !task.unconfirmed)
    }

    fn unconfirmed(&self, instance: &str) -> Vec<NodeId> {
        self.tasks_of_instance(instance).filter(|task| task.unconfirmed).map(|task| task.node).collect()
    }
}

/// Updates a task's record from the reported status. A report includes neither version nor arguments, so a task that
/// has changed since the snapshot is restarted in place. Completed work is not repeated.
fn take_over(task: &mut Task, status: &TaskStatus, partitions: &BTreeSet<u32>, stamp: u64) {
    task.partitions = partitions.iter().map(|number| (*number, status.update)).collect();
    task.leaving.clear();
    if status.state == TaskState::Complete {
        task.revision = status.revision;
        task.oldest = status.revision;
        task.update = status.update;
        task.status = Some(TaskStatus { task: task.id.clone(), ..status.clone() });
    } else {
        task.start_anew(stamp);
    }
}
