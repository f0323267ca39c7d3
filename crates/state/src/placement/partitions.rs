//! Distributes an instance's partitions evenly, with the fewest moves.
//!
//! A move has two steps: the partition is revoked from its task, and assigned to another in a later plan, once it is
//! free. Partitions go to the tasks that are ready, and leave a working task only for one of those. So a new task
//! starts without any, unless no task works at all. Tasks that cannot take part, because they have exited or their
//! worker is disconnected or on standby, retain their partitions.

use super::Requirements;
use crate::flows::assign::Move;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use crate::machine::State;
use longshore_wire::NodeId;
use longshore_wire::task::TaskState;
use longshore_wire::verdict::Verdict;
use std::cmp::Reverse;

/// Plans the partition moves for an instance. `choose_workers` returns up to the given number of workers for new tasks.
pub(super) fn plan(
    state: &State,
    instance: &Instance,
    requirements: &Requirements,
    choose_workers: impl FnOnce(usize) -> Vec<NodeId>,
) -> Vec<(NodeId, Move)> {
    let free = Vec::from_iter(state.flows.tasks.free_partitions(instance));
    let on_ready_workers = || state.flows.placed_tasks(instance).filter(|(_, node)| node.accepts_tasks());
    let takes_part = |task: &&Task| !task.state().is_final() || is_spare(task);
    let mut active = Vec::from_iter(on_ready_workers().map(|(task, _)| task).filter(takes_part));
    // The tasks with the most partitions get the larger shares, which minimizes moves.
    active.sort_by_key(|task| Reverse(task.partitions.len()));
    let count = free.len() + held_count(&active);
    let new = choose_workers(count.saturating_sub(active.len()));
    if active.is_empty() && new.is_empty() {
        // A lost worker has left work behind and all other tasks have completed, so restart one of them with that work.
        let complete = on_ready_workers()
            .find(|(task, node)| !free.is_empty() && task.is_done() && requirements.are_met_by(state, node));
        return Vec::from_iter(complete.map(|(_, node)| (node.id, Move::AssignPartitions(free))));
    }
    let surplus = active.split_off(count.min(active.len()));
    let mut moves = Vec::from_iter(surplus.iter().filter(|task| !task.is_done()).map(|task| (task.node, Move::Drop)));
    // A paused task cannot release partitions.
    let may_revoke = instance.desired_state == DesiredInstanceState::Running;
    if !active.iter().any(|task| has_share(task)) {
        moves.extend(assign_free(&active, &new, free, count));
        return moves;
    }
    moves.extend(new.into_iter().map(|node| (node, Move::Add)));
    // A task that has worked keeps its partitions while it fails, because one of them may be the cause.
    let (broken, active): (Vec<&Task>, _) = active.into_iter().partition(|task| has_never_worked(task));
    let sharing = Vec::from_iter(active.into_iter().filter(|task| has_share(task)));
    let count = free.len() + held_count(&sharing);
    let with_shares = || sharing.iter().zip(shares(count, sharing.len()));
    if may_revoke && sharing.iter().any(|task| is_ready(task)) {
        moves.extend(broken.into_iter().filter_map(|task| revoke_beyond(task, 0)));
    }
    if may_revoke && with_shares().all(|(task, share)| task.partitions.len() >= share || is_ready(task)) {
        moves.extend(with_shares().filter_map(|(task, share)| revoke_beyond(task, share)));
    }
    moves.extend(assign_free(&sharing, &[], free, count));
    moves
}

/// Gives the free partitions to the tasks that lack their share of `count`, and to new tasks on these workers.
fn assign_free(tasks: &[&Task], new: &[NodeId], free: Vec<u32>, count: usize) -> Vec<(NodeId, Move)> {
    let (mut free, mut moves) = (free.into_iter(), Vec::new());
    let holdings = tasks.iter().map(|task| (task.node, Some(task.partitions.len())));
    let holdings = holdings.chain(new.iter().map(|node| (*node, None)));
    for ((node, held), share) in holdings.zip(shares(count, tasks.len() + new.len())) {
        let assigned = Vec::from_iter(free.by_ref().take(share.saturating_sub(held.unwrap_or(0))));
        moves.extend(held.is_none().then_some((node, Move::Add)));
        moves.extend((!assigned.is_empty()).then_some((node, Move::AssignPartitions(assigned))));
    }
    moves
}

fn revoke_beyond(task: &Task, share: usize) -> Option<(NodeId, Move)> {
    let revoked = Vec::from_iter(task.partitions.keys().copied().skip(share));
    (!revoked.is_empty()).then_some((task.node, Move::RevokePartitions(revoked)))
}

/// The even shares of `count` partitions, the larger ones first.
fn shares(count: usize, tasks: usize) -> impl Iterator<Item = usize> {
    (0..tasks).map(move |rank| count / tasks + usize::from(rank < count % tasks))
}

fn held_count(tasks: &[&Task]) -> usize {
    tasks.iter().map(|task| task.held_partitions().count()).sum()
}

/// Whether the task is a job that has completed without partitions. It starts again when it gets some.
fn is_spare(task: &Task) -> bool {
    task.has_completed() && task.partitions.is_empty()
}

fn is_ready(task: &Task) -> bool {
    (matches!(task.state(), TaskState::Running | TaskState::Scheduled) && !task.is_crashing()) || is_spare(task)
}

/// A holder that restarts keeps its share, or each move would cause the next one.
fn has_share(task: &Task) -> bool {
    is_ready(task) || (task.held_partitions().next().is_some() && !is_failing(task))
}

fn is_failing(task: &Task) -> bool {
    let verdict = task.deployment_status().and_then(|reported| reported.verdict.as_ref());
    !is_ready(task) && (verdict.is_some_and(Verdict::is_failing) || task.start_error.is_some())
}

fn has_never_worked(task: &Task) -> bool {
    is_failing(task) && !task.has_worked
}
