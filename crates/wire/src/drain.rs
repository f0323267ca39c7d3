//! What the cluster tells a worker that drains itself: [`crate::class::DRAIN_STATUS`].

use serde::{Deserialize, Serialize};

/// How far the cluster has committed a worker's drain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainStatus {
    /// Whether the end of all its tasks is committed, so that they can move without waiting for a lease to expire.
    pub committed: bool,
    /// The instances that lack a worker without this one. Empty until `committed`.
    pub stranded: Vec<Stranded>,
}

/// An instance that lacks a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stranded {
    /// Its name.
    pub instance: String,
    /// Its live tasks on other connected workers.
    pub remaining: usize,
    /// Why no other worker takes the work.
    pub reason: String,
}
