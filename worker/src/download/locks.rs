//! Per-digest async locks.

use longshore_wire::Digest;
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use tokio::sync::Mutex;

/// A map of locks by digest. Only locks that are held or awaited are retained.
#[derive(Default)]
pub(crate) struct DigestLocks(std::sync::Mutex<BTreeMap<Digest, Arc<Mutex<()>>>>);

impl DigestLocks {
    /// Returns the lock for `digest`, creating it if needed, and discards the locks that are no longer in use.
    pub(crate) fn get(&self, digest: Digest) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(digest).or_default())
    }
}
