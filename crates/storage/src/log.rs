//! The on-disk Raft log and vote: segment files, written by one thread.
//!
//! ```text
//! append ─┐                      ┌─ writer thread ─────────────────────┐   ┌─ preallocator ────┐
//! vote  ──┤   bounded queue      │ drain → one frame → write → sync    │ ◀─│ next segment,     │
//! truncate┼──▶ ▯ ▯ ▯ ▯ ▯ ▯ ▯ ────▶ │ → callbacks, in order               │   │ filled with zeros │
//! purge ──┘                      └─────────────────────────────────────┘   └───────────────────┘
//!    └─▶ in-memory index and newest entries: an appended entry can be read at once
//!
//! log/00000000000000000007.seg   header │ frame │ frame │ … │ zeros      (`segment`, `frame`, `item`)
//! log/00000000000000000008.seg   header │ zeros
//! ```
//!
//! All changes go through one queue, in order, because a vote that overtakes an append breaks Raft. Nothing is
//! overwritten. A purge removes whole segments, so each segment starts with the vote, purge position and commit index
//! at that point.
//!
//! A failed write or sync is fatal: the kernel may have dropped the dirty pages, so a later successful sync would prove
//! nothing. A full disk is not fatal: changes wait until there is space for the next segment.

mod disk;
mod error;
mod frame;
mod index;
mod item;
mod load;
mod locations;
mod preallocator;
mod segment;
mod store;
mod writer;

pub use error::LogError;
pub use store::Log;

use crate::entry::{Entry, Members, Payload, Position, Vote};

#[cfg(test)]
mod tests;
