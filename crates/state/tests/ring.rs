//! Properties of the ring under any sequence of control nodes and workers joining and leaving.

#![allow(clippy::unwrap_used, reason = "test helpers")]

use longshore_state::{Command, ControlNode, Outcome, Proposal, Reply, Ring, State, WorkerNode};
use longshore_wire::{ClusterId, Epoch, NodeId, RequestId, SLOTS, Slot};
use proptest::prelude::*;
use std::collections::BTreeMap;

const CONTROL_NODE_COUNT: u128 = 7;

/// Applies a command as the next log entry.
fn propose(state: &mut State, command: Command) -> Outcome {
    let index = state.applied() + 1;
    state
        .apply(index, &[Proposal { request_id: RequestId::from_u128(index.into()), since: 0, now_ms: 0, command }])
        .remove(0)
}

/// Returns a fixed node id for a test control node. `number` is any value that tells the control nodes apart.
fn control(number: u128) -> NodeId {
    NodeId::from_u128(1_000_000 + number)
}

/// Returns a fixed node id for a test worker: a common prefix, as in ULIDs, followed by the arbitrary `number`.
fn worker_id(number: u128) -> NodeId {
    NodeId::from_u128((0x0192_3c1a << 96) | number)
}

/// A cluster with `CONTROL_NODE_COUNT` control nodes, no workers and an empty ring.
fn cluster() -> State {
    let mut state = State::default();
    let init = Command::InitCluster { cluster_id: ClusterId::default(), name: "c".into(), verifiers: vec![] };
    propose(&mut state, init).unwrap();
    for number in 0..CONTROL_NODE_COUNT {
        let node = control(number);
        let name = format!("c{number}");
        let boot = RequestId::default();
        let control = ControlNode { node, name, boot, addresses: vec![], release: String::new(), level: 1 };
        propose(&mut state, Command::RegisterControl(control)).unwrap();
    }
    state
}

/// Registers a worker named `w<number>`, whose id is `worker_id(number)`.
fn add_worker(state: &mut State, number: u128) {
    let worker = WorkerNode { node: worker_id(number), name: format!("w{number}"), ..WorkerNode::default() };
    propose(state, Command::RegisterWorker(worker)).unwrap();
}

/// Makes these control nodes the ring's owners, and returns how many slots moved.
fn set_ring(state: &mut State, owners: impl IntoIterator<Item = u128>) -> u32 {
    let owners = owners.into_iter().map(control).collect();
    match propose(state, Command::SetRing { owners }).unwrap() {
        Reply::Ring { moved } => moved,
        other => panic!("{other:?}"),
    }
}

/// The number of slots that each control node in the ring owns.
fn slot_counts(ring: &Ring) -> Vec<u32> {
    ring.owners().iter().map(|owner| u32::try_from(ring.slots_of(*owner).count()).unwrap()).collect()
}

/// The number of workers that each control node in the ring manages.
fn worker_counts(ring: &Ring) -> Vec<u32> {
    ring.owners().iter().map(|owner| ring.workers_of(*owner)).collect()
}

/// The difference between the largest and the smallest count.
fn imbalance(counts: &[u32]) -> u32 {
    counts.iter().max().unwrap() - counts.iter().min().unwrap()
}

/// The owning control node and the epoch of every slot.
fn slot_owners(ring: &Ring) -> Vec<Option<(NodeId, Epoch)>> {
    (0..SLOTS).map(|number| ring.owner(Slot(number))).collect()
}

/// The largest number of workers in one slot, which cannot be split between owners.
fn max_workers_per_slot(state: &State) -> u32 {
    let mut counts = BTreeMap::<Slot, u32>::new();
    for worker in state.nodes().workers() {
        *counts.entry(worker.slot()).or_default() += 1;
    }
    counts.values().copied().max().unwrap_or(0)
}

/// A membership change that the property test applies to the cluster.
#[derive(Debug, Clone)]
enum Step {
    /// Registers the worker whose id is `worker_id` of this value.
    Add(u128),
    /// Removes the worker whose id is `worker_id` of this value, if it exists.
    Remove(u128),
    /// Makes the control nodes with these numbers the ring's owners.
    Ring(Vec<u128>),
}

/// Generates random sequences of membership changes.
fn steps() -> impl Strategy<Value = Vec<Step>> {
    let owners = proptest::sample::subsequence((0..CONTROL_NODE_COUNT).collect::<Vec<_>>(), 1..=7);
    let step = prop_oneof![
        6 => (0..120_u128).prop_map(Step::Add),
        1 => (0..120_u128).prop_map(Step::Remove),
        2 => owners.prop_map(Step::Ring),
    ];
    proptest::collection::vec(step, 1..80)
}

fn apply_step(state: &mut State, step: &Step) {
    match step {
        Step::Add(number) => add_worker(state, *number),
        // The worker may not exist, in which case the rejection is expected.
        Step::Remove(number) => drop(propose(state, Command::RemoveNode { node: worker_id(*number) })),
        Step::Ring(owners) => drop(set_ring(state, owners.clone())),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// An epoch increases exactly when the slot's owner changes, and slots only belong to the ring's current owners.
    #[test]
    fn epoch_increases_with_each_owner_change(steps in steps()) {
        let mut state = cluster();
        for step in steps {
            let before = slot_owners(state.nodes().ring());
            apply_step(&mut state, &step);
            for (old, new) in before.iter().zip(slot_owners(state.nodes().ring())) {
                match (*old, new) {
                    (Some((owner, epoch)), Some(now)) if owner == now.0 => prop_assert_eq!(epoch, now.1),
                    (Some((_, epoch)), Some(now)) => prop_assert_eq!(epoch.0 + 1, now.1.0),
                    (None, Some(now)) => prop_assert_eq!(now.1, Epoch(1)),
                    (old, None) => prop_assert_eq!(old, None),
                }
            }
            let owners = state.nodes().ring().owners();
            prop_assert!(slot_owners(state.nodes().ring()).iter().flatten().all(|(owner, _)| owners.contains(owner)));
            let counted: u32 = worker_counts(state.nodes().ring()).iter().sum();
            prop_assert!(owners.is_empty() || usize::try_from(counted).unwrap() == state.nodes().workers().count());
        }
    }

    /// After rebalancing, worker counts differ by at most one, or by the size of the largest slot, and slot counts by
    /// one.
    #[test]
    fn rebalancing_equalizes_workers_and_slots(steps in steps(), owners in 1..=CONTROL_NODE_COUNT) {
        let mut state = cluster();
        for step in &steps {
            apply_step(&mut state, step);
        }
        set_ring(&mut state, 0..owners);
        prop_assert!(imbalance(&worker_counts(state.nodes().ring())) <= max_workers_per_slot(&state).max(1), "{:?}", worker_counts(state.nodes().ring()));
        prop_assert!(imbalance(&slot_counts(state.nodes().ring())) <= 1, "{:?}", slot_counts(state.nodes().ring()));
        prop_assert_eq!(set_ring(&mut state, 0..owners), 0, "rebalancing again must move nothing");
    }

    /// Workers that join an existing ring go to the least loaded owner, and slot counts stay even.
    #[test]
    fn new_workers_keep_the_balance(owners in 1..=CONTROL_NODE_COUNT, numbers in proptest::collection::btree_set(0..10_000_u128, 1..60)) {
        let mut state = cluster();
        set_ring(&mut state, 0..owners);
        for number in numbers {
            let shared = state.nodes().workers().any(|worker| worker.slot() == worker_id(number).slot());
            let before = imbalance(&worker_counts(state.nodes().ring()));
            add_worker(&mut state, number);
            let after = imbalance(&worker_counts(state.nodes().ring()));
            let allowed = if shared { before + 1 } else { before.max(1) };
            prop_assert!(after <= allowed, "{after} after {before}");
            prop_assert!(imbalance(&slot_counts(state.nodes().ring())) <= 1);
        }
    }

    /// A joining control node takes its share and nothing else moves. A leaving one gives up only its own slots.
    #[test]
    fn joining_and_leaving_move_few_slots(owners in 1..CONTROL_NODE_COUNT, count in 0..80_u128) {
        let mut state = cluster();
        set_ring(&mut state, 0..owners);
        for number in 0..count {
            add_worker(&mut state, number);
        }
        set_ring(&mut state, 0..owners);
        let before = slot_owners(state.nodes().ring());
        let moved = set_ring(&mut state, 0..=owners);
        let share = u32::from(SLOTS).div_ceil(u32::try_from(owners).unwrap() + 1);
        prop_assert!(moved <= share + 2, "{moved} moved, the share is {share}");
        for (old, new) in before.iter().zip(slot_owners(state.nodes().ring())) {
            prop_assert!(old.unwrap() == new.unwrap() || new.unwrap().0 == control(owners), "a slot moved between two existing owners");
        }
        let orphaned = u32::try_from(state.nodes().ring().slots_of(control(0)).count()).unwrap();
        let moved = set_ring(&mut state, 1..=owners);
        prop_assert!(moved <= orphaned + 2 * u32::try_from(owners).unwrap(), "{moved} moved, {orphaned} had to move");
    }
}

#[test]
fn twelve_workers_spread_evenly_over_three_control_nodes() {
    let mut state = cluster();
    set_ring(&mut state, 0..3);
    for number in 0..12 {
        add_worker(&mut state, number);
    }
    assert_eq!(worker_counts(state.nodes().ring()), [4, 4, 4]);
    assert_eq!(imbalance(&slot_counts(state.nodes().ring())), 1);
}

#[test]
fn ten_thousand_workers_spread_within_one_percent() {
    let mut state = cluster();
    set_ring(&mut state, 0..3);
    for number in 0..10_000 {
        add_worker(&mut state, number);
    }
    set_ring(&mut state, 0..3);
    assert!(imbalance(&worker_counts(state.nodes().ring())) <= 33, "{:?}", worker_counts(state.nodes().ring()));
}

#[test]
fn changed_workers_lists_only_affected_workers() {
    let changed = |new: &State, old: &State| new.changed_workers(old).map(|ids| ids.into_iter().collect::<Vec<_>>());
    let mut state = cluster();
    set_ring(&mut state, [0]);
    for number in 0..100 {
        add_worker(&mut state, number);
    }
    let before = state.clone();
    assert_eq!(changed(&state, &before), Some(vec![]));
    add_worker(&mut state, 100);
    let node = worker_id(7);
    let owner = control(0);
    let (_, epoch) = state.nodes().owner_of(node).unwrap();
    let ready = longshore_wire::task::NodeState::Ready;
    let transport = "tcp".to_owned();
    propose(
        &mut state,
        Command::SetConnected { node, epoch, owner, state: ready, since_ms: 0, transport, remote: None, clone: None },
    )
    .unwrap();
    assert_eq!(changed(&state, &before), Some(vec![node, worker_id(100)]));
    assert_eq!(changed(&before, &state), Some(vec![node, worker_id(100)]), "a removed worker counts as changed");

    let before = state.clone();
    assert!(set_ring(&mut state, [0, 1]) > 0);
    let moved: Vec<NodeId> =
        (0..=100).map(worker_id).filter(|id| state.nodes().owner_of(*id) != before.nodes().owner_of(*id)).collect();
    assert!(moved.len() > 20 && moved.len() < 80, "{}", moved.len());
    assert_eq!(changed(&state, &before), Some(moved));
}
