//! The four messages that mutually authenticate a connection before its session starts.
//!
//! ```text
//! client (worker, client, control node)     server (control node)
//!    │ ── Hello ─────────────────────────────▶ │   client identity, credential name, nonce
//!    │ ◀───────────────────────── Challenge ── │   server identity, nonce, the credential's salt and rounds
//!    │ ── Proof ─────────────────────────────▶ │   the client proves that it has the secret
//!    │ ◀─────────────── Welcome or Reject ──── │   the server proves that it has the verifier, or rejects the client
//! ```
//!
//! Each is sent as a 4-byte big-endian length and a MessagePack body of at most [`MAX_MESSAGE_BYTES`] bytes. Both
//! proofs cover the bytes of the first two messages, so those cannot be modified in transit.

use crate::{ClusterId, NodeId, RequestId, Role};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The protocol version. Both sides must use the same one.
pub const VERSION: u16 = 1;
/// Maximum size of a handshake message's body. It bounds the memory that an unauthenticated peer can consume.
pub const MAX_MESSAGE_BYTES: usize = 4096;
/// Maximum size of the admission ticket in a `Hello`.
pub const MAX_TICKET_BYTES: usize = 2048;
/// The size of the random nonce that each side sends in the handshake.
pub const NONCE_BYTES: usize = 32;

/// A handshake message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// First, from the client.
    Hello(Hello),
    /// Second, from the server.
    Challenge(Challenge),
    /// Third, from the client: the client proof of RFC 5802.
    Proof(Proof),
    /// Fourth, from the server: the server signature of RFC 5802.
    Welcome(Proof),
    /// From the server, instead of [`Message::Challenge`] or [`Message::Welcome`]: the client is rejected.
    Reject(Reject),
}

/// The client's identity and nonce.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The client's [`VERSION`].
    pub version: u16,
    /// The client's node id.
    pub node: NodeId,
    /// The role that the client claims.
    pub role: Role,
    /// Name of the client's cluster.
    pub cluster: String,
    /// Id of the client's cluster, once the client knows it.
    pub cluster_id: Option<ClusterId>,
    /// Name of the credential that the client authenticates with.
    pub credential: String,
    /// The channel binding that the client's proof uses.
    pub binding: Binding,
    /// Random bytes, new in each handshake.
    #[serde(with = "serde_bytes")]
    pub nonce: [u8; NONCE_BYTES],
    /// The client's release, for display only.
    pub release: String,
    /// The [admission ticket](crate::class::TICKET), with which a restored cluster recognizes the client's secret.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_bytes")]
    pub ticket: Option<Vec<u8>>,
    /// Whether the client's end of the connection is unencrypted. Clients before 0.9.0 do not say.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_plaintext: bool,
    /// Sent by a control node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<Incarnation>,
}

/// Tells apart control nodes that have the same ids, because their data was copied or restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incarnation {
    /// The random id of the node's process.
    pub boot: RequestId,
    /// The revision with which the node's Raft group began after a restore, or else 0. A later restore has a higher one.
    /// `None` while the node has no data.
    pub restore: Option<u64>,
}

/// The channel binding: the data that the proofs cover in addition to the messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Binding {
    /// No binding: there is no TLS, or the client has verified the server's certificate.
    None,
    /// The TLS exporter of this connection (RFC 9266, `EXPORTER-Channel-Binding`, 32 bytes).
    TlsExporter,
}

/// The server's identity and nonce, and the parameters for the client's key derivation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    /// The server's node id.
    pub node: NodeId,
    /// Name of the server's cluster.
    pub cluster: String,
    /// Id of the server's cluster, once the server knows it.
    pub cluster_id: Option<ClusterId>,
    /// Random bytes, new in each handshake.
    #[serde(with = "serde_bytes")]
    pub nonce: [u8; NONCE_BYTES],
    /// Salt of the credential.
    #[serde(with = "serde_bytes")]
    pub salt: Vec<u8>,
    /// PBKDF2 rounds of the credential.
    pub iterations: u32,
    /// The server's release, for display only.
    pub release: String,
    /// Whether the server belongs to a cluster.
    #[serde(default, skip_serializing_if = "Membership::is_member")]
    pub membership: Membership,
    /// Sent to a client that has sent its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<Incarnation>,
}

/// Whether a control node belongs to a cluster. A node queries all others before it bootstraps a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Membership {
    /// The node has cluster data.
    #[default]
    Member,
    /// The node has no data, and is waiting to join a cluster.
    Empty,
    /// The node has no data, and is about to bootstrap a cluster.
    #[serde(rename = "founder")]
    Bootstrapping,
}

impl Membership {
    fn is_member(&self) -> bool {
        *self == Self::Member
    }
}

/// A proof over the [`Hello`] and [`Challenge`] messages.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    /// An HMAC-SHA-256. The client's is XORed with its client key.
    #[serde(with = "serde_bytes")]
    pub proof: [u8; 32],
}

impl fmt::Debug for Proof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Proof(..)")
    }
}

/// The server's rejection of a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reject {
    pub code: RejectCode,
    /// A message for the operator. It never contains a secret.
    pub message: String,
    /// The client should not connect again before this many milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
}

/// The reason for a [`Reject`]. Numbers are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "u16", from = "u16")]
pub enum RejectCode {
    /// 1: the client uses a different protocol version.
    Version,
    /// 2: the client belongs to another cluster.
    Cluster,
    /// 3: there is no such credential, or the proof is wrong.
    Credential,
    /// 4: the credential is for another role or another node.
    Role,
    /// 5: a message is malformed or out of order.
    Protocol,
    /// 6: the client has the server's own node id.
    SelfDialed,
    /// 7: too many handshakes are in progress.
    Busy,
    /// 8: the proof is bound to TLS, but this connection has no TLS.
    Binding,
    /// 9: the credential was revoked. Only sent after a correct proof.
    Revoked,
    /// 10: the worker is waiting for admission by an admin. Only sent after a correct proof.
    NotAdmitted,
    /// 11: the client is another process with the server's node id.
    Cloned,
    /// A code that this release does not know.
    Other(u16),
}

impl From<RejectCode> for u16 {
    fn from(code: RejectCode) -> Self {
        match code {
            RejectCode::Version => 1,
            RejectCode::Cluster => 2,
            RejectCode::Credential => 3,
            RejectCode::Role => 4,
            RejectCode::Protocol => 5,
            RejectCode::SelfDialed => 6,
            RejectCode::Busy => 7,
            RejectCode::Binding => 8,
            RejectCode::Revoked => 9,
            RejectCode::NotAdmitted => 10,
            RejectCode::Cloned => 11,
            RejectCode::Other(number) => number,
        }
    }
}

impl From<u16> for RejectCode {
    fn from(number: u16) -> Self {
        match number {
            1 => Self::Version,
            2 => Self::Cluster,
            3 => Self::Credential,
            4 => Self::Role,
            5 => Self::Protocol,
            6 => Self::SelfDialed,
            7 => Self::Busy,
            8 => Self::Binding,
            9 => Self::Revoked,
            10 => Self::NotAdmitted,
            11 => Self::Cloned,
            other => Self::Other(other),
        }
    }
}
