//! Validates and applies the placer's decisions. A plan may be stale or repeated, so this module enforces that
//! exclusive work is never assigned twice.

use crate::flows::Flows;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::{RevokedPartition, Task};
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::task::DesiredNodeState;
use longshore_wire::{Code, Failure, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A set of changes to one instance's tasks. If any change is rejected, none is applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    pub instance: String,
    /// The [`Instance::revision`] that the plan was made for.
    pub revision: u64,
    /// The changes, each with its worker.
    pub moves: Vec<(NodeId, Move)>,
}

/// A change to an instance's task on one worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Move {
    /// Creates a task.
    Add,
    /// Unassigns the task, which must then stop.
    Drop,
    /// Below feature level 10: updates the task to the instance's current specification and secret values.
    CatchUp,
    /// Assigns these free partitions to the task.
    #[serde(rename = "give")]
    AssignPartitions(Vec<u32>),
    /// Revokes these partitions, which the task must then release.
    #[serde(rename = "take")]
    RevokePartitions(Vec<u32>),
}

impl Flows {
    /// Validates a placement plan for one instance, and applies all its moves or none.
    pub(crate) fn assign(&mut self, ctx: ApplyContext, assignment: &Assignment) -> Outcome {
        let Assignment { instance: name, revision, moves } = assignment;
        let instance = self.instances.find(name)?.clone();
        if instance.revision != *revision || instance.desired_state == DesiredInstanceState::Stopped {
            return Err(Failure::new(
                Code::Conflict,
                format!("the instance '{name}' has changed since the plan was made; plan again"),
            ));
        }
        let placing = instance.for_placement();
        self.check_moves(&placing, moves)?;
        let mut data_notes = self.check_new_tasks(&placing, moves)?;
        let new_revision = self.next_revision(ctx);
        for (node, change) in moves {
            let Some(node) = self.nodes().node(*node) else { continue };
            let mut task = match self.tasks.at(name, node.id) {
                Some(task) if task.should_run() => task.clone(),
                None if *change == Move::Add => {
                    let other_data = self.grouping().data_of_other_group(&placing, placing.group_of(node), node.id);
                    Task {
                        data_note: data_notes.remove(&node.id),
                        previous_group: other_data.map(|location| location.group.clone()).unwrap_or_default(),
                        is_regrouped: other_data.is_none()
                            && self.locations.at(&placing, node.id).is_some_and(|it| it.is_regrouped),
                        ..Task::new(&placing, node, new_revision)
                    }
                }
                _ => continue,
            };
            match change {
                Move::Add if task.revision == new_revision => {
                    if instance.moving_rollout().is_none() {
                        task.set_spec(&instance, self.new_tasks().spec_on(&instance, node.id));
                    }
                    self.new_tasks().initialize(&instance, &mut task);
                    self.start_success_clock(&mut task, ctx.now_ms);
                }
                Move::Drop if !task.is_done() => task.assigned = false,
                Move::CatchUp if self.nodes().replays_old_rollouts() => {
                    if self.must_catch_up_secrets(&instance, &task, node) {
                        self.release_secrets(&mut task, new_revision);
                    }
                    if instance.must_catch_up(&task, node) {
                        self.replay().catch_up(&instance, &mut task, new_revision);
                    }
                }
                Move::AssignPartitions(partitions) => self.assign_partitions(&mut task, partitions, new_revision),
                Move::RevokePartitions(partitions) if !task.is_done() => {
                    let taken = partitions.iter().filter_map(|number| task.partitions.remove_entry(number));
                    task.revoked.extend(
                        taken.map(|(number, fence)| (number, RevokedPartition { fence, update: new_revision })),
                    );
                    task.update = new_revision;
                }
                _ => (),
            }
            self.tasks.insert(task);
        }
        let has_resumed = |node: &NodeId| {
            instance.stopped_tasks.contains_key(node) && self.tasks.at(name, *node).is_some_and(Task::should_run)
        };
        let resumed = Vec::from_iter(moves.iter().map(|(node, _)| *node).filter(has_resumed));
        if !resumed.is_empty() {
            self.instances.modify(name, |instance| instance.forget_stopped_tasks(&resumed));
        }
        Ok(Reply::Done)
    }

    /// Assigns partitions to a task. A completed task is restarted with only the new partitions.
    fn assign_partitions(&mut self, task: &mut Task, partitions: &[u32], new_revision: u64) {
        if task.is_done() {
            let completed = std::mem::take(&mut task.partitions).into_keys();
            self.instances.modify(&task.instance, |instance| instance.completed_partitions.extend(completed));
            task.restart(new_revision);
        }
        task.partitions.extend(partitions.iter().map(|number| (*number, new_revision)));
        task.update = new_revision;
    }

    /// Rejects moves that assign a held partition, or target a worker that is unknown or cannot take a task.
    fn check_moves(&self, instance: &Instance, moves: &[(NodeId, Move)]) -> Result<(), Failure> {
        let reject = |reason: String| Err(Failure::new(Code::Conflict, format!("{reason}; plan again")));
        let name = &instance.name;
        let room = self.capacity().room_check(instance, self.capacity().new_task_reservation(instance));
        let mut free = self.tasks.free_partitions(instance);
        for (id, change) in moves {
            let Some(node) = self.nodes().node(*id).filter(|node| node.is_worker()) else {
                return Err(Failure::new(Code::NotFound, format!("no worker {id}; plan again")));
            };
            match change {
                Move::Add if node.desired_state != DesiredNodeState::Ready => {
                    return reject(format!("worker '{}' does not accept new tasks", node.name));
                }
                Move::Add if !room.fits(node) => return reject(room.describe_shortfall(node)),
                Move::Add if self.grouping().is_pinned_to_other_group(instance, node) => {
                    return reject(format!("worker '{}' has the pinned data of another label value", node.name));
                }
                Move::AssignPartitions(partitions) => {
                    if let Some(held) = partitions.iter().find(|number| !free.remove(number)) {
                        return reject(format!("partition {held} of '{name}' is not free"));
                    }
                }
                Move::Add | Move::Drop | Move::CatchUp | Move::RevokePartitions(_) => (),
            }
        }
        Ok(())
    }

    /// Rejects new tasks that exceed their group's count or ignore its pins. Returns their data notes, by worker.
    fn check_new_tasks(
        &self,
        instance: &Instance,
        moves: &[(NodeId, Move)],
    ) -> Result<BTreeMap<NodeId, String>, Failure> {
        let mut notes = BTreeMap::new();
        if instance.on.task_count().is_none() {
            return Ok(notes);
        }
        let mut added = BTreeMap::<_, Vec<NodeId>>::new();
        for node in moves.iter().filter(|(_, change)| *change == Move::Add).filter_map(|(id, _)| self.nodes().node(*id))
        {
            added.entry(instance.group_of(node)).or_default().push(node.id);
        }
        let mut groups = self.grouping().groups(instance);
        for (value, nodes) in added {
            let group = groups.entry(value);
            if nodes.len() > group.remaining() {
                let message = format!("the instance '{}' already has all its tasks; plan again", instance.name);
                return Err(Failure::new(Code::Conflict, message));
            }
            let skipped = group.skipped_location(&nodes.iter().copied().collect())?;
            notes.extend(
                nodes.into_iter().filter_map(|node| Some((node, self.data().data_note(group, skipped, node)?))),
            );
        }
        Ok(notes)
    }
}
