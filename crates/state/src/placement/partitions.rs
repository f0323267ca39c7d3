//! Distributes an instance's partitions evenly, with the fewest moves.
//!
//! A move has two steps: the partition is revoked from its task, and assigned to another in a later plan, once it is
//! free. Tasks that cannot take part, because they have exited or their worker is disconnected or on standby, retain
//! their partitions. The other tasks share the rest.

use super::Needs;
use crate::flows::assign::Move;
use crate::flows::record::{Instance, Wanted};
use crate::flows::tasks::Task;
use crate::machine::State;
use longshore_wire::NodeId;
use std::cmp::Reverse;

/// Plans the partition moves for an instance. `choose_workers` returns up to the given number of workers for new tasks.
pub(super) fn plan(
    state: &State,
    instance: &Instance,
    needs: &Needs,
    idlest: impl FnOnce(usize) -> Vec<NodeId>,
) -> Vec<(NodeId, Move)> {
    let mut free = state.free_partitions(instance).into_iter();
    let willing = || state.placed(instance).filter(|(_, node)| node.takes_tasks());
    let mut active: Vec<&Task> = willing().map(|(task, _)| task).filter(|task| !task.state().is_final()).collect();
    // The tasks with the most partitions get the larger shares, which minimizes moves.
    active.sort_by_key(|task| Reverse(task.partitions.len()));
    let shared = free.len() + active.iter().map(|task| task.held().count()).sum::<usize>();
    let new = idlest(shared.saturating_sub(active.len()));
    let tasks = active.len() + new.len();
    if tasks == 0 {
        // A lost worker has left work behind and all other tasks have completed, so restart one of them with that work.
        let complete = willing().find(|(task, node)| free.len() > 0 && task.is_done() && needs.fit(node));
        return Vec::from_iter(complete.map(|(_, node)| (node.id, Move::Give(free.collect()))));
    }
    let mut shares = (0..tasks).map(|rank| shared / tasks + usize::from(rank < shared % tasks));
    let mut moves = Vec::new();
    for (task, share) in active.into_iter().zip(&mut shares) {
        let has = task.partitions.len();
        if share == 0 {
            moves.push((task.node, Move::Drop));
        } else if has < share && free.len() > 0 {
            moves.push((task.node, Move::Give(free.by_ref().take(share - has).collect())));
        } else if has > share && instance.wanted == Wanted::Running {
            // Only for a running instance, because a paused task cannot release partitions.
            moves.push((task.node, Move::Take(task.partitions.keys().copied().skip(share).collect())));
        }
    }
    for (node, share) in new.into_iter().zip(shares) {
        if free.len() > 0 {
            moves.extend([(node, Move::Add), (node, Move::Give(free.by_ref().take(share).collect()))]);
        }
    }
    moves
}
