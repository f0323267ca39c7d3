//! Joins this node to the Raft group, and keeps its registration current.
//!
//! ```text
//! no group yet           ─▶ discover peers and send each a join request; the leader adds this node to the group
//! record out of date     ─▶ register again: name, addresses, release, boot id
//! level below the floor  ─▶ raise it, once the record is current
//! no leader for a while  ─▶ send join requests: this node may have been removed while it was offline
//! ```
//!
//! This module never bootstraps a group, and does nothing on a node that is leaving.

use super::{Group, floor, status};
use bytes::Bytes;
use longshore_state::{Command, State};
use longshore_wire::handshake::Membership;
use longshore_wire::peer::Join;
use longshore_wire::{Code, Failure, NodeId, Role, class, encode};
use openraft::async_runtime::WatchReceiver as _;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Timeout for one join request. The group commits two entries, and may have to elect a leader first.
const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between rounds of join requests, and between checks of this node's record.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a join request waits for a bootstrap in progress to finish.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(4);
/// How long a newly registered node waits for the leader to start replicating to it.
const REPLICATION_START_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after an attempt to update this node's record, before it is checked again.
const RECORD_UPDATE_DELAY: Duration = Duration::from_millis(500);
/// After this long without a leader, this node may have been removed from the group. No election takes this long.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Handles a join request by registering the sender. The leader adds every registered node to the group.
///
/// # Errors
/// `Forbidden` if a node tries to register another node, `Unavailable` if this node is not in a cluster itself, or the
/// failure of the proposal.
pub(super) async fn handle_join_request(group: &Group, from: NodeId, joiner: Join) -> Result<(), Failure> {
    if joiner.node != from {
        let message = format!("control node {from} may only register itself, not {}", joiner.node);
        return Err(Failure::new(Code::Forbidden, message));
    }
    tracing::info!(node = %joiner.node, name = joiner.name, "received a join request from a control node");
    if group.engine().peers.me().membership() == Membership::Empty {
        return Err(Failure::new(
            Code::Unavailable,
            "none of the reachable control nodes belongs to a cluster; start one of them with --bootstrap",
        ));
    }
    let mut changed = group.changed();
    let bootstrapped = async { while group.state().cluster().is_none() && changed.changed().await.is_ok() {} };
    // If there is still no cluster after the timeout, the proposal fails with the reason.
    let _ = timeout(BOOTSTRAP_WAIT, bootstrapped).await;
    propose_record(group, joiner).await
}

/// Commits a control node's registration: its name, addresses, release, boot id and feature level.
async fn propose_record(group: &Group, mut node: Join) -> Result<(), Failure> {
    // A node that has just started may not have applied the pin of the feature level yet.
    group.read_index().await?;
    node.level = group.state().level_to_register(node.level);
    group.propose_one(Command::RegisterControl(node.into())).await.map(drop)
}

/// Sends join requests to other control nodes until this node is a member of the group.
pub(super) async fn join_cluster(group: Group, me: Join) {
    let engine = group.engine();
    let mut metrics = engine.raft.server_metrics();
    let member = async {
        while !status::members(&metrics.borrow_and_update()).contains(&me.node) && metrics.changed().await.is_ok() {}
    };
    tokio::select! {
        biased;
        () = engine.stop.cancelled() => (),
        () = member => tracing::info!("this control node is now a member of the cluster"),
        () = join_loop(&group, &me) => (),
    }
}

/// Discovers other control nodes and sends them join requests, repeating until the future is dropped.
async fn join_loop(group: &Group, me: &Join) {
    let peers = &group.engine().peers;
    let uris = peers.uris().iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let cluster = &peers.me().cluster;
    tracing::info!(
        cluster,
        uris,
        "this control node has not joined a cluster yet; sending join requests to the control nodes in cluster.discovery"
    );
    let mut last_reason = String::new();
    loop {
        let discovery_summary = peers.discover().await;
        let (reason, hint) = match request_join(group, me).await {
            Some(Ok(())) => {
                tracing::info!(cluster, "control node registered; waiting for the leader to replicate the log");
                sleep(REPLICATION_START_TIMEOUT).await;
                continue;
            }
            Some(Err(failure)) => (failure.message, "retrying"),
            None => {
                let reason = format!("no control node of the cluster is reachable: {discovery_summary}");
                (reason, "if this is the very first control node, start it once with --bootstrap")
            }
        };
        if reason != last_reason {
            tracing::warn!(cluster, reason, "this control node cannot join yet; {hint}");
            last_reason = reason;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Sends a join request to each connected control node until one succeeds. Returns `None` if none is connected.
async fn request_join(group: &Group, me: &Join) -> Option<Result<(), Failure>> {
    let peers = &group.engine().peers;
    let request = Bytes::from(encode(me));
    let mut last_failure = None;
    for node in peers.connected() {
        match peers.request(node, class::RAFT_JOIN, request.clone(), JOIN_REQUEST_TIMEOUT).await {
            Ok(_) => return Some(Ok(())),
            Err(failure) => last_failure = Some(Err(failure)),
        }
    }
    last_failure
}

/// Keeps this node registered, and its record up to date.
pub(crate) async fn maintain_registration(group: Group, me: Join) {
    tokio::select! {
        () = update_record_loop(&group, &me) => (),
        () = rejoin_loop(&group, &me) => (),
    }
}

/// Registers this node again whenever its record is out of date, and raises a cluster that is below the floor.
async fn update_record_loop(group: &Group, me: &Join) {
    let mut changed = group.changed();
    loop {
        changed.borrow_and_update();
        let is_current = is_registration_current(&group.state(), me);
        if is_current
            && group.is_below_floor()
            && let Err(failure) = floor::raise(group).await
        {
            tracing::info!(%failure, "failed to raise the cluster's feature level; will retry");
            sleep(RECORD_UPDATE_DELAY).await;
        }
        if is_current || !is_member(group, me) {
            // Poll as well: the pin of the feature level is stored in a key, and key writes do not signal `changed`.
            if let Ok(Err(_)) = timeout(POLL_INTERVAL, changed.changed()).await {
                return;
            }
            continue;
        }
        if !group.engine().peers.is_leaving(me.node)
            && let Err(failure) = propose_record(group, me.clone()).await
        {
            tracing::info!(%failure, "failed to update this node's registration; will retry");
        }
        // Even after a success, the locally applied state may lag behind.
        sleep(RECORD_UPDATE_DELAY).await;
    }
}

/// Sends join requests whenever this node belongs to a cluster but has known no leader for a while. They have no effect
/// if the node is still registered.
async fn rejoin_loop(group: &Group, me: &Join) {
    let mut leadership = group.leadership();
    while leadership.wait_for(|current| current.leader.is_none()).await.is_ok() {
        let has_leader = timeout(REJOIN_TIMEOUT, leadership.wait_for(|current| current.leader.is_some())).await.is_ok();
        if has_leader || group.engine().peers.is_leaving(me.node) || group.state().cluster().is_none() {
            continue;
        }
        match request_join(group, me).await {
            Some(Ok(())) => {
                tracing::info!("no leader is known; registered this node again through another control node")
            }
            Some(Err(failure)) => {
                tracing::debug!(%failure, "no leader is known, and registering this node again failed")
            }
            None => (),
        }
    }
}

/// Whether this node is a voter or learner of the Raft group.
fn is_member(group: &Group, me: &Join) -> bool {
    let status = group.status();
    status.voters.contains(&me.node) || status.learners.contains(&me.node)
}

/// Whether this node's record in the state matches its current boot id, name, addresses, release and feature level.
fn is_registration_current(state: &State, me: &Join) -> bool {
    state.nodes().node(me.node).is_some_and(|node| {
        node.boot(Role::Control) == Some(me.boot)
            && node.name == me.name
            && *node.addresses == *me.addresses
            && node.release == me.release
            && node.level == state.level_to_register(me.level)
    })
}
