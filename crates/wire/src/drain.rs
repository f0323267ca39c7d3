//! The reply to [`crate::class::DRAIN_STATUS`], which a worker polls while it drains itself.

use serde::{Deserialize, Serialize};

/// The committed progress of a worker's drain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainStatus {
    /// Whether the exit of all the worker's tasks is committed, so that they can move without waiting for a lease to
    /// expire.
    pub committed: bool,
    /// The instances whose tasks cannot be placed elsewhere. Empty until `committed`.
    pub stranded: Vec<StrandedInstance>,
}

/// An instance for which no replacement worker is available.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrandedInstance {
    pub instance: String,
    /// The number of the instance's live tasks on other connected workers.
    pub remaining: usize,
    /// Why no other worker is eligible.
    pub reason: String,
}
