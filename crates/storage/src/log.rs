//! The Raft log and the vote, on disk: segment files, written by one thread.
//!
//! ```text
//! append ─┐                      ┌─ writer thread ─────────────────────┐   ┌─ helper thread ───┐
//! vote  ──┤   bounded queue      │ drain → one frame → write → sync    │ ◀─│ next segment,     │
//! truncate┼──▶ ▯ ▯ ▯ ▯ ▯ ▯ ▯ ────▶ │ → callbacks, in order               │   │ filled with zeros │
//! purge ──┘                      └─────────────────────────────────────┘   └───────────────────┘
//!    └─▶ in-memory index and newest entries: an appended entry can be read at once
//!
//! log/00000000000000000007.seg   header │ frame │ frame │ … │ zeros      (`segment`, `frame`, `item`)
//! log/00000000000000000008.seg   header │ zeros
//! ```
//!
//! All changes go through one queue, in order: a vote that overtakes an append breaks Raft. Nothing is overwritten. A purge
//! removes whole segments; each segment begins with the vote, the purge and the commit index as they were then.
//!
//! After a failed write or sync the log ends: the kernel may have dropped the dirty pages, so a later success would prove
//! nothing. A full disk is no such failure: changes wait until there is space for the next segment.

mod disk;
mod error;
mod frame;
mod index;
mod item;
mod load;
mod locations;
mod next_segment;
mod segment;
mod store;
mod writer;

pub use error::LogError;
pub use store::Log;

use crate::entry::{Entry, Members, Payload, Position, Vote};

#[cfg(test)]
mod tests;
