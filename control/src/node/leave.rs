//! Leaves the cluster permanently: copies this node's archives and secret keys to the remaining voters, moves its
//! workers and its leadership to other nodes, and then removes the node, which frees its vote and its short id.
//!
//! The node must not stop before it has been demoted, or the others would count it as a failed voter. It never leaves a
//! group that cannot continue without it.

use crate::clock::now_ms;
use crate::consensus::REFRESH_INTERVAL;
use crate::lifecycle::{LeaveRequest, Lifecycle, StopReason};
use crate::resources::blobs::Replication;
use crate::secret_keys::SecretKeys;
use crate::workers::WorkerHandover;
use longshore_state::{Command, Node};
use longshore_wire::peer::NodeHealth;
use longshore_wire::{Code, Failure};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

/// How long to wait for the demotion. Moving the workers and transferring leadership each get a fraction of it.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);

/// Everything that a leaving node hands over. Archives and secret keys are not in the Raft log, so a voter that has
/// caught up with the log may still lack them.
pub(crate) struct Departure {
    pub(crate) handover: WorkerHandover,
    pub(crate) replication: Arc<Replication>,
    pub(crate) secret_keys: SecretKeys,
}

/// Handles requests to leave the cluster. After a successful one, the node stops.
pub(crate) async fn run(departure: Departure, lifecycle: Lifecycle, mut requests: mpsc::Receiver<LeaveRequest>) {
    while let Some(request) = requests.recv().await {
        let result = leave(&departure).await;
        let has_left = result.is_ok();
        // The node leaves even if the requester has disconnected.
        let _ = request.send(result);
        if has_left {
            lifecycle.request_stop(StopReason::Left);
        }
    }
}

/// Removes this node from the cluster.
///
/// # Errors
/// `Conflict` if the cluster needs this node, and `NoQuorum` or `Unavailable` if it cannot be removed now. It is then
/// still a member. After a failure with an unknown outcome, its next start reveals whether it is.
async fn leave(departure: &Departure) -> Result<(), Failure> {
    let handover = &departure.handover;
    let WorkerHandover { me, group, .. } = handover;
    let status = group.status();
    if !status.voters.contains(me) && !status.learners.contains(me) {
        return Ok(());
    }
    if status.voters.len() == 1 && status.voters.contains(me) {
        let reason = "cannot leave the cluster: this node is the only voter of the Raft group; stop it instead, or \
                   first add other voters (`longshore cluster voters 3`)";
        return Err(Failure::new(Code::Conflict, reason));
    }
    if let Some(node) = group.state().nodes().node(*me) {
        group.state().flows().leases().check_no_leases(node, now_ms())?;
    }
    wait_for_other_owner(handover).await?;
    hand_over_data(departure).await.map_err(|failure| {
        Failure::new(failure.code, format!("cannot leave the cluster: {}; try again later", failure.message))
    })?;
    // A node that is only slow to answer gets until the last step.
    let health = group.health_of_all().await;
    check_remaining_quorum(handover, |node| health.get(&node.id).map_or(node.alive, NodeHealth::can_write))?;
    handover.run(LEAVE_TIMEOUT / 3).await;
    if !group.resign(LEAVE_TIMEOUT * 2 / 3).await {
        let reason = "cannot leave the cluster: no other voter has become the leader of the Raft group; try again \
                   when `longshore cluster status` shows a voter without lag";
        return Err(Failure::new(Code::Unavailable, reason));
    }
    wait_for_remaining_quorum(handover).await?;
    if let Err(failure) = group.propose_one(Command::RemoveNode { node: *me }).await
        && failure.code != Code::NotFound
    {
        return Err(failure);
    }
    // The leader demotes no voter that the others need. If this node keeps running, it registers again by itself.
    if !group.wait_until_not_voter(LEAVE_TIMEOUT).await {
        let reason = "cannot leave the cluster: this node is still a voter, and the others may need it for a quorum; \
                   see `longshore cluster status`";
        return Err(Failure::unknown(Code::Unavailable, reason));
    }
    tracing::info!(node = %me, "this node has left the cluster; its short id can be reused");
    Ok(())
}

/// Asks the remaining voters until enough of them could take a write, for a few seconds.
async fn wait_for_remaining_quorum(handover: &WorkerHandover) -> Result<(), Failure> {
    let deadline = Instant::now() + LEAVE_TIMEOUT / 3;
    loop {
        let writable = handover.group.writable_nodes().await;
        match check_remaining_quorum(handover, |node| writable.contains(&node.id)) {
            Err(_) if Instant::now() < deadline => sleep(REFRESH_INTERVAL).await,
            result => return result,
        }
    }
}

/// Checks that a majority of the remaining voters could take a write. A learner can take this node's place.
fn check_remaining_quorum(
    WorkerHandover { me, group, .. }: &WorkerHandover,
    can_write: impl Fn(&Node) -> bool,
) -> Result<(), Failure> {
    let (state, status) = (group.state(), group.status());
    let others = || state.nodes().controls().filter(|node| node.id != *me);
    let successor = others().find(|node| can_write(node) && status.learners.contains(&node.id));
    let remaining = others().filter(|node| status.voters.contains(&node.id)).chain(successor);
    let (able, unable): (Vec<_>, Vec<_>) = remaining.partition(|node| can_write(node));
    let Some(node) = unable.first().filter(|_| status.voters.contains(me) && able.len() <= unable.len()) else {
        return Ok(());
    };
    let name = &node.name;
    let cause = if node.alive {
        format!("{name} cannot take writes; try again when `longshore status` no longer lists it")
    } else {
        format!("{name} is down; start it first, or remove it (`longshore node remove {name}`)")
    };
    let reason = format!("cannot leave the cluster: the remaining voters would have no quorum, because {cause}");
    Err(Failure::new(Code::Conflict, reason))
}

/// Makes sure that the remaining voters have every archive and secret key that this node has.
async fn hand_over_data(departure: &Departure) -> Result<(), Failure> {
    let Departure { handover, replication, secret_keys } = departure;
    // A lagging node does not know all apps and keys.
    handover.group.read_index().await?;
    let key_ids = handover.group.state().flows().secrets().keys().to_vec();
    for key in key_ids.iter().filter_map(|id| secret_keys.get(*id)) {
        secret_keys.replicate(&key).await?;
    }
    replication.hand_over().await
}

/// Waits until another control node owns slots of the ring, which assigns workers to control nodes, and so can take
/// over this node's workers. A new node gets slots soon after it joins.
async fn wait_for_other_owner(handover: &WorkerHandover) -> Result<(), Failure> {
    let WorkerHandover { me, group, .. } = handover;
    let mut changed = group.changed();
    let other_owner = async {
        while group.state().nodes().ring().owners().iter().all(|owner| owner == me) && changed.changed().await.is_ok() {
        }
    };
    timeout(LEAVE_TIMEOUT / 3, other_owner).await.map_err(|_| {
        let reason = "cannot leave the cluster: no other control node is ready to own workers; see \
                   `longshore node list`, or stop this node instead";
        Failure::new(Code::Conflict, reason)
    })
}
