//! Background loops that track the group's leader and members, and detect fatal errors.

use super::Group;
use super::adapter::convert;
use super::adapter::types::StoredMembership;
use super::engine::Engine;
use super::status;
use longshore_wire::{ClusterUri, NodeId};
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Keeps the member list in the data directory up to date. A write failure is only logged, because the list is needed
/// only to recover from a corrupt log.
pub(crate) async fn persist_members(dir: PathBuf, group: Group) {
    let mut changed = group.changed();
    let mut persisted = BTreeSet::new();
    loop {
        changed.borrow_and_update();
        let status = group.status();
        let members: BTreeSet<NodeId> = status.voters.union(&status.learners).copied().collect();
        if members != persisted && !members.is_empty() {
            if let Err(error) = longshore_storage::write_members(&dir, &members) {
                tracing::warn!(%error, "failed to store the member list; if the log becomes corrupt, this node cannot rejoin automatically");
            }
            persisted = members;
        }
        if changed.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps [`Leadership`](super::status::Leadership) and `members` up to date, and detects when the engine or the log has
/// failed.
///
/// On a follower, openraft's metrics change with every append. Only this loop watches them, and it passes on only
/// changes, so that a write wakes no further task.
pub(super) async fn track_group(
    engine: Arc<Engine>,
    members: watch::Sender<Arc<StoredMembership>>,
    leader_timeout: Duration,
) {
    let mut server = engine.raft.server_metrics();
    let metrics = engine.raft.metrics();
    let failed = engine.log.failure_token();
    loop {
        let (acked, running) = {
            let metrics = metrics.borrow_watched();
            (metrics.last_quorum_acked.as_ref().map(|acked| acked.elapsed()), metrics.running_state.clone())
        };
        let silence = engine.time_since_leader_contact();
        let current = status::leadership(&server.borrow_and_update(), acked, silence, leader_timeout);
        if let Err(fatal) = running {
            engine.fail(engine.root_cause(fatal.to_string()));
        }
        send_if_changed(&members, Arc::clone(&server.borrow_watched().membership_config));
        if send_if_changed(&engine.leadership, current) {
            engine.metrics.record_leader(current);
            let state = engine.view.state();
            let leader = current.leader.map_or_else(|| "none".to_owned(), |leader| state.nodes().node_name(leader));
            tracing::info!(leader, term = current.term, "leadership changed");
        }
        tokio::select! {
            biased;
            () = engine.stop.cancelled() => return,
            () = failed.cancelled() => {
                engine.fail(engine.log.fatal_error().map_or_else(String::new, |error| error.to_string()));
                return;
            }
            changed = server.changed() => if changed.is_err() {
                let fatal = metrics.borrow_watched().running_state.as_ref().err().map(ToString::to_string);
                engine.fail(engine.root_cause(fatal.unwrap_or_else(|| "the Raft engine has stopped".to_owned())));
                return;
            },
            () = engine.leader_contact_restored.notified() => (),
            // Nothing else wakes this loop when the leader or its majority stops responding.
            () = sleep(leader_timeout.saturating_sub(silence).max(leader_timeout / 8)) => (),
        }
    }
}

/// Stores `value`, but wakes the receivers only if it is new. Returns whether it is.
fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) -> bool {
    sender.send_if_modified(|current| std::mem::replace(current, value) != *current)
}

/// Passes the group's members and their addresses to the peer sessions, and the cluster id to the handshake identity.
pub(super) async fn update_peers(engine: Arc<Engine>, mut membership: watch::Receiver<Arc<StoredMembership>>) {
    let mut changed = engine.view.changed();
    loop {
        changed.borrow_and_update();
        let members = convert::to_stored_members(membership.borrow_and_update().membership()).nodes;
        let state = engine.view.state();
        let mut known: BTreeMap<NodeId, Vec<ClusterUri>> = members.into_iter().map(|node| (node, Vec::new())).collect();
        known.extend(state.nodes().controls().map(|node| (node.id, node.addresses.to_vec())));
        if let Some(cluster) = state.cluster() {
            let _ = engine.peers.me().restore.set(state.nodes().restore_revision());
            let _ = engine.peers.me().cluster_id.set(cluster.id);
        }
        engine.peers.set_known(known);
        tokio::select! {
            biased;
            () = engine.stop.cancelled() => return,
            changed = changed.changed() => if changed.is_err() { return },
            changed = membership.changed() => if changed.is_err() { return },
        }
    }
}
