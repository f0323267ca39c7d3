//! The Raft group. The rest of the crate uses [`Group`]; openraft types never leave this module.
//!
//! ```text
//! propose ────▶ proposals ─┬─ on the leader: one log entry per batch ─▶ openraft ─▶ machine ─▶ outcomes
//!                          └─ on a follower: one request to the leader per batch
//! read_index ─▶ reads ─▶ one request to the leader for all pending reads ─▶ wait until that index is applied locally
//! ```
//!
//! A write takes effect at most once. The sender assigns it an id, every retry carries the same bytes, and the state
//! machine deduplicates during apply. An outcome that cannot be determined is reported as *unknown*, never guessed. A
//! read is served only after a majority has confirmed the leader.
//!
//! | files | purpose |
//! |---|---|
//! | `group`, `engine`, `start`, `follow` | the handle for other modules, shared state, startup and background loops |
//! | `proposals`, `reads`, `forward`, `confirm`, `freshness` | writes and reads |
//! | `bootstrap`, `join`, `floor`, `membership`, `leader_transfer`, `disk_guard` | membership and leadership |
//! | `reversion` | a member that has lost part of its log |
//! | `machine`, `segment_writer`, `compaction`, `snapshot_transfer` | the applied state, its older records, log compaction and snapshot transfer |
//! | `rpc`, `messages`, `adapter` | requests from other nodes, and the openraft integration |
//! | `status`, `health`, `metrics` | observability |

mod adapter;
pub(crate) mod audit;
mod bootstrap;
mod compaction;
mod confirm;
mod disk_guard;
mod engine;
mod floor;
mod follow;
mod forward;
mod freshness;
mod group;
mod health;
mod join;
mod leader_transfer;
pub(crate) mod machine;
mod membership;
mod messages;
mod metrics;
mod proposals;
mod reads;
mod reversion;
mod rpc;
mod segment_writer;
mod snapshot_transfer;
mod start;
mod status;

pub(crate) use engine::CompactionLimits;
pub(crate) use follow::persist_members;
pub(crate) use freshness::{MAX_STATE_AGE, REFRESH_INTERVAL};
pub(crate) use group::Group;
pub(crate) use join::maintain_registration;
pub use start::GroupError;
pub(crate) use start::GroupOptions;
pub(crate) use status::GroupStatus;

#[cfg(test)]
mod tests;
