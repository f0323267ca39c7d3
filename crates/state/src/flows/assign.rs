//! Validates and applies the placer's decisions. A plan may be stale or repeated, so this module enforces that
//! exclusive work is never assigned twice.

use crate::flows::Flows;
use crate::flows::options::On;
use crate::flows::record::{Instance, Wanted};
use crate::flows::tasks::{Leaving, Task};
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::task::WantedState;
use longshore_wire::{Code, Failure, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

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
    /// Updates the task to the instance's current specification.
    CatchUp,
    /// Assigns these free partitions to the task.
    Give(Vec<u32>),
    /// Revokes these partitions, which the task must then release.
    Take(Vec<u32>),
}

impl Flows {
    pub(crate) fn assign(&mut self, at: At, assignment: &Assignment) -> Outcome {
        let Assignment { instance: name, revision, moves } = assignment;
        let instance = self.find_instance(name)?.clone();
        if instance.revision != *revision || instance.wanted == Wanted::Stopped {
            return Err(Failure::new(
                Code::Conflict,
                format!("the instance '{name}' has changed since the plan was made; plan again"),
            ));
        }
        let placing = instance.placing();
        self.check_moves(&placing, moves)?;
        let missed = self.passed_over(&placing, moves)?;
        let stamp = self.next_stamp(at);
        for (node, each) in moves {
            let Some(node) = self.node(*node) else { continue };
            let mut task = match self.task_at(name, node.id) {
                Some(task) if task.is_wanted() => task.clone(),
                None if *each == Move::Add => Task {
                    data_note: missed.as_ref().and_then(|missed| self.data_note(missed, node.id)),
                    ..Task::new(&placing, node, stamp)
                },
                _ => continue,
            };
            match each {
                Move::Drop if !task.is_done() => task.assigned = false,
                Move::CatchUp if instance.must_catch_up(&task, node) => {
                    if self.inputs_differ(&instance, &task, &instance.specification(instance.spec())) {
                        task.replace(stamp);
                    }
                    task.set_spec(&instance, instance.spec());
                }
                Move::Give(partitions) => self.give(&mut task, partitions, stamp),
                Move::Take(partitions) if !task.is_done() => {
                    let taken = partitions.iter().filter_map(|number| task.partitions.remove_entry(number));
                    task.leaving.extend(taken.map(|(number, fence)| (number, Leaving { fence, update: stamp })));
                    task.update = stamp;
                }
                _ => (),
            }
            self.insert_task(task);
        }
        Ok(Reply::Done)
    }

    /// Assigns partitions to a task. A completed task is restarted with only the new partitions.
    fn give(&mut self, task: &mut Task, partitions: &[u32], stamp: u64) {
        if task.is_done() {
            let completed = std::mem::take(&mut task.partitions).into_keys();
            self.change_instance(&task.instance, |instance| instance.completed_partitions.extend(completed));
            task.replace(stamp);
        }
        task.partitions.extend(partitions.iter().map(|number| (*number, stamp)));
        task.update = stamp;
    }

    fn check_moves(&self, instance: &Instance, moves: &[(NodeId, Move)]) -> Result<(), Failure> {
        let reject = |reason: String| Err(Failure::new(Code::Conflict, format!("{reason}; plan again")));
        let name = &instance.name;
        let mut remaining = self.free_places(instance);
        let mut free = self.free_partitions(instance);
        for (id, each) in moves {
            let Some(node) = self.node(*id).filter(|node| node.is_worker()) else {
                return Err(Failure::new(Code::NotFound, format!("no worker {id}; plan again")));
            };
            match each {
                Move::Add if node.wanted != WantedState::Ready => {
                    return reject(format!("worker '{}' does not accept new tasks", node.name));
                }
                Move::Add if remaining == 0 => {
                    return reject(format!("the instance '{name}' already has all its tasks"));
                }
                Move::Add => remaining -= 1,
                Move::Give(partitions) => {
                    if let Some(held) = partitions.iter().find(|number| !free.remove(number)) {
                        return reject(format!("partition {held} of '{name}' is not free"));
                    }
                }
                Move::Drop | Move::CatchUp | Move::Take(_) => (),
            }
        }
        Ok(())
    }

    /// How many more tasks an instance may get. An unassigned exclusive task still counts until it has exited.
    pub(crate) fn free_places(&self, instance: &Instance) -> usize {
        let Some(count) = instance.on.count() else { return usize::MAX };
        // So does a task from before an update made the instance exclusive.
        let is_own = |task: &Task| instance.spec.is_some() && task.revision > instance.revision;
        let counts = |task: &&Task| task.assigned || ((task.exclusive || is_own(task)) && !task.state().is_final());
        count.saturating_sub(instance.completed + self.tasks_of_instance(&instance.name).filter(counts).count())
    }

    /// The partitions that are neither held by a task nor completed.
    pub(crate) fn free_partitions(&self, instance: &Instance) -> BTreeSet<u32> {
        let On::Partitions(count) = instance.on else { return BTreeSet::new() };
        // A task of a stopped instance with the same name may hold the same work under a different partitioning.
        let is_older = |task: &Task| task.exclusive && task.revision < instance.revision && !task.state().is_final();
        if self.tasks_of_instance(&instance.name).any(is_older) {
            return BTreeSet::new();
        }
        let mut free = vec![true; count as usize];
        let held = self.tasks_of_instance(&instance.name).flat_map(Task::held);
        for number in held.chain(instance.completed_partitions.iter().copied()) {
            if let Some(is_free) = free.get_mut(number as usize) {
                *is_free = false;
            }
        }
        (0..count).zip(free).filter_map(|(number, is_free)| is_free.then_some(number)).collect()
    }
}
