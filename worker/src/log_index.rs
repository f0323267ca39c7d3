//! The Raft log index from the cluster's most recent response. Every new write carries it, so that the cluster can
//! deduplicate retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The most recently seen Raft log index. Cheap to clone; all clones share the value.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogIndex(Arc<AtomicU64>);

impl LogIndex {
    /// Records the index from a response. The latest value wins, not the highest, because a restored cluster starts at
    /// a lower index.
    pub(crate) fn record(&self, index: u64) {
        self.0.store(index, Ordering::Relaxed);
    }

    /// Returns the most recently recorded log index.
    pub(crate) fn last(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
