//! How slots are spread over owners. Pure: slots and owners in, moves out.
//!
//! Slots with workers are spread first, so that owners get even numbers of workers; then the empty ones, so that
//! owners get even numbers of slots. Ties go by the order of owners and slots, never by chance.

use super::SlotState;
use longshore_wire::NodeId;

/// What one owner has, while a spread is worked out.
struct Load {
    owner: NodeId,
    workers: u32,
    /// Places in the ring of slots with workers.
    busy: Vec<usize>,
    /// Places in the ring of slots without.
    empty: Vec<usize>,
}

impl Load {
    fn slots(&self) -> usize {
        self.busy.len() + self.empty.len()
    }
}

/// Spreads all slots over `owners` (sorted, without repeats). Returns place → owner, also for those that stay.
pub(super) fn spread(slots: &[SlotState], owners: &[NodeId]) -> Vec<(usize, NodeId)> {
    if owners.is_empty() {
        return Vec::new();
    }
    let (mut loads, orphans) = present_loads(slots, owners);
    let (mut busy, empty): (Vec<usize>, Vec<usize>) = orphans.into_iter().partition(|place| slots[*place].workers > 0);
    // The heaviest first: what is left over at the end is light and evens out best. The sort is stable.
    busy.sort_by_key(|place| std::cmp::Reverse(slots[*place].workers));
    for place in busy {
        let to = lightest(&loads);
        let load = &mut loads[to];
        load.workers += slots[place].workers;
        load.busy.push(place);
    }
    while let Some((from, position, to)) = next_busy_move(slots, &loads) {
        let place = loads[from].busy.remove(position);
        loads[from].workers -= slots[place].workers;
        loads[to].workers += slots[place].workers;
        loads[to].busy.push(place);
    }
    spread_empty(&mut loads, empty);
    loads.iter().flat_map(|load| load.busy.iter().chain(&load.empty).map(|place| (*place, load.owner))).collect()
}

/// What the owners have now, and the places whose owner is none of them.
fn present_loads(slots: &[SlotState], owners: &[NodeId]) -> (Vec<Load>, Vec<usize>) {
    let fresh = |owner: &NodeId| Load { owner: *owner, workers: 0, busy: Vec::new(), empty: Vec::new() };
    let mut loads: Vec<Load> = owners.iter().map(fresh).collect();
    let mut orphans = Vec::new();
    for (place, slot) in slots.iter().enumerate() {
        match slot.owner.and_then(|owner| owners.binary_search(&owner).ok()) {
            None => orphans.push(place),
            Some(number) => {
                let load = &mut loads[number];
                load.workers += slot.workers;
                if slot.workers > 0 { load.busy.push(place) } else { load.empty.push(place) }
            }
        }
    }
    (loads, orphans)
}

/// The owner with the fewest workers; among equals the one with the fewest slots.
fn lightest(loads: &[Load]) -> usize {
    (0..loads.len()).min_by_key(|number| (loads[*number].workers, loads[*number].slots())).unwrap_or(0)
}

/// The next move of a slot with workers that makes the spread fairer: from, position there, to.
///
/// It goes to the owner with the fewest workers: if a move to any owner helps, a move to that one does. Each move makes the
/// sum of squares smaller, so this ends.
fn next_busy_move(slots: &[SlotState], loads: &[Load]) -> Option<(usize, usize, usize)> {
    let to = lightest(loads);
    let mut donors: Vec<usize> = (0..loads.len()).filter(|number| *number != to).collect();
    donors.sort_by_key(|number| std::cmp::Reverse((loads[*number].workers, loads[*number].slots())));
    donors.into_iter().find_map(|from| {
        let gap = loads[from].workers.saturating_sub(loads[to].workers);
        let position = best_to_move(slots, &loads[from].busy, gap)?;
        Some((from, position, to))
    })
}

/// Among slots lighter than the gap, the one whose move leaves the two owners closest to each other.
fn best_to_move(slots: &[SlotState], busy: &[usize], gap: u32) -> Option<usize> {
    if gap < 2 {
        return None;
    }
    let fitting = (0..busy.len()).filter(|position| slots[busy[*position]].workers < gap);
    fitting.min_by_key(|position| (gap.abs_diff(2 * slots[busy[*position]].workers), busy[*position]))
}

/// Gives the orphans away and evens out the numbers of slots, with empty ones only.
fn spread_empty(loads: &mut [Load], orphans: Vec<usize>) {
    let fewest = |loads: &[Load]| (0..loads.len()).min_by_key(|number| loads[*number].slots()).unwrap_or(0);
    for place in orphans {
        let to = fewest(loads);
        loads[to].empty.push(place);
    }
    loop {
        let to = fewest(loads);
        let enough = loads[to].slots() + 1;
        let donor = (0..loads.len())
            .filter(|number| loads[*number].slots() > enough && !loads[*number].empty.is_empty())
            .max_by_key(|number| (loads[*number].slots(), std::cmp::Reverse(*number)));
        let Some(place) = donor.and_then(|from| loads[from].empty.pop()) else { return };
        loads[to].empty.push(place);
    }
}

/// Moves that make room for a new worker in the slot at `place`, before it is counted.
///
/// Only a slot without workers may move, since the others' workers would have to move with it. The least loaded
/// owner takes it and gives an empty one back, so that the numbers of slots stay even.
pub(super) fn place_worker(slots: &[SlotState], owners: &[NodeId], place: usize) -> Vec<(usize, NodeId)> {
    let Some(SlotState { owner: Some(present), workers: 0, .. }) = slots.get(place) else { return Vec::new() };
    let (loads, _) = present_loads(slots, owners);
    let Some(from) = loads.iter().find(|load| load.owner == *present) else { return Vec::new() };
    let to = &loads[lightest(&loads)];
    if to.workers >= from.workers {
        return Vec::new();
    }
    let back = to.empty.last().map(|back| (*back, *present));
    std::iter::once((place, to.owner)).chain(back).collect()
}
