//! Recognizes the control nodes that share this cluster's name, id or secret, but not its Raft group.
//!
//! | this node meets | it |
//! |---|---|
//! | a second process with a member's id | refuses the newcomer, which retires |
//! | a node from before its restore | refuses it |
//! | a later restore of its cluster | retires, if it has found that node at one of the cluster's addresses |
//! | another cluster, or its own clone, at one of the cluster's addresses | has no session with it |
//!
//! Each meeting becomes a problem in `status`. A restored node that merely dials this one may be a rehearsal, which must
//! not stop the cluster that it was copied from.

use super::{Peers, lock, serve};
use bytes::Bytes;
use longshore_transport::{AuthenticatedLink, HandshakeError, Peer};
use longshore_wire::diagnostics::{Conflict, ConflictKind};
use longshore_wire::handshake::RejectCode;
use longshore_wire::{Code, Endpoint, Failure, class};
use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a meeting is reported. A conflicting node that is still running is met again within that time.
const RETENTION: Duration = Duration::from_secs(5 * 60);
const MAX_CONFLICTS: usize = 16;
/// How long a member's previous process has to show that it is still running.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Nothing else closes a session between control nodes with this code.
const CLONE_CODE: Code = Code::Forbidden;

#[derive(Debug, Default)]
pub(super) struct Conflicts {
    /// When each was last met.
    met: Mutex<BTreeMap<Conflict, Instant>>,
    /// Why this node must stop, once it knows that.
    retirement: watch::Sender<Option<String>>,
}

impl Peers {
    /// The conflicting nodes that this node has met recently.
    pub(crate) fn conflicts(&self) -> Vec<Conflict> {
        let mut met = lock(&self.0.conflicts.met);
        met.retain(|_, time| time.elapsed() < RETENTION);
        met.keys().cloned().collect()
    }

    /// Resolves with the reason once this node knows that it must not serve any more.
    pub(crate) async fn retired(&self) -> String {
        let mut retirement = self.0.conflicts.retirement.subscribe();
        let reason = retirement.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        match reason {
            Some(reason) => reason,
            None => pending().await,
        }
    }

    /// Checks that both ends of a link stem from the same restore.
    pub(super) fn check_restore(&self, link: &AuthenticatedLink) -> Result<(), Failure> {
        let restores = self.me().restore.get().zip(link.peer.incarnation.and_then(|theirs| theirs.restore));
        let Some((&ours, theirs)) = restores.filter(|(ours, theirs)| *ours != theirs) else { return Ok(()) };
        let address = address_of(&link.peer);
        if ours > theirs {
            self.note(ConflictKind::Stale, address);
        } else if link.is_client {
            self.retire(format!(
                "this control node's data is from before the cluster was restored on the control node at {address}"
            ));
        } else {
            self.note(ConflictKind::Restored, address);
        }
        Err(Failure::new(
            Code::Unauthenticated,
            "the cluster was restored, and one of these two nodes has the old data",
        ))
    }

    /// Starts a session, unless another process with the same node id still responds. After a power cut, the session of
    /// a node's previous process stays open for a while.
    pub(super) fn start_unless_clone(&self, link: AuthenticatedLink) {
        let is_other =
            |peer: &Peer| peer.incarnation.zip(link.peer.incarnation).is_some_and(|(old, new)| old.boot != new.boot);
        let Some(previous) = self.session(link.peer.node).filter(|session| is_other(session.peer())) else {
            return serve::start(self, link);
        };
        let peers = self.clone();
        self.0.tracker.spawn(self.0.stop.clone().run_until_cancelled_owned(async move {
            if previous.request(class::RAFT_HEALTH, Bytes::new(), PROBE_TIMEOUT).await.is_err() {
                previous.close(Failure::new(Code::Conflict, "a newer process of the same control node has connected"));
                return serve::start(&peers, link);
            }
            peers.note(ConflictKind::Clone(link.peer.node), address_of(&link.peer));
            let original = address_of(previous.peer());
            let reason =
                format!("this data directory has a copy: the control node at {original} runs with the same node id");
            peers.reject(link, Failure::new(CLONE_CODE, reason));
        }));
    }

    /// Retires this node if another one has closed a session because this one is a clone.
    pub(super) fn heed_close(&self, reason: &Failure) {
        if reason.code == CLONE_CODE {
            self.retire(reason.message.clone());
        }
    }

    /// Notes a handshake that has failed because another cluster, or a copy of this node, responds at an address of the
    /// cluster. Neither can be told from the original, so both keep running.
    pub(super) fn note_rejection(&self, endpoint: &Endpoint, error: &HandshakeError) {
        let kind = match error.code() {
            Some(RejectCode::Cluster) if self.me().cluster_id.get().is_some() => ConflictKind::OtherCluster,
            Some(RejectCode::Cloned) => ConflictKind::Clone(self.me().node),
            _ => return,
        };
        self.note(kind, endpoint.address.to_string());
    }

    fn note(&self, kind: ConflictKind, address: String) {
        let is_full = self.conflicts().len() >= MAX_CONFLICTS;
        let conflict = Conflict { kind, address };
        let mut met = lock(&self.0.conflicts.met);
        if let Some(time) = met.get_mut(&conflict) {
            *time = Instant::now();
        } else if !is_full {
            tracing::warn!(
                ?kind,
                address = conflict.address,
                "met a control node that does not belong to this Raft group"
            );
            met.insert(conflict, Instant::now());
        }
    }

    /// Makes this node stop for good.
    pub(crate) fn retire(&self, reason: String) {
        self.0.conflicts.retirement.send_replace(Some(reason));
    }
}

/// Omits the port, which differs between the connections that a node dials.
fn address_of(peer: &Peer) -> String {
    peer.remote.map_or_else(|| peer.node.to_string(), |remote| remote.ip().to_string())
}
