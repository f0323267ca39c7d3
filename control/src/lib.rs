//! The control node: a member of the Raft group, and the owner of a share of the workers.
//!
//! ```text
//!               node          starts and stops the modules below, in order
//!                 │
//! HTTP ───────▶ api ──────┐
//! listeners ──▶ sessions ─┴─▶ workers    one proxy for each worker that this node owns
//!                             services   relays connections to the providers of services
//!                             resources  keys, archives, saved snapshots
//!               leader ──┐       │
//!                        └─▶ consensus   the Raft group and its replicated state ─▶ disk
//!                                │
//!                              peers     one session with each other control node
//! ```
//!
//! A module imports only the modules below it. The node acts only on what the replicated state specifies, and does not
//! know how a worker runs its tasks.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod api;
mod clock;
mod collector;
mod consensus;
mod diagnostics;
mod leader;
mod lifecycle;
mod login;
mod metrics;
mod node;
mod options;
mod peers;
mod problems;
mod queue;
mod rejections;
mod resources;
mod secret_keys;
mod services;
mod sessions;
mod timekeeper;
mod webhooks;
mod workers;

pub use api::ApiError;
pub use consensus::GroupError;
pub use lifecycle::StopReason;
pub use login::{IssuerError, Providers as LoginProviders, SectionError as LoginSectionError};
/// `FEATURE_LEVEL` is the highest feature level that this binary supports.
pub use longshore_state::LEVEL as FEATURE_LEVEL;
pub use node::{ControlNode, StartError};
pub use options::{ApiListen, Bootstrap, Listen, Options, SnapshotOptions, Timers};
pub use secret_keys::unwrap_keys;
