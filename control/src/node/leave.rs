//! Leaves the cluster for good: moves this node's workers and the leadership to other nodes, then removes this node with its
//! vote and its short id.
//!
//! The others must have removed its vote before it stops: otherwise they would count it as a failed voter. Never leaves a group
//! that cannot go on without this node.

use crate::clock::now_ms;
use crate::lifecycle::{LeaveRequest, Lifecycle, StopReason};
use crate::workers::Drain;
use longshore_state::Command;
use longshore_wire::{Code, Failure};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Time for the workers to move, for the leadership to change hands, and again for the vote to be removed.
const LIMIT: Duration = Duration::from_secs(15);

/// Serves requests to leave. After a success the node stops.
pub(crate) async fn run(drain: Drain, lifecycle: Lifecycle, mut requests: mpsc::Receiver<LeaveRequest>) {
    while let Some(request) = requests.recv().await {
        let result = leave(&drain).await;
        let has_left = result.is_ok();
        // The caller may have gone; the node leaves all the same.
        let _ = request.send(result);
        if has_left {
            lifecycle.end(StopReason::Left);
        }
    }
}

/// Takes this node out of the cluster.
///
/// # Errors
/// `Conflict` when the cluster needs this node, `NoQuorum` or `Unavailable` when it cannot be removed now: then it is still a
/// member. A failure with an unknown outcome: it may be one, and its next start will show.
async fn leave(drain: &Drain) -> Result<(), Failure> {
    let Drain { me, group, .. } = drain;
    let status = group.status();
    if !status.voters.contains(me) && !status.learners.contains(me) {
        return Ok(());
    }
    if status.voters.len() == 1 && status.voters.contains(me) {
        let why = "this node is the only voter of the control group, so the cluster would end with it: stop it, or let others join and vote first (`longshore cluster voters 3`)";
        return Err(Failure::new(Code::Conflict, why));
    }
    group.state().node(*me).map_or(Ok(()), |node| group.state().check_no_leases(node, now_ms()))?;
    until_others_own(drain).await?;
    drain.run(LIMIT / 3).await;
    group.transfer_leadership(LIMIT / 4).await;
    if group.status().is_leader {
        let why = "this node leads the control group, and no other voter took over; try again when `longshore cluster status` shows one without lag";
        return Err(Failure::new(Code::Unavailable, why));
    }
    match group.propose_one(Command::RemoveNode { node: *me }).await {
        Err(failure) if failure.code != Code::NotFound => return Err(failure),
        _ => tracing::info!(node = %me, "this node has left the cluster; its short id is free"),
    }
    if !group.until_voteless(LIMIT).await {
        tracing::warn!("the others have not removed this node's vote yet; they count it as a failed voter");
    }
    Ok(())
}

/// Waits until another node owns a part of the ring: a new node gets one soon after it has joined.
async fn until_others_own(drain: &Drain) -> Result<(), Failure> {
    let Drain { me, group, .. } = drain;
    let mut changed = group.changed();
    let others = async {
        while group.state().ring().owners().iter().all(|owner| owner == me) && changed.changed().await.is_ok() {}
    };
    timeout(LIMIT / 3, others).await.map_err(|_| {
        let why = "no other control node is ready to own workers; see `longshore node list`, or stop this node instead";
        Failure::new(Code::Conflict, why)
    })
}
