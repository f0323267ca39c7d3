//! Authenticates both ends of a link with four messages.
//!
//! The client has a secret: a worker, a user's client, or a control node that connects to another one. The server is always a
//! control node and only has the secret's verifier. Usually the client has dialled. When a control node dials a worker, the
//! worker still is the client.
//!
//! | attack | stopped by |
//! |---|---|
//! | sending recorded messages again | both proofs cover a new nonce of each side |
//! | sending a proof back to its maker | the client and the server sign different labels |
//! | changing a field on the way | both proofs cover the bytes of the first two messages |
//! | a man in the middle of TLS | both proofs cover the TLS exporter of this connection |
//! | a worker's secret used by a control node | the credential's role, checked after the proof |
//! | guessing secrets | wrong proofs are answered late, a few at a time per credential and address, in tunnels too |
//! | keeping a worker that listens busy | keys for servers that have dialled it get a tenth of a core |
//! | holding connections open | a deadline for the whole, short messages, few places for one address |
//! | bytes hidden after a message | a message must fill its length |
//!
//! A client without a secret can learn which credentials exist (their names are not secret), and with the cluster's name also
//! the server's node id and release, and whether it belongs to a cluster.

mod client;
mod error;
mod exchange;
mod server;

pub use client::{ask_membership, client_handshake};
pub use error::HandshakeError;
pub use server::server_handshake;

use crate::auth::SessionKey;
use crate::link::{Carrier, Io, Link, LinkInfo};
use longshore_wire::handshake::{Binding, Hello, Membership};
use longshore_wire::{ClusterId, NodeId, Role};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

/// Time for the whole handshake, on either side. A client that has dialled does not count its own key derivation.
const DEADLINE: Duration = Duration::from_secs(5);
/// A peer's text is cut after this many characters before it is shown.
const MAX_SHOWN: usize = 300;

/// What this node says about itself.
#[derive(Debug, Clone)]
pub struct Identity {
    /// Its node id.
    pub node: NodeId,
    /// Its role. A process with two roles has two identities.
    pub role: Role,
    /// Name of its cluster.
    pub cluster: String,
    /// Id of its cluster, once known. From then on peers with another id are refused. Clones share it. The handshake never sets
    /// it: the id that the peer has sent is in [`Peer::cluster_id`].
    pub cluster_id: Arc<OnceLock<ClusterId>>,
    /// What a control node without a cluster's id says of itself. Clones share it.
    membership: Arc<Mutex<Membership>>,
    /// Release of its program, for people.
    pub release: String,
    /// The ticket for the secret that it is about to prove (workers).
    pub ticket: Option<Vec<u8>>,
}

impl Identity {
    /// An identity that does not know its cluster's id yet.
    pub fn new(node: NodeId, role: Role, cluster: impl Into<String>, release: impl Into<String>) -> Self {
        let (cluster_id, membership) = (Arc::default(), Arc::default());
        Self { node, role, cluster: cluster.into(), cluster_id, membership, release: release.into(), ticket: None }
    }

    /// Whether this control node belongs to a cluster.
    pub fn membership(&self) -> Membership {
        match self.cluster_id.get() {
            Some(_) => Membership::Member,
            None => *self.membership.lock().unwrap_or_else(PoisonError::into_inner),
        }
    }

    /// Changes what this control node says until it knows its cluster's id.
    pub fn set_membership(&self, membership: Membership) {
        *self.membership.lock().unwrap_or_else(PoisonError::into_inner) = membership;
    }

    /// Whether both cluster ids are known, and differ.
    fn is_other_cluster(&self, theirs: Option<ClusterId>) -> bool {
        matches!((self.cluster_id.get(), theirs), (Some(ours), Some(theirs)) if *ours != theirs)
    }
}

/// The authenticated peer.
#[derive(Debug, Clone)]
pub struct Peer {
    /// Its node id.
    pub node: NodeId,
    /// Its role.
    pub role: Role,
    /// The credential that was used.
    pub credential: String,
    /// Number of the secret that was used. The client does not learn it and has 0 here.
    pub secret: u32,
    /// The key that only the two sides know.
    pub key: SessionKey,
    /// Id of its cluster, once it knows it.
    pub cluster_id: Option<ClusterId>,
    /// Release of its program, for people.
    pub release: String,
    /// What carries the connection.
    pub carrier: Carrier,
    /// Address at the other end of the link.
    pub remote: Option<SocketAddr>,
}

/// A link whose both ends are authenticated.
#[derive(Debug)]
pub struct AuthenticatedLink {
    /// The link. The next byte is the session's first.
    pub link: Link,
    /// Who is at the other end.
    pub peer: Peer,
    /// Whether this end was the client of the handshake.
    pub client: bool,
}

impl AuthenticatedLink {
    /// A link whose ends have proven themselves in another way: the client with the token of an HTTP request, the control node by
    /// the address that the client was given.
    pub fn over_http(io: impl Io, peer: NodeId, role: Role) -> Self {
        let link = Link::tunnel(io);
        let peer = Peer {
            node: peer,
            role,
            credential: String::new(),
            secret: 0,
            // The two sides share none, so nothing can be sealed for the other one.
            key: SessionKey::new(rand::random()),
            cluster_id: None,
            release: String::new(),
            carrier: link.info.carrier,
            remote: None,
        };
        Self { link, peer, client: role == Role::Control }
    }
}

/// The TLS exporter that the proofs cover, if the client has asked for it.
fn exporter(hello: &Hello, info: &LinkInfo) -> Option<[u8; 32]> {
    info.exporter.filter(|_| hello.binding == Binding::TlsExporter)
}

/// A peer's text, safe for a terminal and a log line.
fn shown(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_control()).take(MAX_SHOWN).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_of_a_peer_are_not_shown() {
        assert_eq!(shown("a\x1b[2Jb\nc"), "a[2Jbc");
        assert_eq!(shown(&"x".repeat(5000)).len(), MAX_SHOWN);
    }
}
