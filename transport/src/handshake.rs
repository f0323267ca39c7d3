//! Mutual authentication of a link in four messages.
//!
//! The client is the side that has a secret: a worker, a user's client, or a control node that connects to another one.
//! The server is a control node and has only the secret's verifier. The client is usually the side that dialed,
//! but a worker is the client even when a control node dials it. Two workers of one site use the variant in `pair`.
//!
//! | attack | stopped by |
//! |---|---|
//! | replaying recorded messages | both proofs cover a fresh nonce from each side |
//! | reflecting a proof to its sender | the client and the server sign different labels |
//! | modifying a field in transit | both proofs cover the bytes of the first two messages |
//! | a TLS man in the middle | both proofs cover the TLS exporter of this connection |
//! | a worker's secret used by a control node | the credential's role, checked after the proof |
//! | guessing secrets | rejections are delayed, and limited per credential and address, also in tunnels |
//! | exhausting a listening worker's CPU | key derivation for inbound servers uses at most a tenth of a CPU |
//! | holding connections open | a timeout for each whole message, short messages, a per-address connection limit |
//! | bytes hidden after a message | a message must fill its declared length |
//!
//! A client without a secret can learn which credentials exist (their names are not secret). If it knows the cluster
//! name, it can also learn the server's node id and release, and whether the server belongs to a cluster.

mod client;
mod error;
mod exchange;
mod pair;
mod server;

pub use client::{client_handshake, query_membership};
pub use error::HandshakeError;
pub use pair::{pair_client_handshake, pair_server_handshake};
pub use server::server_handshake;

use crate::auth::SessionKey;
use crate::link::{Carrier, Io, Link, LinkInfo};
use longshore_wire::handshake::{Binding, Hello, Incarnation, Membership};
use longshore_wire::{ClusterId, NodeId, RequestId, Role};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

/// Text from a peer is truncated to this many characters before it is displayed or logged.
const MAX_PEER_TEXT_CHARS: usize = 300;

/// The identity that this node presents in a handshake.
#[derive(Debug, Clone)]
pub struct Identity {
    pub node: NodeId,
    /// A process that runs both roles has one identity for each.
    pub role: Role,
    /// The name of the node's cluster.
    pub cluster: String,
    /// The cluster id, once known. From then on, peers with a different id are rejected. Clones share the cell. The
    /// handshake never sets it, and returns the id that the peer sent in [`Peer::cluster_id`].
    pub cluster_id: Arc<OnceLock<ClusterId>>,
    /// On a control node, [`Incarnation::boot`].
    pub boot: Option<RequestId>,
    /// [`Incarnation::restore`], which a control node sets before its cluster id. Clones share the cell.
    pub restore: Arc<OnceLock<u64>>,
    /// The membership that a control node reports until it knows its cluster id. Clones share it.
    membership: Arc<Mutex<Membership>>,
    /// The release version of this binary. Informational only.
    pub release: String,
    /// For workers, the admission ticket of the secret used in the handshake. It lets a control node that does not know
    /// the secret put the worker on the waiting list for `node admit`.
    pub ticket: Option<Vec<u8>>,
}

impl Identity {
    /// Creates an identity whose cluster id is not known yet.
    pub fn new(node: NodeId, role: Role, cluster: impl Into<String>, release: impl Into<String>) -> Self {
        Self {
            node,
            role,
            cluster: cluster.into(),
            cluster_id: Arc::default(),
            boot: None,
            restore: Arc::default(),
            membership: Arc::default(),
            release: release.into(),
            ticket: None,
        }
    }

    /// Returns whether this control node belongs to a cluster: `Member` once its cluster id is known, and until then
    /// the value given to `set_membership`.
    pub fn membership(&self) -> Membership {
        match self.cluster_id.get() {
            Some(_) => Membership::Member,
            None => *self.membership.lock().unwrap_or_else(PoisonError::into_inner),
        }
    }

    /// Sets the membership that this control node reports until it knows its cluster id.
    pub fn set_membership(&self, membership: Membership) {
        *self.membership.lock().unwrap_or_else(PoisonError::into_inner) = membership;
    }

    fn incarnation(&self) -> Option<Incarnation> {
        self.boot.map(|boot| Incarnation { boot, restore: self.restore.get().copied() })
    }

    /// Whether both cluster ids are known and differ.
    fn is_other_cluster(&self, theirs: Option<ClusterId>) -> bool {
        matches!((self.cluster_id.get(), theirs), (Some(ours), Some(theirs)) if *ours != theirs)
    }
}

/// The authenticated peer.
#[derive(Debug, Clone)]
pub struct Peer {
    pub node: NodeId,
    pub role: Role,
    /// The name of the credential that the client authenticated with.
    pub credential: String,
    /// The sequence number of the secret that the client used. Always 0 on the client, which does not learn it.
    pub secret_number: u32,
    /// The session key, known only to the two sides.
    pub key: SessionKey,
    /// The peer's cluster id, if the peer knows it.
    pub cluster_id: Option<ClusterId>,
    /// Set between two control nodes.
    pub incarnation: Option<Incarnation>,
    /// The release version of the peer's binary. Informational only.
    pub release: String,
    /// The transport that the link uses. On the server, it is an encrypted one only if both ends encrypt.
    pub carrier: Carrier,
    /// The remote address of the link, if it has a socket.
    pub remote: Option<SocketAddr>,
}

/// A link on which both ends have authenticated.
#[derive(Debug)]
pub struct AuthenticatedLink {
    /// The link, positioned at the first byte of the session.
    pub link: Link,
    pub peer: Peer,
    /// Whether this end was the client in the handshake.
    pub is_client: bool,
}

impl AuthenticatedLink {
    /// Wraps an upgraded HTTP connection without a handshake. The client was authenticated by the token of its HTTP
    /// request, and the control node by the address that the client was configured with.
    pub fn over_http(io: impl Io, peer: NodeId, role: Role) -> Self {
        let link = Link::tunnel(io);
        let peer = Peer {
            node: peer,
            role,
            credential: String::new(),
            secret_number: 0,
            // There is no shared key. With a random one, nothing can be sealed for the peer.
            key: SessionKey::new(rand::random()),
            cluster_id: None,
            incarnation: None,
            release: String::new(),
            carrier: link.info.carrier,
            remote: None,
        };
        Self { link, peer, is_client: role == Role::Control }
    }
}

/// Returns the TLS exporter that the proofs cover, if the client requested channel binding.
fn bound_exporter(hello: &Hello, info: &LinkInfo) -> Option<[u8; 32]> {
    if hello.binding == Binding::TlsExporter { info.exporter } else { None }
}

/// Makes text from a peer safe for a terminal or log line: removes control characters and truncates it.
fn sanitize(text: &str) -> String {
    text.chars().filter(|character| !character.is_control()).take(MAX_PEER_TEXT_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_text_is_stripped_of_control_characters_and_truncated() {
        assert_eq!(sanitize("a\x1b[2Jb\nc"), "a[2Jbc");
        assert_eq!(sanitize(&"x".repeat(5000)).len(), MAX_PEER_TEXT_CHARS);
    }
}
