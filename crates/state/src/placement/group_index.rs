//! Indexes workers by group for an instance with `--per`, so that a change at one site examines only that site.

use super::entry_mut;
use crate::flows::groups::Group;
use crate::flows::record::Instance;
use crate::machine::State;
use longshore_util::sort::DynSort as _;
use longshore_wire::{NodeId, ShortId};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// Groups are numbered as they appear. The index is rebuilt whenever its instance changes.
#[derive(Debug, Default)]
pub(super) struct GroupIndex {
    numbers: HashMap<String, usize>,
    groups: Vec<Members>,
    /// The group in which each worker was last free, indexed by short id.
    candidate_groups: Vec<Option<usize>>,
    /// The group of each worker's task or data.
    holder_groups: BTreeMap<NodeId, usize>,
    /// The groups to examine in the next plan.
    changed: Vec<usize>,
}

/// The workers of one group.
#[derive(Debug, Default)]
pub(super) struct Members {
    value: String,
    /// The workers that may be free for a task.
    pub(super) candidates: Vec<ShortId>,
    /// The workers that have a task or data of the group, whatever their labels are now.
    holders: BTreeSet<NodeId>,
    is_changed: bool,
}

impl Members {
    pub(super) fn to_group<'a>(&'a self, state: &'a State, instance: &'a Instance) -> Group<'a> {
        let mut group = Group::new(instance, Some(&self.value));
        for node in &self.holders {
            match state.flows.task_at(&instance.name, *node) {
                Some(task) => group.tasks.push(task),
                None => group.vacant.extend(state.flows.location_at(instance, *node)),
            }
        }
        group.vacant.dyn_sort_by_key(|location| location.preference());
        group
    }
}

impl GroupIndex {
    /// Records that a worker is free for a task of this group.
    pub(super) fn set_candidate(&mut self, worker: ShortId, value: &str) {
        let new = self.touch(value);
        let old = entry_mut(&mut self.candidate_groups, worker).replace(new);
        if old != Some(new) {
            self.groups[new].candidates.push(worker);
            if let Some(old) = old {
                self.groups[old].candidates.retain(|candidate| *candidate != worker);
            }
        }
    }

    /// Records the group of which a worker has a task or data, if any.
    pub(super) fn set_holder(&mut self, worker: NodeId, value: Option<&str>) {
        if let Some(old) = self.holder_groups.remove(&worker) {
            self.groups[old].holders.remove(&worker);
            self.mark_changed(old);
        }
        if let Some(value) = value {
            let new = self.touch(value);
            self.groups[new].holders.insert(worker);
            self.holder_groups.insert(worker, new);
        }
    }

    /// Takes the next group to examine.
    pub(super) fn pop_changed(&mut self) -> Option<&Members> {
        let members = &mut self.groups[self.changed.pop()?];
        members.is_changed = false;
        Some(members)
    }

    /// Marks a group as changed, and returns its number.
    fn touch(&mut self, value: &str) -> usize {
        let number = self.numbers.get(value).copied().unwrap_or(self.groups.len());
        if number == self.groups.len() {
            self.numbers.insert(value.to_owned(), number);
            self.groups.push(Members { value: value.to_owned(), ..Members::default() });
        }
        self.mark_changed(number);
        number
    }

    fn mark_changed(&mut self, number: usize) {
        if !std::mem::replace(&mut self.groups[number].is_changed, true) {
            self.changed.push(number);
        }
    }
}
