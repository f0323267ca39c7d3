//! How this node becomes a member of the control group, and stays registered.
//!
//! ```text
//! no group yet           ─▶ discover others, ask each to register this node; the leader adds it to the group
//! record out of date     ─▶ register again: name, addresses, release, boot
//! no leader for a while  ─▶ ask others to register this node: it may have been removed while it was away
//! ```
//!
//! It never founds a group, and does nothing for a node that is leaving.

use super::{Group, status};
use bytes::Bytes;
use longshore_state::{Command, State};
use longshore_wire::handshake::Membership;
use longshore_wire::peer::Join;
use longshore_wire::{Code, Failure, NodeId, Role, class, encode};
use openraft::async_runtime::WatchReceiver as _;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Time for one answer: the group commits two entries, and may elect a leader first.
const ANSWER: Duration = Duration::from_secs(15);
/// Pause between two rounds of questions.
const ROUND: Duration = Duration::from_secs(1);
/// Time for a node that founds a cluster to finish.
const FOUNDED: Duration = Duration::from_secs(4);
/// Time for the leader to start sending its log to a node that it has registered.
const FIRST_ENTRIES: Duration = Duration::from_secs(10);
/// Pause before this node's record is compared or corrected again.
const CORRECT_AGAIN: Duration = Duration::from_millis(500);
/// After this long without a leader, this node may have been removed from the group. No election takes as long.
const NO_LEADER: Duration = Duration::from_secs(5);

/// Registers a control node that asks to join. The leader adds every registered node to the group.
///
/// # Errors
/// `Forbidden` when a node wants to register another one, `Unavailable` when this node belongs to no cluster itself, or what the
/// group says.
pub(super) async fn register(group: &Group, from: NodeId, joiner: Join) -> Result<(), Failure> {
    if joiner.node != from {
        let message = format!("control node {from} may register itself only, not {}", joiner.node);
        return Err(Failure::new(Code::Forbidden, message));
    }
    tracing::info!(node = %joiner.node, name = joiner.name, "a control node asks to join");
    if group.engine().peers.me().membership() == Membership::Empty {
        return Err(Failure::new(
            Code::Unavailable,
            "the control nodes that it reaches belong to no cluster either; start one of them with --bootstrap",
        ));
    }
    let mut changed = group.changed();
    let founded = async { while group.state().cluster().is_none() && changed.changed().await.is_ok() {} };
    // If there is still no cluster then, the group says why.
    let _ = timeout(FOUNDED, founded).await;
    propose_record(group, joiner).await
}

async fn propose_record(group: &Group, mut node: Join) -> Result<(), Failure> {
    // A node that has just started may not have applied the hold yet.
    group.read_index().await?;
    node.level = group.state().level_to_register(node.level);
    group.propose_one(Command::RegisterControl(node.into())).await.map(drop)
}

/// Asks other control nodes to register this one, until it is a member of the group.
pub(super) async fn ask_until_member(group: Group, me: Join) {
    let engine = group.engine();
    let mut metrics = engine.raft.server_metrics();
    let member = async {
        while !status::members(&metrics.borrow_and_update()).contains(&me.node) && metrics.changed().await.is_ok() {}
    };
    tokio::select! {
        biased;
        () = engine.stop.cancelled() => (),
        () = member => tracing::info!("this control node is a member of the cluster now"),
        () = ask_again_and_again(&group, &me) => (),
    }
}

async fn ask_again_and_again(group: &Group, me: &Join) {
    let peers = &group.engine().peers;
    let uris = peers.uris().iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let cluster = &peers.me().cluster;
    tracing::info!(
        cluster,
        uris,
        "this control node is in no cluster yet; asking the control nodes in cluster.discovery to let it join"
    );
    let mut last_reason = String::new();
    loop {
        let found = peers.discover().await;
        let (reason, hint) = match ask_connected(group, me).await {
            Some(Ok(())) => {
                tracing::info!(cluster, "registered; waiting for the leader's log");
                sleep(FIRST_ENTRIES).await;
                continue;
            }
            Some(Err(failure)) => (failure.message, "it asks again"),
            None => {
                let why = format!("no control node of the cluster is reached: {found}");
                (why, "if it is the very first one, start it once with --bootstrap")
            }
        };
        if reason != last_reason {
            tracing::warn!(cluster, reason, "this control node cannot join yet; {hint}");
            last_reason = reason;
        }
        sleep(ROUND).await;
    }
}

/// Asks the connected control nodes in turn until one registers this node; `None` when none is connected.
async fn ask_connected(group: &Group, me: &Join) -> Option<Result<(), Failure>> {
    let peers = &group.engine().peers;
    let request = Bytes::from(encode(me));
    let mut last = None;
    for node in peers.connected() {
        match peers.request(node, class::RAFT_JOIN, request.clone(), ANSWER).await {
            Ok(_) => return Some(Ok(())),
            Err(failure) => last = Some(Err(failure)),
        }
    }
    last
}

/// Keeps this node registered as it is.
pub(crate) async fn keep_registered(group: Group, me: Join) {
    tokio::select! {
        () = correct_record(&group, &me) => (),
        () = return_when_removed(&group, &me) => (),
    }
}

/// Registers this node again whenever its record differs.
async fn correct_record(group: &Group, me: &Join) {
    let mut changed = group.changed();
    loop {
        changed.borrow_and_update();
        if !is_member(group, me) || is_up_to_date(&group.state(), me) {
            // The hold on the feature level is a key, and keys do not signal a change.
            if let Ok(Err(_)) = timeout(ROUND, changed.changed()).await {
                return;
            }
            continue;
        }
        if !group.engine().peers.is_leaving(me.node)
            && let Err(failure) = propose_record(group, me.clone()).await
        {
            tracing::info!(%failure, "this node's record is not up to date yet");
        }
        // After a success the applied state may lag behind.
        sleep(CORRECT_AGAIN).await;
    }
}

/// Asks the other control nodes to register this one whenever it belongs to their cluster and knows no leader. That changes
/// nothing for a node that is still registered.
async fn return_when_removed(group: &Group, me: &Join) {
    let mut leadership = group.leadership();
    while leadership.wait_for(|now| now.leader.is_none()).await.is_ok() {
        let has_leader = timeout(NO_LEADER, leadership.wait_for(|now| now.leader.is_some())).await.is_ok();
        if has_leader || group.engine().peers.is_leaving(me.node) || group.state().cluster().is_none() {
            continue;
        }
        match ask_connected(group, me).await {
            Some(Ok(())) => tracing::info!("this node knows no leader; another control node has registered it again"),
            Some(Err(failure)) => tracing::debug!(%failure, "this node knows no leader, and could not register again"),
            None => (),
        }
    }
}

fn is_member(group: &Group, me: &Join) -> bool {
    let status = group.status();
    status.voters.contains(&me.node) || status.learners.contains(&me.node)
}

fn is_up_to_date(state: &State, me: &Join) -> bool {
    state.node(me.node).is_some_and(|node| {
        node.boot(Role::Control) == Some(me.boot)
            && node.name == me.name
            && *node.addresses == *me.addresses
            && node.release == me.release
            && node.level == state.level_to_register(me.level)
    })
}
