//! What is known without reading the disk: the log's ends, the vote, and the newest entries.

use super::locations::Locations;
use super::{Entry, Position, Vote};
use std::collections::BTreeMap;

/// Bytes of synced entries that stay readable without the disk: what followers that keep up ask for.
const TAIL_BYTES: usize = 2 * 1024 * 1024;

/// The in-memory side of the log.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// Last entry that has been purged.
    pub(super) purged: Option<Position>,
    /// Last entry there is, or `purged` when there is none.
    pub(super) last: Option<Position>,
    /// The vote.
    pub(super) vote: Option<Vote>,
    /// Last entry known to be committed; goes to disk along with the next write.
    pub(super) committed: Option<Position>,
    /// The newest entries: all that are not synced yet, and some that are. Without gap, up to `last`.
    tail: BTreeMap<u64, Entry>,
    tail_bytes: usize,
    /// Where the synced entries are.
    pub(super) locations: Locations,
}

impl Index {
    /// Number that the next entry must have; `None` for the very first.
    pub(super) fn next(&self) -> Option<u64> {
        self.last.map(|last| last.index + 1)
    }

    /// Takes an entry that follows on the last one.
    pub(super) fn push(&mut self, entry: Entry) {
        self.last = Some(entry.position);
        self.tail_bytes += entry.size();
        self.tail.insert(entry.position.index, entry);
    }

    /// Forgets the entries from `from` on; `before` is the entry before it.
    pub(super) fn truncate(&mut self, from: u64, before: Option<Position>) {
        for entry in self.tail.split_off(&from).into_values() {
            self.tail_bytes -= entry.size();
        }
        self.last = before;
    }

    /// Forgets the entries up to `upto`.
    pub(super) fn purge(&mut self, upto: Position) {
        let kept = self.tail.split_off(&(upto.index + 1));
        let gone = std::mem::replace(&mut self.tail, kept);
        self.tail_bytes -= gone.values().map(Entry::size).sum::<usize>();
        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index < upto.index) {
            self.last = Some(upto);
        }
    }

    /// The segments hold all entries below `next` now. Drops the oldest of them from memory when there are too many.
    pub(super) fn shrink(&mut self, next: u64) {
        while self.tail_bytes > TAIL_BYTES {
            let Some(oldest) = self.tail.first_entry().filter(|oldest| *oldest.key() < next) else { break };
            self.tail_bytes -= oldest.remove().size();
        }
    }

    /// Number of the oldest entry in memory, or the number of the next entry.
    pub(super) fn tail_start(&self) -> u64 {
        self.tail.first_key_value().map_or_else(|| self.next().unwrap_or(0), |(index, _)| *index)
    }

    /// The entries in memory from `from` to before `to`.
    pub(super) fn tail(&self, from: u64, to: u64) -> impl Iterator<Item = &Entry> {
        self.tail.range(from..to.max(from)).map(|(_, entry)| entry)
    }

    /// The part of `from..to` that exists.
    pub(super) fn clip(&self, from: u64, to: u64) -> (u64, u64) {
        let first = self.purged.map_or(0, |purged| purged.index + 1);
        (from.max(first), to.min(self.next().unwrap_or(0)))
    }
}
