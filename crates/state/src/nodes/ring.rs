//! The ring, which assigns each slot to a control node under an epoch.
//!
//! Invariants: every slot has an owner as soon as there is a control node. A slot's epoch belongs to only one owner,
//! and increases with every change of owner. Workers are balanced first and slots second, because with few workers,
//! equal slot counts do not mean equal load. No slot moves unnecessarily.

mod balance;

use longshore_wire::{Epoch, NodeId, SLOTS, Slot};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The hash ring that distributes workers over control nodes. Maps each slot (a hash bucket of workers) to the control
/// node that owns it, and to its ownership epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ring {
    /// The control nodes that share the ring, in id order.
    owners: Arc<Vec<NodeId>>,
    /// The state of every hash slot, indexed by slot number.
    slots: Arc<Vec<SlotState>>,
}

/// The owner, epoch and worker count of one ring slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct SlotState {
    /// The control node that manages the slot's workers.
    pub(crate) owner: Option<NodeId>,
    /// The slot's ownership epoch, which increases with every change of owner.
    pub(crate) epoch: Epoch,
    /// The number of registered workers that hash to the slot. Derived from the nodes, so not stored in snapshots.
    #[serde(skip)]
    pub(crate) workers: u32,
}

impl Default for Ring {
    fn default() -> Self {
        Self { owners: Arc::default(), slots: Arc::new(vec![SlotState::default(); usize::from(SLOTS)]) }
    }
}

impl Ring {
    /// The control nodes that share the ring, in id order.
    pub fn owners(&self) -> &[NodeId] {
        &self.owners
    }

    /// The owner of a slot and its epoch; `None` before the first owner, or for a slot that does not exist.
    pub fn owner(&self, slot: Slot) -> Option<(NodeId, Epoch)> {
        let slot = self.slots.get(usize::from(slot.0))?;
        slot.owner.map(|owner| (owner, slot.epoch))
    }

    /// The hash slots (buckets of workers) that a control node owns, each with its ownership epoch.
    pub fn slots_of(&self, owner: NodeId) -> impl Iterator<Item = (Slot, Epoch)> {
        let owned =
            move |(number, slot): (u16, &SlotState)| (slot.owner == Some(owner)).then_some((Slot(number), slot.epoch));
        (0..SLOTS).zip(self.slots.iter()).filter_map(owned)
    }

    /// The number of registered workers that the control node `owner` manages.
    pub fn workers_of(&self, owner: NodeId) -> u32 {
        self.slots.iter().filter(|slot| slot.owner == Some(owner)).map(|slot| slot.workers).sum()
    }

    /// The ring that would result if this owner failed and nothing else changed. A sole owner retains its slots.
    pub fn without(&self, failed: NodeId) -> Self {
        let others: Vec<NodeId> = self.owners.iter().copied().filter(|owner| *owner != failed).collect();
        let mut ring = self.clone();
        ring.set_owners(&others);
        ring
    }

    /// Whether both rings share their allocations, which implies that they are equal.
    pub(crate) fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.owners, &other.owners) && Arc::ptr_eq(&self.slots, &other.slots)
    }

    /// The slots whose owner or epoch differs in `other`, and that have workers in both rings.
    pub(crate) fn moved_slots<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = Slot> + 'a {
        let compare_count = if Arc::ptr_eq(&self.slots, &other.slots) { 0 } else { usize::from(SLOTS) };
        let slots = self.slots.iter().zip(other.slots.iter()).take(compare_count);
        let moved = |(mine, theirs): (&SlotState, &SlotState)| {
            mine.workers > 0 && theirs.workers > 0 && (mine.owner, mine.epoch) != (theirs.owner, theirs.epoch)
        };
        (0..SLOTS).zip(slots).filter_map(move |(number, slots)| moved(slots).then_some(Slot(number)))
    }

    /// The owner, epoch and worker count of every slot, indexed by slot number.
    pub(crate) fn slots(&self) -> &[SlotState] {
        &self.slots
    }

    /// Distributes the slots over `owners`, and returns how many moved.
    pub(crate) fn set_owners(&mut self, owners: &[NodeId]) -> u32 {
        let mut sorted = owners.to_vec();
        sorted.sort_unstable();
        sorted.dedup();
        let plan = balance::distribute(&self.slots, &sorted);
        self.owners = Arc::new(sorted);
        self.apply_moves(&plan)
    }

    /// Counts a new worker, and moves its slot to the owner with the fewest workers if that improves the balance.
    pub(crate) fn add_worker(&mut self, slot: Slot) {
        let index = usize::from(slot.0);
        let plan = balance::place_worker(&self.slots, &self.owners, index);
        if let Some(slot) = Arc::make_mut(&mut self.slots).get_mut(index) {
            slot.workers += 1;
        }
        self.apply_moves(&plan);
    }

    /// Stops counting a removed worker.
    pub(crate) fn remove_worker(&mut self, slot: Slot) {
        if let Some(slot) = Arc::make_mut(&mut self.slots).get_mut(usize::from(slot.0)) {
            slot.workers = slot.workers.saturating_sub(1);
        }
    }

    /// Rebuilds a ring from a snapshot. The caller must then add the workers with [`Ring::count_worker`].
    pub(crate) fn restore(owners: Vec<NodeId>, mut slots: Vec<SlotState>) -> Self {
        slots.resize_with(usize::from(SLOTS), SlotState::default);
        Self { owners: Arc::new(owners), slots: Arc::new(slots) }
    }

    /// Counts a worker without moving any slot.
    pub(crate) fn count_worker(&mut self, slot: Slot) {
        if let Some(slot) = Arc::make_mut(&mut self.slots).get_mut(usize::from(slot.0)) {
            slot.workers += 1;
        }
    }

    /// Removes the owner of every slot. The next owner of each gets an epoch above `min_epoch`.
    pub(crate) fn reset_owners(&mut self, min_epoch: u64) {
        self.owners = Arc::default();
        for slot in Arc::make_mut(&mut self.slots) {
            slot.owner = None;
            slot.epoch.0 = slot.epoch.0.max(min_epoch);
        }
    }

    /// Assigns slots to owners, increases the epoch of each slot that moves, and returns how many moved.
    fn apply_moves(&mut self, moves: &[(usize, NodeId)]) -> u32 {
        if moves.is_empty() {
            return 0;
        }
        let slots = Arc::make_mut(&mut self.slots);
        let mut moved = 0;
        for (index, owner) in moves {
            if let Some(slot) = slots.get_mut(*index).filter(|slot| slot.owner != Some(*owner)) {
                slot.owner = Some(*owner);
                slot.epoch.0 += 1;
                moved += 1;
            }
        }
        moved
    }
}
