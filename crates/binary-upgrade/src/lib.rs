//! The programs in a node's data directory. A new one is received and looked at here; `src/run` tries it and starts it.
//!
//! ```text
//! DATA/program/arriving-ID      a new program that arrives
//! DATA/program/new-SHA256       it would run on this machine
//! DATA/program/KEY/longshore    it has proven itself, and runs in place of the installed program, which KEY stands for
//! DATA/program/upgrade.json     the last upgrade, and what became of it
//! ```
//!
//! The installed program is never touched: it may belong to a package, lie on a read-only disk, or run other nodes of the machine.
//! It hands over to the one in the data directory when it starts. When another program is installed later, KEY no longer fits, and
//! that one runs.
//!
//! Every file gets its name when it is complete and on the disk. So after a power cut at any moment there is a program that starts.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod inspect;
mod programs;
mod troy;
mod upgrades;

pub use inspect::About;
pub use programs::Programs;
pub use upgrades::{Arriving, Delivery, Upgrades};
