//! On-disk storage of a control node: its node id, the Raft log and snapshots of the state.
//!
//! ```text
//! DATA_DIR/node-id, lock, members      data_dir, quarantine
//!         /progress, retired           progress, retired
//!         /log/*.seg                   log
//!         /snapshots/*.snap            snapshots
//!         /topics/*.records            topic_files
//!         /secret.key, wrapped-keys    secret_keys
//! ```
//!
//! The crate also creates the data directory of a new group, from a saved snapshot or from the data of a stopped node.
//! It does not depend on openraft or the network. It acknowledges a write only once the write would survive a power
//! failure, and it never deletes data that it cannot read.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod data_dir;
mod disk_space;
pub mod durable;
mod entry;
mod file_lock;
mod layout;
mod log;
mod new_group;
mod progress;
mod quarantine;
mod recovery;
mod restored;
mod retired;
pub mod saved_snapshot;
mod secret_keys;
mod snapshots;
mod topic_files;

pub use data_dir::{DataDir, DataDirError};
pub use disk_space::{DiskSpace, SpaceLevel};
pub use entry::{Entry, Members, Payload, Position, Vote};
pub use file_lock::FileLock;
pub use layout::{LOG_DIR, RETIRED_FILE, SNAPSHOT_DIR, TOPIC_DIR};
pub use log::{Log, LogError};
pub use longshore_state::Counts;
pub use new_group::{NewGroup, NewGroupError};
pub use progress::{read_progress, write_progress};
pub use quarantine::{quarantine_after_corruption, quarantine_data, write_members};
pub use recovery::{NodeDataSummary, RecoverError, inspect, recover};
pub use restored::{RestoreReview, ValidCredential, ValidToken, finish_restore, is_restored};
pub use retired::{retire, retirement_reason};
pub use secret_keys::{SecretKey, WrappedKeys};
pub use snapshots::{PartialSnapshot, PartialSnapshotId, SnapshotFile, SnapshotFileError, SnapshotMetadata, Snapshots};
pub use topic_files::{Shortfall, TopicFiles};
