//! What the cluster keeps for its users: keys, archives, saved snapshots; and files, for a while. Also the control nodes' programs.

pub(crate) mod audit;
pub(crate) mod blobs;
pub(crate) mod files;
pub(crate) mod incoming;
pub(crate) mod kv;
pub(crate) mod membership;
pub(crate) mod snapshot_download;
pub(crate) mod snapshot_schedule;
mod task_caller;
pub(crate) mod tickets;
pub(crate) mod topics;
pub(crate) mod upgrade;
