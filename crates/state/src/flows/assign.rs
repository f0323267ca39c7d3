//! Checks and applies the placer's decisions. A plan may be old or repeated, so the rule "never twice" is kept here.

use crate::flows::Flows;
use crate::flows::options::On;
use crate::flows::record::{Instance, Wanted};
use crate::flows::tasks::{Leaving, Task};
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::task::WantedState;
use longshore_wire::{Code, Failure, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Changes of one instance's tasks. If one is refused, none is made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assignment {
    /// The instance.
    pub instance: String,
    /// The [`Instance::revision`] that was planned for.
    pub revision: u64,
    /// What changes at which worker.
    pub moves: Vec<(NodeId, Move)>,
}

/// A change at one worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Move {
    /// It gets a task.
    Add,
    /// Its task must end.
    Drop,
    /// Its task gets the instance's specification.
    CatchUp,
    /// Its task gets these free partitions.
    Give(Vec<u32>),
    /// Its task must let go of these partitions.
    Take(Vec<u32>),
}

impl Flows {
    pub(crate) fn assign(&mut self, at: At, assignment: &Assignment) -> Outcome {
        let Assignment { instance: name, revision, moves } = assignment;
        let instance = self.find_instance(name)?.clone();
        if instance.revision != *revision || instance.wanted == Wanted::Stopped {
            return Err(Failure::new(Code::Conflict, format!("the instance '{name}' has changed since; plan again")));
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

    /// A complete task runs again, with the new partitions only.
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
        let refuse = |why: String| Err(Failure::new(Code::Conflict, format!("{why}; plan again")));
        let (name, mut places, mut free) = (&instance.name, self.free_places(instance), self.free_partitions(instance));
        for (id, each) in moves {
            let Some(node) = self.node(*id).filter(|node| node.is_worker()) else {
                return Err(Failure::new(Code::NotFound, format!("no worker {id}; plan again")));
            };
            match each {
                Move::Add if node.wanted != WantedState::Ready => {
                    return refuse(format!("worker '{}' shall take no new tasks", node.name));
                }
                Move::Add if places == 0 => return refuse(format!("the instance '{name}' has all its tasks")),
                Move::Add => places -= 1,
                Move::Give(partitions) => {
                    if let Some(held) = partitions.iter().find(|number| !free.remove(number)) {
                        return refuse(format!("partition {held} of '{name}' is not free"));
                    }
                }
                Move::Drop | Move::CatchUp | Move::Take(_) => (),
            }
        }
        Ok(())
    }

    /// How many more tasks an instance may get. An exclusive task that must end counts until it has ended.
    pub(crate) fn free_places(&self, instance: &Instance) -> usize {
        let Some(count) = instance.on.count() else { return usize::MAX };
        // So does one from before an update made the instance exclusive.
        let is_own = |task: &Task| instance.spec.is_some() && task.revision > instance.revision;
        let counts = |task: &&Task| task.assigned || ((task.exclusive || is_own(task)) && !task.state().is_final());
        count.saturating_sub(instance.completed + self.tasks_of_instance(&instance.name).filter(counts).count())
    }

    /// The partitions that need a task.
    pub(crate) fn free_partitions(&self, instance: &Instance) -> BTreeSet<u32> {
        let On::Partitions(count) = instance.on else { return BTreeSet::new() };
        // A stopped instance of this name may have divided the same work in another way.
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
