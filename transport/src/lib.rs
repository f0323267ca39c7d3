//! The transport layer: dials and accepts connections, authenticates both ends, and multiplexes sessions over them.
//!
//! ```text
//! race ─▶ dial ──┐                       ┌─ client_handshake ─┐
//!                ├─▶ Link (byte stream) ─┤                    ├─▶ AuthenticatedLink ─▶ Session
//! listen ────────┘                       └─ server_handshake ─┘
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `session` | multiplexes requests, notifications and streams over one link |
//! | `map_frames` | carries the jobs of a map, on a stream or an upgraded connection |
//! | `handshake`, `auth` | the mutual authentication protocol; secrets and proofs |
//! | `race`, `dial`, `listen` | create links: to the fastest of several endpoints, to one endpoint, from clients |
//! | `quic`, `ws`, `proxy`, `tls`, `tcp` | the layers of a link |
//! | `admission` | limits unauthenticated connections |
//! | `budget`, `descriptors`, `log_limit` | limit the memory, file descriptors and log lines that peers can consume |
//!
//! This crate resolves no host names except a proxy's, does not authorize requests, and never logs a secret.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod admission;
pub mod auth;
pub mod backoff;
mod budget;
mod descriptors;
mod dial;
mod files;
pub mod fuzzing;
mod handshake;
mod link;
mod listen;
mod log_limit;
pub mod map_frames;
mod memory;
mod proxy;
mod quic;
mod race;
mod session;
mod tcp;
mod tls;
mod trace;
mod ws;

pub use admission::{Admission, AdmissionLimits};
pub use auth::{
    ClusterKey, Keyring, KnownCredential, KnownSecret, ProofThrottle, Secret, SecretError, SessionKey, Verifiers,
    make_verifier, make_verifier_with_salt,
};
pub use backoff::Backoff;
pub use budget::{Account, Budget};
pub use descriptors::for_api as descriptors_for_api;
pub use dial::{DialError, DialOptions, dial, dial_traced};
pub use files::Reload;
pub use handshake::{
    AuthenticatedLink, HandshakeError, Identity, Peer, client_handshake, pair_client_handshake, pair_server_handshake,
    query_membership, server_handshake,
};
pub use link::{Carrier, Io, Link, LinkInfo};
pub use listen::{ListenError, ListenOptions, Listener, PendingConnection, UpgradeError};
pub use log_limit::LogLimit;
pub use memory::memory_pair;
pub use proxy::{Proxy, ProxyError};
pub use race::{DialAttempt, DialRace};
pub use session::{
    CloseInfo, Head, MessageReader, MessageWriter, PROBE_INTERVAL, ProbedTcp, RejectAll, Request, Session,
    SessionHandler, SessionOptions, Stream, StreamBudget, Traffic, delay_local_error, splice, splice_connection,
    splice_local, stream_failure,
};
pub use tcp::set_options as set_tcp_options;
pub use tls::{CertificateAuthority, ClientTls, ClientTlsOptions, PemIdentity, ServerTls, TlsError};
pub use trace::Stage;
