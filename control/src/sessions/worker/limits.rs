//! The limits that all sessions of one worker share. Without them, a worker could multiply the limits of a session, and
//! take what this node has for all workers.

use longshore_wire::NodeId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::Semaphore;

/// A worker needs one session, and keeps an old one while that has streams or its loss is not yet noticed.
pub(super) const MAX_SESSIONS_PER_WORKER: usize = 16;
/// Further downloads wait, so that one slow worker cannot take the download permits of all others.
const MAX_DOWNLOADS_PER_WORKER: usize = 16;

/// Each session of the worker holds one reference.
#[derive(Debug)]
pub(super) struct WorkerLimits {
    pub(super) download_permits: Semaphore,
}

#[derive(Debug, Default)]
pub(super) struct LimitsByWorker(Mutex<HashMap<NodeId, Weak<WorkerLimits>>>);

impl LimitsByWorker {
    /// Returns the limits for a new session of `worker`.
    pub(super) fn get(&self, worker: NodeId) -> Arc<WorkerLimits> {
        let mut workers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(limits) = workers.get(&worker).and_then(Weak::upgrade) {
            return limits;
        }
        if workers.len() == workers.capacity() {
            workers.retain(|_, limits| limits.strong_count() > 0);
        }
        let limits = Arc::new(WorkerLimits { download_permits: Semaphore::new(MAX_DOWNLOADS_PER_WORKER) });
        workers.insert(worker, Arc::downgrade(&limits));
        limits
    }
}
