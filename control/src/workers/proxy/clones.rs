//! The clone alarm: two processes with one node id, as when a data directory was copied.
//!
//! The owner of a worker sees both. The process that is connected stays, if it answers; the other one is asked to wait, and the
//! alarm stands until it has not come back for a while. A worker that was restarted is no clone: its older session has ended, or
//! does not answer. It cannot be known which of the two is the original.

use super::Proxies;
use super::connection::Attached;
use longshore_state::CloneAlarm;
use longshore_transport::{Head, Peer};
use longshore_wire::worker::AttachReply;
use longshore_wire::{Code, Failure, RequestId, class};
use std::time::Duration;

/// Time for the connected process to answer.
const PROBE: Duration = Duration::from_secs(2);
/// A clone is asked to come back after this many milliseconds.
const RETRY_MS: u64 = 10_000;
/// The alarm ends when no clone has come for this long: more than a clone's pause with all its jitter.
pub(super) const ALARM_ENDS_AFTER: Duration = Duration::from_secs(30);

impl Proxies {
    /// The answer to a worker whose node id another live process has; `None` when it may attach.
    pub(crate) async fn refuse_clone(&self, peer: &Peer, boot: RequestId) -> Option<AttachReply> {
        let connection = self.read().get(&peer.node).cloned()?;
        let Attached { boot: connected_boot, session, .. } =
            connection.attached().filter(|attached| attached.boot != boot)?;
        let probe = Head { worker: Some(peer.node), ..class::ECHO.into() };
        // A refusal is an answer, too.
        if let Err(Failure { code: Code::Timeout | Code::Unavailable, .. }) = session.request(probe, "", PROBE).await {
            tracing::info!(worker = %peer.node, "the worker has come back; its older session does not answer and is cut");
            session.abort();
            return None;
        }
        let (connected, clone) = (place(session.peer()), place(peer));
        let alarm = CloneAlarm { boot, remote: Some(clone.clone()) };
        if connection.raise_alarm(alarm) {
            tracing::warn!(
                worker = %peer.node, %connected_boot, connected_address = connected, clone_boot = %boot, clone_address = clone,
                "clone alarm: two live processes have this worker's node id; the connected one stays, the other one waits. Stop one of them, and give a copy its own empty node.data_dir"
            );
        }
        let reason = format!(
            "clone: another live process at {connected} has this node id {}; if this one's data directory was copied, empty its node.data_dir, so that it becomes a node of its own",
            peer.node
        );
        Some(AttachReply::Wait { retry_after_ms: RETRY_MS, reason })
    }
}

/// Where a peer comes from, for people.
fn place(peer: &Peer) -> String {
    peer.remote.map_or_else(|| format!("the other end of a {}", peer.carrier), |remote| remote.to_string())
}
