//! Distributes an instance's partitions evenly, with the fewest moves.
//!
//! A move has two steps: the partition is revoked from its task, and assigned to another in a later plan, once it is
//! free. Tasks that cannot take part, because they have exited or their worker is disconnected or on standby, retain
//! their partitions. The other tasks share the rest.

use super::Requirements;
use crate::flows::assign::Move;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use crate::machine::State;
use longshore_wire::NodeId;
use std::cmp::Reverse;

/// Plans the partition moves for an instance. `choose_workers` returns up to the given number of workers for new tasks.
pub(super) fn plan(
    state: &State,
    instance: &Instance,
    requirements: &Requirements,
    choose_workers: impl FnOnce(usize) -> Vec<NodeId>,
) -> Vec<(NodeId, Move)> {
    let mut free = state.flows.tasks.free_partitions(instance).into_iter();
    let on_ready_workers = || state.flows.placed_tasks(instance).filter(|(_, node)| node.accepts_tasks());
    let mut active: Vec<&Task> =
        on_ready_workers().map(|(task, _)| task).filter(|task| !task.state().is_final()).collect();
    // The tasks with the most partitions get the larger shares, which minimizes moves.
    active.sort_by_key(|task| Reverse(task.partitions.len()));
    let partition_count = free.len() + active.iter().map(|task| task.held_partitions().count()).sum::<usize>();
    let new = choose_workers(partition_count.saturating_sub(active.len()));
    let tasks = active.len() + new.len();
    if tasks == 0 {
        // A lost worker has left work behind and all other tasks have completed, so restart one of them with that work.
        let complete = on_ready_workers()
            .find(|(task, node)| free.len() > 0 && task.is_done() && requirements.are_met_by(state, node));
        return Vec::from_iter(complete.map(|(_, node)| (node.id, Move::AssignPartitions(free.collect()))));
    }
    let mut shares = (0..tasks).map(|rank| partition_count / tasks + usize::from(rank < partition_count % tasks));
    let mut moves = Vec::new();
    for (task, share) in active.into_iter().zip(&mut shares) {
        let held_count = task.partitions.len();
        if share == 0 {
            moves.push((task.node, Move::Drop));
        } else if held_count < share && free.len() > 0 {
            moves.push((task.node, Move::AssignPartitions(free.by_ref().take(share - held_count).collect())));
        } else if held_count > share && instance.desired_state == DesiredInstanceState::Running {
            // Only for a running instance, because a paused task cannot release partitions.
            moves.push((task.node, Move::RevokePartitions(task.partitions.keys().copied().skip(share).collect())));
        }
    }
    for (node, share) in new.into_iter().zip(shares) {
        if free.len() > 0 {
            moves.extend([(node, Move::Add), (node, Move::AssignPartitions(free.by_ref().take(share).collect()))]);
        }
    }
    moves
}
