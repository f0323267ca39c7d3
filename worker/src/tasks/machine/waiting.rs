//! Why a task does not start.

use serde::{Deserialize, Serialize};

/// The one reason for which a task has no process, although it has not ended. Its worker decides on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Waiting {
    /// A newer version has run on its data.
    NewerData,
    /// A secret has no value for this worker.
    Secret,
    /// Its archive is being downloaded.
    Archive,
    /// The worker is checking that a new scheduled task can run.
    Preparation,
    /// A file of the task is corrupt, and the owner must send the task again.
    Resend,
    Paused,
    /// No run of its schedule is due.
    Schedule,
    /// It is exclusive, and has no recent lease.
    Lease,
    /// The delay before a restart has not passed.
    Backoff,
    /// The worker is being drained, or is shutting down.
    WorkerStopping,
    /// The worker cannot provide the addresses of the services that it uses.
    Services,
    /// Another task still uses its data directory.
    DataInUse,
    /// The cluster has yet to confirm that no other worker has had the due run.
    Claim,
}
