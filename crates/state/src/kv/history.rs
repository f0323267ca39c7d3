//! The newest key changes, for watches. The history is bounded by count and by bytes, and shares its records with the
//! store.
//!
//! Snapshots do not include it, so it is empty after a start from a snapshot, and a watch that needs older changes gets
//! a [`KvGap`]. Each change has its own revision, one higher than the previous change.

use super::record::KvRecord;
use crate::history::HistoryItem;

/// The memory that a change uses in addition to its key and value.
const OVERHEAD_BYTES: usize = 64;

/// The error for a watch whose start revision is too old: some of the requested changes have been compacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvGap {
    /// The revision of the newest compacted change.
    pub compacted: u64,
}

impl HistoryItem for KvRecord {
    type Position = u64;

    fn position(&self) -> u64 {
        self.revision()
    }

    /// Counts the full record, as if it were not shared with the store.
    fn bytes(&self) -> usize {
        self.size() + OVERHEAD_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{History, MAX_BYTES, MAX_ITEMS};

    /// Builds the record of a put at `revision` with a value of `size` bytes.
    fn change(revision: u64, size: usize) -> KvRecord {
        KvRecord::written(revision, 1, None, "k", &vec![0; size])
    }

    /// The revisions of the changes after `after`, or a gap if some were compacted.
    fn revisions(history: &History<KvRecord>, after: u64) -> Result<Vec<u64>, KvGap> {
        history
            .after(after)
            .map(|changes| changes.map(KvRecord::revision).collect())
            .ok_or(KvGap { compacted: history.start() })
    }

    #[test]
    fn history_is_bounded_by_count_and_reports_compacted_revision() {
        let mut history = History::new(10);
        let last = 10 + MAX_ITEMS as u64 + 3;
        for revision in 11..=last {
            history.push(change(revision, 1));
        }
        assert_eq!(history.start(), 13);
        assert_eq!(revisions(&history, 12), Err(KvGap { compacted: 13 }));
        assert_eq!(revisions(&history, 13).unwrap().len(), MAX_ITEMS);
        assert_eq!(revisions(&history, last - 2).unwrap(), [last - 1, last]);
        assert_eq!(revisions(&history, last).unwrap(), [0; 0]);
        assert_eq!(revisions(&history, u64::MAX).unwrap(), [0; 0]);
    }

    #[test]
    fn history_is_bounded_by_bytes() {
        let mut history = History::new(0);
        for revision in 1..=100 {
            history.push(change(revision, 1024 * 1024));
        }
        assert!(history.after(history.start()).unwrap().map(HistoryItem::bytes).sum::<usize>() <= MAX_BYTES);
        assert_eq!(revisions(&history, history.start()).unwrap(), (86..=100).collect::<Vec<_>>());
        assert_eq!(revisions(&History::new(100), 99), Err(KvGap { compacted: 100 }));
    }
}
