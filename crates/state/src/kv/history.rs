//! The newest changes, for watches. Bounded by count and by bytes; shares its records with the store.
//!
//! It is not part of snapshots. After a start from a snapshot it is empty, and a watch that needs older changes gets a
//! [`KvGap`]. Every change has its own revision, one more than the change before.

use super::record::KvRecord;
use crate::history::HistoryItem;

/// Bytes that a change costs besides its key and value.
const OVERHEAD: usize = 64;

/// Some of the requested changes are not kept any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvGap {
    /// The last revision whose change is not kept.
    pub compacted: u64,
}

impl HistoryItem for KvRecord {
    type Position = u64;

    fn position(&self) -> u64 {
        self.revision()
    }

    /// As if it shared nothing with the store.
    fn bytes(&self) -> usize {
        self.weight() + OVERHEAD
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{History, MAX_BYTES, MAX_ITEMS};

    fn change(revision: u64, size: usize) -> KvRecord {
        KvRecord::written(revision, 1, None, "k", &vec![0; size])
    }

    fn revisions(history: &History<KvRecord>, after: u64) -> Result<Vec<u64>, KvGap> {
        history
            .after(after)
            .map(|changes| changes.map(KvRecord::revision).collect())
            .ok_or(KvGap { compacted: history.start() })
    }

    #[test]
    fn it_is_bounded_by_count_and_says_what_it_forgot() {
        let mut history = History::new(10);
        let last = 10 + MAX_ITEMS as u64 + 3;
        (11..=last).for_each(|revision| history.push(change(revision, 1)));
        assert_eq!(history.start(), 13);
        assert_eq!(revisions(&history, 12), Err(KvGap { compacted: 13 }));
        assert_eq!(revisions(&history, 13).unwrap().len(), MAX_ITEMS);
        assert_eq!(revisions(&history, last - 2).unwrap(), [last - 1, last]);
        assert_eq!(revisions(&history, last).unwrap(), [0; 0]);
        assert_eq!(revisions(&history, u64::MAX).unwrap(), [0; 0]);
    }

    #[test]
    fn it_is_bounded_by_bytes() {
        let mut history = History::new(0);
        for revision in 1..=100 {
            history.push(change(revision, 1024 * 1024));
        }
        assert!(history.after(history.start()).unwrap().map(HistoryItem::bytes).sum::<usize>() <= MAX_BYTES);
        assert_eq!(revisions(&history, history.start()).unwrap(), (86..=100).collect::<Vec<_>>());
        assert_eq!(revisions(&History::new(100), 99), Err(KvGap { compacted: 100 }));
    }
}
