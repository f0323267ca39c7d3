//! The upgraded binaries in a node's data directory. This crate receives and verifies a new binary; `src/run` runs the
//! trial and switches to it.
//!
//! ```text
//! DATA/program/arriving-ID      a binary that is being received
//! DATA/program/new-SHA256       a verified binary that awaits its trial
//! DATA/program/KEY/longshore    a binary that passed its trial, and replaces the installed binary identified by KEY
//! DATA/program/upgrade.json     the state of the last upgrade
//! ```
//!
//! The installed binary is never modified: it may belong to a package, be on a read-only disk, or run other nodes on
//! the machine. At startup it executes the binary in the data directory. If another binary is installed later, KEY no
//! longer matches, and the installed one runs.
//!
//! Each file gets its final name only once it is complete and synced, so a working binary survives any power failure.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod inspect;
mod store;
mod troy;
mod upgrader;

pub use inspect::VersionInfo;
pub use store::BinaryStore;
pub use upgrader::{IncomingBinary, Transfer, Upgrader};
