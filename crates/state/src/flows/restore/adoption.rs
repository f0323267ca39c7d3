//! After a restore, adopts exclusive tasks without a lease on the workers that report them.
//!
//! The snapshot's tasks are *unconfirmed*: their records remain, but they are neither started nor counted. Adoption
//! finishes when confirmed tasks cover all of the instance's work, or when an operator releases the instance.
//!
//! Under `--per`, each group finishes alone. The instance keeps adopting until it is released, because a site that the
//! snapshot does not know may have a task too.

use crate::flows::Flows;
use crate::flows::groups::Group;
use crate::flows::record::Instance;
use crate::flows::rollout::RolloutState;
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use crate::nodes::record::Node;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::task::TaskStatus;
use longshore_wire::{Code, Failure, NodeId, TaskId};
use std::collections::BTreeSet;

/// The instance name in a task id, which is the part before the last dash.
pub(crate) fn instance_of(task: &TaskId) -> &str {
    task.as_str().rsplit_once('-').map_or("", |(instance, _)| instance)
}

impl Instance {
    /// Whether a group gets no new tasks, because one from before a restore may still run.
    pub(crate) fn is_adopting(&self, group: Option<&str>) -> bool {
        self.adopt_after.is_some() && group.is_none_or(|value| !self.adopted_groups.contains(value))
    }

    /// Whether the selector matches a worker, which has the label of `per` if there is one.
    pub(super) fn has_place_for(&self, worker: &Node) -> bool {
        self.selects(worker) && (self.per.is_none() || self.group_of(worker).is_some())
    }

    /// Whether an operator has started the instance, or a rollout of it, since the last restore. A rollback returns
    /// to what the snapshot has, and so does not count.
    pub(crate) fn has_changed_since_restore(&self, nodes: &Nodes) -> bool {
        let rollout = self.rollout.as_ref().filter(|it| it.state == RolloutState::Running || it.has_catch_up());
        let waves = rollout.filter(|it| !it.awaits_promotion()).or(self.previous_rollout.as_deref());
        nodes.is_after_restore(self.revision)
            || waves.is_some_and(|waves| !waves.is_rollback && nodes.is_after_restore(waves.revision))
    }
}

impl Group<'_> {
    /// How many of the group's tasks no worker has reported since a restore.
    pub(crate) fn unclaimed_count(&self) -> usize {
        let confirmed = self.tasks.iter().filter(|task| task.assigned && !task.unconfirmed);
        self.instance.desired_count(self.value).saturating_sub(confirmed.count())
    }
}

impl Flows {
    /// Whether committing this report would adopt a task (accept it as already running after a restore) or locate its
    /// data. Until the report is committed, the worker must get no commands, because they would stop that task.
    pub fn would_adopt(&self, worker: NodeId, reported: &[TaskStatus]) -> bool {
        reported.iter().any(|status| {
            self.restored_tasks().adopting_instance(worker, status).is_some()
                || self.restored_tasks().is_later_run(worker, status)
                || self.restored_tasks().task_to_keep(worker, status).is_some()
                || self.restored_tasks().ends_drain(worker, status)
                || self.resolver().has_unrecorded_secrets(worker, status)
                || self.is_unrecorded_loss(worker, status)
                || self.data().late_files(worker, status).is_some()
        })
    }

    /// After a restore, records the reported exclusive tasks without a lease as confirmed on this worker.
    pub(crate) fn adopt_tasks(&mut self, worker: NodeId, reported: &[TaskStatus]) {
        for status in reported {
            let (Some(instance), Some(node)) =
                (self.restored_tasks().adopting_instance(worker, status), self.nodes().node(worker))
            else {
                continue;
            };
            let name = instance.name.clone();
            let new_revision = self.nodes().last_revision + 1;
            let unclaimed = self.tasks.unclaimed_partitions(instance);
            let partitions: BTreeSet<u32> =
                status.partitions.iter().copied().filter(|number| unclaimed.contains(number)).collect();
            let existing = self.tasks.at(&name, worker);
            let is_unchanged = existing.is_some_and(|task| {
                task.id == status.task
                    && (status.revision, status.update) <= (task.revision, task.update)
                    && (status.state.is_final() || task.held_partitions().collect::<BTreeSet<_>>() == partitions)
                    && task.held_partitions().all(|number| unclaimed.contains(&number))
            });
            let mut task = existing.cloned().unwrap_or_else(|| Task::new(instance, node, new_revision));
            if !is_unchanged {
                let is_kept = self.restored_tasks().can_keep(&task, status);
                adopt_status(&mut task, status, &partitions, (!is_kept).then_some(new_revision));
            }
            self.nodes_mut().last_revision = new_revision;
            self.tasks.insert(Task { unconfirmed: false, ..task });
            self.end_adoption_if_complete(&name);
        }
    }

    /// Stops waiting for workers to report an instance's tasks after a restore, because the operator asserts that the
    /// missing tasks are not running anywhere. They start on their workers from the snapshot, where their data is.
    pub(crate) fn release_instance(&mut self, ctx: ApplyContext, name: &str) -> Outcome {
        if self.instances.find_active(name)?.adopt_after.is_none() {
            let message = format!(
                "cannot release the instance '{name}': it is not waiting after a restore; see `longshore flow show {name}`"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        let new_revision = self.next_revision(ctx);
        for node in self.tasks.unconfirmed_workers(name) {
            self.confirm_task(name, node, new_revision);
        }
        self.instances.modify(name, |instance| {
            instance.adopt_after = None;
            instance.adopted_groups.clear();
        });
        Ok(Reply::Done)
    }

    /// Starts a task that no worker has reported since a restore. It gets new fencing numbers, and loses the partitions
    /// that other workers have reported.
    pub(crate) fn confirm_task(&mut self, name: &str, node: NodeId, new_revision: u64) {
        let Some(unclaimed) = self.instances.get(name).map(|instance| self.tasks.unclaimed_partitions(instance)) else {
            return;
        };
        self.tasks.modify(name, node, |task| {
            if std::mem::take(&mut task.unconfirmed) && task.should_run() {
                task.partitions.retain(|number, _| unclaimed.contains(number));
                task.restart_and_fence(new_revision);
            }
        });
        self.end_adoption_if_complete(name);
    }

    /// Stops waiting for reports after a restore and removes the unreported tasks, once the reported tasks cover all of
    /// the instance's work.
    pub(super) fn end_adoption_if_complete(&mut self, name: &str) {
        let Some(instance) = self.instances.get(name) else { return };
        let mut superseded = Vec::new();
        if instance.per.is_some() {
            let mut adopted = Vec::new();
            for group in self.grouping().groups(instance).iter() {
                if instance.is_adopting(group.value) && group.unclaimed_count() == 0 {
                    adopted.extend(group.value.map(str::to_owned));
                    superseded.extend(group.tasks.iter().filter(|task| task.unconfirmed).map(|task| task.node));
                }
            }
            self.instances.modify(name, |instance| instance.adopted_groups.extend(adopted));
        } else if self.tasks.unclaimed_count(instance) == 0 {
            superseded = self.tasks.unconfirmed_workers(name);
            self.instances.modify(name, |instance| instance.adopt_after = None);
        }
        for node in superseded {
            self.remove_task(name, node);
            // The task was adopted on another worker, so an operator must have released this pin.
            self.locations.unpin(name, node);
        }
    }
}

/// Updates a task's record from the reported status. A task that cannot be kept is restarted in place, with
/// `restart_revision`. Completed work is not repeated.
fn adopt_status(task: &mut Task, status: &TaskStatus, partitions: &BTreeSet<u32>, restart_revision: Option<u64>) {
    task.partitions = partitions.iter().map(|number| (*number, status.update)).collect();
    task.revoked.clear();
    if status.has_completed() {
        task.revision = status.revision;
        task.oldest_revision = status.revision;
        task.update = status.update;
        task.status = Some(TaskStatus { task: task.id.clone(), ..status.clone() });
    } else if let Some(revision) = restart_revision {
        task.restart_and_fence(revision);
    }
}
