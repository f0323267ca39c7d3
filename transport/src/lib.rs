//! Connects nodes: dials or listens, authenticates both ends, and multiplexes.
//!
//! ```text
//! race ─▶ dial ──┐                       ┌─ client_handshake ─┐
//!                ├─▶ Link (byte stream) ─┤                    ├─▶ AuthenticatedLink ─▶ Session
//! listen ────────┘                       └─ server_handshake ─┘
//! ```
//!
//! | rooms | what they do |
//! |---|---|
//! | `session` | requests, notices and streams over one link |
//! | `handshake`, `auth` | the messages that authenticate both ends; the secrets and proofs in them |
//! | `race`, `dial`, `listen` | make links: to the first of several endpoints that answers, to one endpoint, from clients |
//! | `quic`, `ws`, `proxy`, `tls`, `tcp` | the layers of a link |
//! | `admission` | limits the connections that are not authenticated |
//! | `budget`, `descriptors`, `log_limit` | limit the bytes, open files and log lines that others can cause |
//!
//! It resolves no names but a proxy's, does not decide what an authenticated peer may do, and never logs a secret.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod admission;
pub mod auth;
pub mod backoff;
mod budget;
mod descriptors;
mod dial;
mod files;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod handshake;
mod link;
mod listen;
mod log_limit;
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
    Guesses, Keyring, KnownCredential, KnownSecret, Secret, SecretError, SessionKey, Verifiers, make_verifier,
    verifier_with,
};
pub use backoff::Backoff;
pub use budget::{Account, Budget};
pub use descriptors::for_api as descriptors_for_api;
pub use dial::{DialError, DialOptions, dial, dial_traced};
pub use files::Reload;
pub use handshake::{
    AuthenticatedLink, HandshakeError, Identity, Peer, ask_membership, client_handshake, server_handshake,
};
pub use link::{Carrier, Io, Link, LinkInfo};
pub use listen::{ListenError, ListenOptions, Listener, Pending, UpgradeError};
pub use log_limit::LogLimit;
pub use memory::memory_pair;
pub use proxy::{Proxy, ProxyError};
pub use race::{Dialled, Race};
pub use session::{
    Ending, Head, RefuseAll, Request, Service, Session, SessionOptions, Stream, Traffic, failure_of, join, splice,
};
pub use tcp::set_options as set_tcp_options;
pub use tls::{ClientTls, ClientTlsOptions, ServerTls, TlsError};
pub use trace::Stage;
