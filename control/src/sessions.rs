//! Serves the session protocol: accepts, authenticates and limits connections, and dispatches them by the peer's role.
//!
//! ```text
//! listener ────▶ accept ─▶ handshake ─┬─ control node ─▶ `peers` starts the session; `control` handles requests
//! dial_worker ───────────▶ handshake ─┤                  for workers and archives
//!  (a worker that listens)            ├─ worker ───────▶ `worker`: attach, reports, keys, tunnels
//!                                     ├─ client ───────▶ `client`: requests to workers, keys
//!                                     └─ joiner ───────▶ `joiner`: a credential for a new worker
//! ```
//!
//! `streams` serves API connections that were upgraded from HTTP. `live_sessions` closes sessions whose secret is no
//! longer valid. `credentials` reports which secrets are in use, and retires them.
//!
//! This module makes no decisions about workers or keys: it calls the modules below it.

mod accept;
mod admission;
mod backpressure;
mod client;
mod control;
mod credentials;
mod dial_worker;
mod joiner;
mod live_sessions;
mod metrics;
mod shell;
mod streams;
mod worker;

pub(crate) use accept::{Acceptor, listen};
pub(crate) use backpressure::apply_backpressure;
pub(crate) use client::ClientHandler;
pub(crate) use control::ControlHandler;
pub(crate) use credentials::{CredentialUsage, InUsePolicy, UsageReport, find_credential};
pub(crate) use dial_worker::WorkerDialer;
pub(crate) use live_sessions::LiveSessions;
pub(crate) use shell::ShellRelay;
pub(crate) use streams::WorkerStreams;
pub(crate) use worker::WorkerContext;
