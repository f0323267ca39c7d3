//! Prevents a node with a nearly full disk from leading, and rejects writes when too many disks are full.
//!
//! ```text
//! every 0.5 s, on every node: local disk nearly full, and another voter has space ─▶ do not stand for election
//!              on the leader: a majority has space ─┬─ including the leader ─▶ accept writes
//!                                                   └─ but not the leader ───▶ transfer leadership
//!                             too few have space ─▶ reject writes as `no_space`, and name the nodes
//! ```
//!
//! Records are rejected earlier, so that they leave room for all other writes.
//!
//! If all disks are full, the leader stays in place so that linearizable reads keep working. It also commits the
//! commands that free space.

use super::engine::Engine;
use super::group::Group;
use bytes::Bytes;
use longshore_spawn::JoinSet;
use longshore_state::{SpacePriority, decode_proposals};
use longshore_storage::SpaceLevel;
use longshore_wire::peer::NodeHealth;
use longshore_wire::{Code, Failure, NodeId, class, decode};
use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::time::sleep;

const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const HEALTH_REQUEST_TIMEOUT: Duration = Duration::from_millis(700);

/// The lowest priority among the proposals of a log entry.
pub(super) fn space_priority(entry: &[u8]) -> SpacePriority {
    let proposals = decode_proposals(entry).unwrap_or_default();
    proposals.iter().map(|proposal| proposal.command.space_priority()).min().unwrap_or(SpacePriority::None)
}

/// Checks that the leader may append this entry.
///
/// # Errors
/// The failure that blocks writes, unless that is a lack of space and the entry only frees space.
pub(super) fn admit_as_leader(engine: &Engine, entry: &[u8]) -> Result<(), Failure> {
    let Err(failure) = engine.write_block.check() else {
        let failure = engine.record_block.lock().unwrap_or_else(PoisonError::into_inner).clone();
        return failure.filter(|_| space_priority(entry) == SpacePriority::Records).map_or(Ok(()), Err);
    };
    // The log's last segment is left to votes and to the operator.
    let has_spare_segment = engine.log.space_error().borrow().is_none();
    let required = if has_spare_segment { SpacePriority::Automatic } else { SpacePriority::Operator };
    if failure.code == Code::NoSpace && space_priority(entry) >= required { Ok(()) } else { Err(failure) }
}

/// Checks the disks periodically, and whenever the local disk's level changes, until the group stops.
pub(super) async fn run(group: Group) {
    let mut disk = group.engine().disk.subscribe();
    let stop = group.engine().stop.clone();
    let check_loop = async {
        loop {
            check_disks(&group).await;
            tokio::select! {
                () = sleep(DISK_CHECK_INTERVAL) => (),
                changed = disk.changed() => if changed.is_err() { return },
            }
        }
    };
    tokio::select! {
        biased;
        () = stop.cancelled() => (),
        () = check_loop => (),
    }
}

/// Runs one round of disk checks: updates election eligibility, blocks or allows writes, and may transfer leadership.
async fn check_disks(group: &Group) {
    let engine = group.engine();
    let is_low = engine.disk.level() < SpaceLevel::Sufficient;
    let status = group.status();
    let has_room = engine.disk.has_room_for_records();
    let set_record_block = |failure| *engine.record_block.lock().unwrap_or_else(PoisonError::into_inner) = failure;
    if !is_low && !status.is_leader {
        set_record_block(None);
        engine.raft.runtime_config().elect(true);
        engine.write_block.set(None);
        return;
    }
    let others: BTreeSet<NodeId> = status.voters.iter().copied().filter(|node| *node != engine.node).collect();
    let reports = query_disks(group, &others).await;
    let those = |test: fn(&NodeHealth) -> bool| -> BTreeSet<NodeId> {
        reports.iter().filter(|(_, health)| test(health)).map(|(node, _)| *node).collect()
    };
    let (mut low_on_space, with_space) = (those(|health| health.disk_short), those(|health| !health.disk_short));
    engine.raft.runtime_config().elect(!is_low || with_space.is_empty());
    if is_low && status.voters.contains(&engine.node) {
        low_on_space.insert(engine.node);
    }
    let majority = status.voters.len() / 2 + 1;
    let mut without_room = those(|health| health.refuses_records);
    without_room.extend((!has_room && status.voters.contains(&engine.node)).then_some(engine.node));
    let lacks_room = !without_room.is_empty() && status.voters.len().saturating_sub(without_room.len()) < majority;
    set_record_block(lacks_room.then(|| no_room_failure(group, &without_room)));
    // Voters that do not respond count as having space, unless all that respond have none.
    let majority_lacks_space =
        status.voters.len().saturating_sub(low_on_space.len()) < majority || (is_low && with_space.is_empty());
    engine.write_block.set(if !status.is_leader {
        None
    } else if majority_lacks_space {
        Some(no_space_failure(group, &low_on_space))
    } else if is_low {
        let message = "the leader's disk is nearly full; transferring leadership to another node";
        Some(Failure::new(Code::Unavailable, message))
    } else {
        None
    });
    if is_low && status.is_leader && !majority_lacks_space {
        group.transfer_leadership_to(&with_space, HEALTH_REQUEST_TIMEOUT * 2).await;
    }
}

/// Returns the health of each node that responds.
async fn query_disks(group: &Group, nodes: &BTreeSet<NodeId>) -> Vec<(NodeId, NodeHealth)> {
    let mut requests = JoinSet::new();
    for node in nodes.iter().copied() {
        let peers = group.engine().peers.clone();
        requests.spawn(async move {
            let reply = peers.request(node, class::RAFT_HEALTH, Bytes::new(), HEALTH_REQUEST_TIMEOUT).await.ok()?;
            Some((node, decode::<NodeHealth>(&reply).ok()?))
        });
    }
    requests.join_all().await.into_iter().flatten().collect()
}

/// Builds the `NoSpace` error that names the control nodes whose disks are nearly full.
fn no_space_failure(group: &Group, low_on_space: &BTreeSet<NodeId>) -> Failure {
    let state = group.state();
    let name = |node: &NodeId| state.nodes().node_name(*node);
    let names: Vec<String> = low_on_space.iter().map(name).collect();
    let disk = &group.engine().disk;
    let message = format!(
        "the disks of too many control nodes are nearly full ({}); free some space there to resume writes{}",
        names.join(", "),
        if low_on_space.contains(&group.engine().node) { format!("; on the leader: {disk}") } else { String::new() },
    );
    Failure::new(Code::NoSpace, message)
}

fn no_room_failure(group: &Group, without_room: &BTreeSet<NodeId>) -> Failure {
    let state = group.state();
    let names = Vec::from_iter(without_room.iter().map(|node| state.nodes().node_name(*node))).join(", ");
    let message = format!(
        "the disks of too many control nodes are nearly full ({names}), so topics take no more records; reduce a topic's retention, delete one, or free some space there"
    );
    Failure::new(Code::NoSpace, message)
}
