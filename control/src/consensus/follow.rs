//! Loops that follow the group: its leader, its members, its end.

use super::Group;
use super::engine::Engine;
use super::status;
use longshore_wire::{ClusterUri, NodeId};
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Keeps the list of members in the data directory up to date. A failure is logged only: the list matters
/// after damage of the log.
pub(crate) async fn note_members(folder: PathBuf, group: Group) {
    let mut changed = group.changed();
    let mut noted = BTreeSet::new();
    loop {
        changed.borrow_and_update();
        let status = group.status();
        let members: BTreeSet<NodeId> = status.voters.union(&status.learners).copied().collect();
        if members != noted && !members.is_empty() {
            if let Err(error) = longshore_storage::write_members(&folder, &members) {
                tracing::warn!(%error, "the list of members cannot be stored; if the log gets damaged, this node cannot join anew by itself");
            }
            noted = members;
        }
        if changed.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps [`Leadership`](super::status::Leadership) up to date, and notices when the engine or the log has ended.
pub(super) async fn follow_leader(engine: Arc<Engine>, patience: Duration) {
    // The other metrics change with every entry.
    let mut server = engine.raft.server_metrics();
    let metrics = engine.raft.metrics();
    let failed = engine.log.failed();
    loop {
        let (acked, running) = {
            let metrics = metrics.borrow_watched();
            (metrics.last_quorum_acked.as_ref().map(|acked| acked.elapsed()), metrics.running_state.clone())
        };
        let now = status::leadership(&server.borrow_and_update(), acked, engine.leader_silence(), patience);
        if let Err(fatal) = running {
            engine.fail(engine.cause(fatal.to_string()));
        }
        engine.metrics.note_leader(now);
        let before = engine.leadership.send_replace(now);
        if before != now {
            let state = engine.view.state();
            let leader = now.leader.map_or_else(|| "none".to_owned(), |leader| state.node_name(leader));
            tracing::info!(leader, term = now.term, "the cluster's leader");
        }
        tokio::select! {
            biased;
            () = engine.stop.cancelled() => return,
            () = failed.cancelled() => {
                engine.fail(engine.log.fault().map_or_else(String::new, |fault| fault.to_string()));
                return;
            }
            changed = server.changed() => if changed.is_err() {
                let fatal = metrics.borrow_watched().running_state.as_ref().err().map(ToString::to_string);
                engine.fail(engine.cause(fatal.unwrap_or_else(|| "the Raft engine has ended".to_owned())));
                return;
            },
            () = engine.leader_is_back.notified() => (),
            // Nothing wakes this loop when a leader falls silent.
            () = sleep(patience / 8) => (),
        }
    }
}

/// Tells the peers which nodes belong to the group and where they are, and the handshake which cluster this is.
pub(super) async fn update_peers(engine: Arc<Engine>) {
    let mut changed = engine.view.changed();
    let mut server = engine.raft.server_metrics();
    loop {
        changed.borrow_and_update();
        let members = status::members(&server.borrow_and_update());
        let state = engine.view.state();
        let mut known: BTreeMap<NodeId, Vec<ClusterUri>> = members.into_iter().map(|node| (node, Vec::new())).collect();
        known.extend(state.controls().map(|node| (node.id, node.addresses.to_vec())));
        engine.peers.set_known(known);
        if let Some(cluster) = state.cluster() {
            let _ = engine.peers.me().cluster_id.set(cluster.id);
        }
        tokio::select! {
            biased;
            () = engine.stop.cancelled() => return,
            changed = changed.changed() => if changed.is_err() { return },
            changed = server.changed() => if changed.is_err() { return },
        }
    }
}
