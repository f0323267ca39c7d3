//! The Raft group. The rest of the crate uses [`Group`]; every type of openraft stays in this directory.
//!
//! ```text
//! propose ────▶ proposals ─┬─ on the leader: one log entry for all that wait ─▶ openraft ─▶ machine ─▶ outcomes
//!                          └─ elsewhere: one request to the leader
//! read_index ─▶ reads ─▶ one question to the leader for all that wait ─▶ wait until this node has applied that index
//! ```
//!
//! A write takes effect at most once. Its sender names it, and every repeat carries the same bytes; the state machine decides
//! when it applies them. An outcome is *unknown* when nobody can tell, never guessed. A read is answered only after a majority
//! has confirmed the leader.
//!
//! | files | what they are about |
//! |---|---|
//! | `group`, `engine`, `start`, `follow` | the handle for other rooms, what its files share, its start and its loops |
//! | `proposals`, `reads`, `forward`, `confirm`, `freshness` | writes and reads |
//! | `bootstrap`, `join`, `membership`, `leader_transfer`, `disk_guard` | who belongs to the group, and who leads it |
//! | `machine`, `compaction`, `snapshot_transfer` | the applied state, how the log stays small, how snapshots are sent |
//! | `rpc`, `messages`, `adapter` | requests of other nodes, and openraft |
//! | `status`, `health`, `metrics` | what operators see |

mod adapter;
pub(crate) mod audit;
mod bootstrap;
mod compaction;
mod confirm;
mod disk_guard;
mod engine;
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
mod rpc;
mod snapshot_transfer;
mod start;
mod status;

pub(crate) use engine::Limits;
pub(crate) use follow::note_members;
pub(crate) use freshness::FRESH;
pub(crate) use group::Group;
pub(crate) use join::keep_registered;
pub use start::GroupError;
pub(crate) use start::GroupOptions;
pub(crate) use status::GroupStatus;

#[cfg(test)]
mod tests;
