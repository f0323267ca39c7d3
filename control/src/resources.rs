//! The resources that the cluster stores for its users: keys, topics, archives, saved snapshots and audit records.
//! Also temporary files that are sent to workers, and new binaries for control nodes.

pub(crate) mod audit;
pub(crate) mod blobs;
pub(crate) mod deltas;
pub(crate) mod files;
pub(crate) mod history;
pub(crate) mod kv;
pub(crate) mod membership;
pub(crate) mod snapshot_download;
pub(crate) mod snapshot_schedule;
mod task_caller;
pub(crate) mod tickets;
pub(crate) mod topics;
pub(crate) mod upgrade;
pub(crate) mod upload;
