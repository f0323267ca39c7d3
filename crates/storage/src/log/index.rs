//! The in-memory index of the log: its bounds, the vote and a cache of the newest entries.

use super::locations::Locations;
use super::{Entry, Position, Vote};
use std::collections::BTreeMap;

/// The size limit for cached entries that are already synced. Up-to-date followers are served from this cache.
const MAX_TAIL_BYTES: usize = 2 * 1024 * 1024;

/// The in-memory state of the log.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// The position of the last entry that was purged (removed by log compaction); `None` if none was.
    pub(super) purged: Option<Position>,
    /// The last entry, or `purged` if the log is empty.
    pub(super) last: Option<Position>,
    pub(super) vote: Option<Vote>,
    /// The last entry known to be committed. It is persisted with the next write.
    pub(super) committed: Option<Position>,
    /// The newest entries, contiguous up to `last`: all unsynced entries and some synced ones.
    tail: BTreeMap<u64, Entry>,
    /// The total size of the entries in `tail`.
    tail_bytes: usize,
    /// The on-disk locations of the synced entries.
    pub(super) locations: Locations,
}

impl Index {
    /// The index that the next entry must have, or `None` if the log has never had an entry.
    pub(super) fn next_index(&self) -> Option<u64> {
        self.last.map(|last| last.index + 1)
    }

    /// Appends an entry, which must directly follow the last one.
    pub(super) fn push(&mut self, entry: Entry) {
        self.last = Some(entry.position);
        self.tail_bytes += entry.size();
        self.tail.insert(entry.position.index, entry);
    }

    /// Removes the entries from index `from` on. `new_last` is the entry before them.
    pub(super) fn truncate(&mut self, from: u64, new_last: Option<Position>) {
        for entry in self.tail.split_off(&from).into_values() {
            self.tail_bytes -= entry.size();
        }
        self.last = new_last;
    }

    /// Removes the entries up to and including `upto`.
    pub(super) fn purge(&mut self, upto: Position) {
        let retained = self.tail.split_off(&(upto.index + 1));
        let removed = std::mem::replace(&mut self.tail, retained);
        self.tail_bytes -= removed.values().map(Entry::size).sum::<usize>();
        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index < upto.index) {
            self.last = Some(upto);
        }
    }

    /// Evicts the oldest entries while the cache exceeds [`MAX_TAIL_BYTES`]. Only entries below `first_unsynced` are
    /// evicted.
    pub(super) fn evict_synced(&mut self, first_unsynced: u64) {
        while self.tail_bytes > MAX_TAIL_BYTES
            && let Some(oldest) = self.tail.first_entry()
            && *oldest.key() < first_unsynced
        {
            self.tail_bytes -= oldest.remove().size();
        }
    }

    /// The index of the oldest cached entry, or of the next entry if the cache is empty.
    pub(super) fn tail_start(&self) -> u64 {
        self.tail.first_key_value().map_or_else(|| self.next_index().unwrap_or(0), |(index, _)| *index)
    }

    /// The cached entries in `from..to`.
    pub(super) fn tail(&self, from: u64, to: u64) -> impl Iterator<Item = &Entry> {
        self.tail.range(from..to.max(from)).map(|(_, entry)| entry)
    }

    /// Clamps `from..to` to the entries that exist.
    pub(super) fn clamp_range(&self, from: u64, to: u64) -> (u64, u64) {
        let first = self.purged.map_or(0, |purged| purged.index + 1);
        (from.max(first), to.min(self.next_index().unwrap_or(0)))
    }
}
