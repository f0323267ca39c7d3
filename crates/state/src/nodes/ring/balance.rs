//! Balances slots over owners. These are pure functions from slots and owners to moves.
//!
//! Slots with workers are distributed first, to equalize the owners' worker counts. Empty slots follow, to equalize
//! their slot counts. Ties are broken deterministically, by the order of owners and slots.

use super::SlotState;
use longshore_wire::NodeId;

/// The workers and hash slots of one control node while a distribution of the slots is being computed.
struct Load {
    /// The control node whose load this is.
    owner: NodeId,
    /// The number of workers in the owner's slots.
    workers: u32,
    /// The indexes of the owner's slots that have workers.
    busy: Vec<usize>,
    /// The indexes of the owner's slots that have no workers.
    empty: Vec<usize>,
}

impl Load {
    /// The number of slots that the owner has.
    fn slots(&self) -> usize {
        self.busy.len() + self.empty.len()
    }
}

/// Distributes all slots over `owners`, which must be sorted and unique. Returns every slot index with its owner,
/// including slots that do not move.
pub(super) fn distribute(slots: &[SlotState], owners: &[NodeId]) -> Vec<(usize, NodeId)> {
    if owners.is_empty() {
        return Vec::new();
    }
    let (mut loads, orphans) = current_loads(slots, owners);
    let (mut busy, empty): (Vec<usize>, Vec<usize>) =
        orphans.into_iter().partition(|slot_index| slots[*slot_index].workers > 0);
    // Assign the heaviest slots first, so that the light ones at the end even out the load. The sort is stable.
    busy.sort_by_key(|slot_index| std::cmp::Reverse(slots[*slot_index].workers));
    for slot_index in busy {
        let to = least_loaded(&loads);
        let load = &mut loads[to];
        load.workers += slots[slot_index].workers;
        load.busy.push(slot_index);
    }
    while let Some((from, position, to)) = next_occupied_slot_move(slots, &loads) {
        let slot_index = loads[from].busy.remove(position);
        loads[from].workers -= slots[slot_index].workers;
        loads[to].workers += slots[slot_index].workers;
        loads[to].busy.push(slot_index);
    }
    distribute_empty_slots(&mut loads, empty);
    loads
        .iter()
        .flat_map(|load| load.busy.iter().chain(&load.empty).map(|slot_index| (*slot_index, load.owner)))
        .collect()
}

/// The owners' current loads, and the indexes of slots that belong to none of them.
fn current_loads(slots: &[SlotState], owners: &[NodeId]) -> (Vec<Load>, Vec<usize>) {
    let fresh = |owner: &NodeId| Load { owner: *owner, workers: 0, busy: Vec::new(), empty: Vec::new() };
    let mut loads: Vec<Load> = owners.iter().map(fresh).collect();
    let mut orphans = Vec::new();
    for (slot_index, slot) in slots.iter().enumerate() {
        match slot.owner.and_then(|owner| owners.binary_search(&owner).ok()) {
            None => orphans.push(slot_index),
            Some(number) => {
                let load = &mut loads[number];
                load.workers += slot.workers;
                if slot.workers > 0 { load.busy.push(slot_index) } else { load.empty.push(slot_index) }
            }
        }
    }
    (loads, orphans)
}

/// The index of the owner with the fewest workers. Ties go to the one with the fewest slots.
fn least_loaded(loads: &[Load]) -> usize {
    (0..loads.len()).min_by_key(|number| (loads[*number].workers, loads[*number].slots())).unwrap_or(0)
}

/// The next move of a non-empty slot that improves the balance, as source owner, position in its `busy`, target owner.
///
/// The target is always the least loaded owner: if a move to any owner helps, a move to that one does. Each move
/// reduces the sum of squared loads, so repeating this terminates.
fn next_occupied_slot_move(slots: &[SlotState], loads: &[Load]) -> Option<(usize, usize, usize)> {
    let to = least_loaded(loads);
    let mut donors: Vec<usize> = (0..loads.len()).filter(|number| *number != to).collect();
    donors.sort_by_key(|number| std::cmp::Reverse((loads[*number].workers, loads[*number].slots())));
    donors.into_iter().find_map(|from| {
        let gap = loads[from].workers.saturating_sub(loads[to].workers);
        let position = best_slot_to_move(slots, &loads[from].busy, gap)?;
        Some((from, position, to))
    })
}

/// The position in `busy` of the slot whose move best balances two owners whose worker counts differ by `gap`. Only
/// slots with fewer workers than `gap` qualify.
fn best_slot_to_move(slots: &[SlotState], busy: &[usize], gap: u32) -> Option<usize> {
    if gap < 2 {
        return None;
    }
    let candidates = (0..busy.len()).filter(|position| slots[busy[*position]].workers < gap);
    candidates.min_by_key(|position| (gap.abs_diff(2 * slots[busy[*position]].workers), busy[*position]))
}

/// Assigns the ownerless empty slots, and equalizes slot counts by moving only empty slots.
fn distribute_empty_slots(loads: &mut [Load], orphans: Vec<usize>) {
    let fewest = |loads: &[Load]| (0..loads.len()).min_by_key(|number| loads[*number].slots()).unwrap_or(0);
    for slot_index in orphans {
        let to = fewest(loads);
        loads[to].empty.push(slot_index);
    }
    loop {
        let to = fewest(loads);
        let max_slots = loads[to].slots() + 1;
        let donor = (0..loads.len())
            .filter(|number| loads[*number].slots() > max_slots && !loads[*number].empty.is_empty())
            .max_by_key(|number| (loads[*number].slots(), std::cmp::Reverse(*number)));
        let Some(slot_index) = donor.and_then(|from| loads[from].empty.pop()) else { return };
        loads[to].empty.push(slot_index);
    }
}

/// The moves that keep the ring balanced when a worker joins the slot at `slot_index`. Call before counting the worker.
///
/// Only an empty slot may move, because existing workers would have to move with it. The least loaded owner takes the
/// slot and returns an empty one, so that slot counts stay even.
pub(super) fn place_worker(slots: &[SlotState], owners: &[NodeId], slot_index: usize) -> Vec<(usize, NodeId)> {
    let Some(SlotState { owner: Some(current), workers: 0, .. }) = slots.get(slot_index) else { return Vec::new() };
    let (loads, _) = current_loads(slots, owners);
    let Some(from) = loads.iter().find(|load| load.owner == *current) else { return Vec::new() };
    let to = &loads[least_loaded(&loads)];
    if to.workers >= from.workers {
        return Vec::new();
    }
    let swap = to.empty.last().map(|empty_slot| (*empty_slot, *current));
    std::iter::once((slot_index, to.owner)).chain(swap).collect()
}
