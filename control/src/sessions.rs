//! Serves the session protocol: accepts connections, authenticates and limits them, and answers by the peer's role.
//!
//! ```text
//! listener ────▶ accept ─▶ handshake ─┬─ control node ─▶ `peers` start the session; `control` answers what concerns workers and
//! dial_worker ───────────▶ handshake ─┤                  archives
//!  (a worker that listens)            ├─ worker ───────▶ `worker`: attach, report, keys, tunnels
//!                                     ├─ client ───────▶ `client`: requests to workers, keys
//!                                     └─ joiner ───────▶ `joiner`: a credential for a new worker
//! ```
//!
//! `streams` serves callers of the API who have left HTTP, `live_sessions` closes sessions whose secret is not valid any more; `credentials` says which secrets are in use, and ends them.
//! This room decides nothing about workers and keys: it calls the rooms below.

mod accept;
mod admission;
mod client;
mod control;
mod credentials;
mod dial_worker;
mod joiner;
mod live_sessions;
mod metrics;
mod streams;
mod worker;

pub(crate) use accept::{Acceptor, listen};
pub(crate) use client::ClientService;
pub(crate) use control::ControlService;
pub(crate) use credentials::{CredentialUsage, StillUsed, UsageReport, find_credential};
pub(crate) use dial_worker::WorkerDialler;
pub(crate) use live_sessions::LiveSessions;
pub(crate) use streams::WorkerStreams;
pub(crate) use worker::WorkerContext;
