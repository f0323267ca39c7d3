//! Remembers the workers that have recently failed to answer, so that later connections try them last.

use longshore_wire::NodeId;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long a failure is remembered. By then, the cluster has usually noticed a lost worker.
const MEMORY: Duration = Duration::from_secs(30);
/// The maximum number of remembered workers.
const MAX_SUSPECTS: usize = 4096;

/// The time of each worker's latest failure.
#[derive(Debug, Default)]
pub(super) struct Suspects(Mutex<HashMap<NodeId, Instant>>);

impl Suspects {
    pub(super) fn contains(&self, worker: NodeId) -> bool {
        self.lock().get(&worker).is_some_and(|failed_at| failed_at.elapsed() < MEMORY)
    }

    pub(super) fn insert(&self, worker: NodeId) {
        let mut suspects = self.lock();
        suspects.retain(|_, failed_at| failed_at.elapsed() < MEMORY);
        if suspects.len() < MAX_SUSPECTS {
            suspects.insert(worker, Instant::now());
        }
    }

    pub(super) fn remove(&self, worker: NodeId) {
        self.lock().remove(&worker);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
