//! On-disk storage of a control node: its node id, the Raft log and snapshots of the state.
//!
//! ```text
//! DATA_DIR/node-id, lock, members      data_dir, quarantine
//!         /log/*.seg                   log
//!         /snapshots/*.snap            snapshots
//!         /secret.key                  secret_keys
//! ```
//!
//! The crate also creates the data directory of a new group, from a saved snapshot or from the data of a stopped node.
//! It does not depend on openraft or the network. It acknowledges a write only once the write would survive a power
//! failure, and it never deletes data that it cannot read.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod data_folder;
mod disk_space;
pub mod durable;
mod entry;
mod file_lock;
mod founding;
mod layout;
mod log;
mod quarantine;
mod recovery;
mod restored;
pub mod saved_snapshot;
mod secret_keys;
mod snapshots;

pub use data_folder::{DataFolder, FolderError};
pub use disk_space::{DiskSpace, Level};
pub use entry::{Entry, Members, Payload, Position, Vote};
pub use file_lock::FileLock;
pub use founding::{Founded, FoundingError};
pub use layout::{LOG_FOLDER, SNAPSHOT_FOLDER};
pub use log::{Log, LogError};
pub use longshore_state::Counts;
pub use quarantine::{after_damage, set_aside, write_members};
pub use recovery::{RecoverError, Remains, inspect, recover};
pub use restored::{Review, ValidCredential, ValidToken, finish_restore, is_restored};
pub use secret_keys::SecretKey;
pub use snapshots::{Meta, Partial, PartialId, SnapshotFile, SnapshotFileError, Snapshots};
