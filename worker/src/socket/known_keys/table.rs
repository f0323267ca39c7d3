//! The in-memory table of the key cache, and the rules by which replies update it. No I/O.
//!
//! Replies can be reordered, and local reads and watches can lag. A reply therefore replaces a value only if it is
//! certainly newer: it has a higher revision, or it is linearizable and was requested after the last change. If the
//! order is unclear, the cached value is dropped.

use longshore_wire::kv::{Consistency, KvChange, KvEntry, KvReply, KvRequest, TxnOp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Size limit for all apps together. Beyond it, the least recently read key of the largest app is evicted.
pub(super) const MAX_BYTES: usize = 16 << 20;
/// Added to the size of every key, which also limits the number of keys.
const OVERHEAD: usize = 1024;
/// Twice the number of keys that fit, so that tracked keys without a value never displace keys with one.
const MAX_SLOTS: usize = 2 * MAX_BYTES / OVERHEAD;

/// An app's name, and the revision at which an app of that name was last removed.
pub(in crate::socket) type Scope = (String, u64);
pub(super) type Id = (Scope, String);
/// A logical timestamp that orders requests and changes within this process.
pub(in crate::socket) type Stamp = u64;

/// A cached value, in its on-disk form.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    /// `None` if the key is known not to exist.
    entry: Option<KvEntry>,
    /// When the cluster last confirmed this value, in Unix seconds.
    confirmed: u64,
}

#[derive(Default)]
pub(super) struct Table {
    pub(super) is_loaded: bool,
    slots: BTreeMap<Id, Slot>,
    bytes: BTreeMap<Scope, usize>,
    clock: Stamp,
    /// The keys that differ from the disk.
    dirty: BTreeSet<Id>,
    /// Whether the disk may hold a stale value for one of the dirty keys.
    outdates_disk: bool,
    is_storing: bool,
}

/// The cached value of a tracked key, and the metadata for ordering updates to it.
#[derive(Default)]
struct Slot {
    record: Option<Record>,
    /// An update with a lower revision is older than the cached value.
    revision: u64,
    /// The key was seen absent at an unknown revision, so an update with a higher revision is not necessarily newer.
    is_undated: bool,
    changed: Stamp,
    used: Stamp,
}

/// The state of one key according to a reply.
struct Sighting<'a> {
    entry: Option<&'a KvEntry>,
    revision: Option<u64>,
    /// When the request was sent. Set only for linearizable requests.
    sent: Option<Stamp>,
}

/// The changes that have not been written to disk.
pub(super) struct Changes {
    pub(super) records: Vec<(Id, Option<Record>)>,
    pub(super) outdates_disk: bool,
}

impl Table {
    pub(super) const fn stamp(&mut self) -> Stamp {
        self.clock += 1;
        self.clock
    }

    pub(super) fn load(&mut self, records: Vec<(Id, Record)>) {
        for (id, record) in records {
            // Anything that was cached while the disk was being read is newer.
            if !self.slots.contains_key(&id) {
                *self.bytes.entry(id.0.clone()).or_default() += size(&id, Some(&record));
                let revision = record.entry.as_ref().map(|entry| entry.revision);
                let is_undated = revision.is_none();
                let revision = revision.unwrap_or(0);
                self.slots.insert(id, Slot { record: Some(record), revision, is_undated, ..Slot::default() });
            }
        }
        self.is_loaded = true;
    }

    /// Returns the cached entry (`None` if the key is known not to exist), and when it was last confirmed.
    pub(super) fn get(&mut self, id: &Id) -> Option<(Option<KvEntry>, u64)> {
        let now = self.stamp();
        let slot = self.slots.get_mut(id)?;
        slot.used = now;
        slot.record.as_ref().map(|record| (record.entry.clone(), record.confirmed))
    }

    /// Starts tracking a key, and returns the stamp for its read. Call this before sending the read, so that a
    /// concurrent write is noticed.
    pub(super) fn expect(&mut self, id: &Id) -> Stamp {
        if self.slots.len() >= MAX_SLOTS {
            self.slots.retain(|_, slot| slot.record.is_some());
        }
        let now = self.stamp();
        self.slots.entry(id.clone()).or_default().used = now;
        now
    }

    /// Applies the reply to a linearizable read.
    pub(super) fn confirm(&mut self, id: &Id, entry: Option<&KvEntry>, sent: Stamp, time: u64) {
        self.see(id, &Sighting { entry, revision: entry.map(|entry| entry.revision), sent: Some(sent) }, time);
    }

    /// Applies the reply to any request. Returns whether it affects a tracked key.
    pub(super) fn learn(&mut self, scope: &Scope, exchange: (&KvRequest, &KvReply), sent: Stamp, time: u64) -> bool {
        if self.slots.is_empty() {
            return false;
        }
        let mut is_concerned = false;
        let mut see = |this: &mut Self, key: &str, entry: Option<&KvEntry>, revision: Option<u64>, sent| {
            let revision = entry.map(|entry| entry.revision).or(revision);
            is_concerned |= this.see(&(scope.clone(), key.to_owned()), &Sighting { entry, revision, sent }, time);
        };
        let if_linearizable = |consistency: &Consistency| (*consistency == Consistency::Linearizable).then_some(sent);
        match exchange {
            (KvRequest::Get { key, consistency }, KvReply::Entry(entry)) => {
                see(self, key, entry.as_ref(), None, if_linearizable(consistency));
            }
            (KvRequest::Put { key, value, lease, .. }, reply) => {
                let entry = self.written(scope, (key, value, *lease), reply);
                see(self, key, entry.as_ref(), None, Some(sent));
            }
            (KvRequest::Delete { key, .. }, KvReply::Deleted { revision, .. }) => {
                see(self, key, None, Some(*revision), Some(sent));
            }
            (KvRequest::Txn(txn), KvReply::Txn(reply)) => {
                let branch = if reply.unmet.is_none() { &txn.then } else { &txn.otherwise };
                // If there are several operations on one key, the last determines its final state.
                let operations =
                    branch.iter().zip(&reply.results).filter_map(|(op, result)| Some((op.key()?, (op, result))));
                for (key, operation) in BTreeMap::from_iter(operations) {
                    let entry = match operation {
                        (TxnOp::Put { value, lease, .. }, result) => self.written(scope, (key, value, *lease), result),
                        (_, KvReply::Entry(entry)) => entry.clone(),
                        _ => None,
                    };
                    see(self, key, entry.as_ref(), Some(reply.revision), Some(sent));
                }
            }
            (KvRequest::List { prefix, after, consistency, .. }, KvReply::Entries { entries, more, revision }) => {
                let keys = self.slots.range((scope.clone(), prefix.clone())..).map(|(id, _)| id);
                let keys = keys.take_while(|id| id.0 == *scope && id.1.starts_with(prefix)).map(|id| id.1.clone());
                let last = if *more { entries.last() } else { None };
                let is_listed = |key: &String| Some(key) > after.as_ref() && last.is_none_or(|last| *key <= last.key);
                for key in Vec::from_iter(keys.filter(is_listed)) {
                    let entry = entries.binary_search_by(|entry| entry.key.cmp(&key)).ok().map(|index| &entries[index]);
                    see(self, &key, entry, Some(*revision), if_linearizable(consistency));
                }
            }
            (_, KvReply::Changes { changes, .. }) => {
                for change in changes {
                    match change {
                        KvChange::Put(entry) => see(self, &entry.key, Some(entry), None, None),
                        KvChange::Delete { key, revision, .. } => see(self, key, None, Some(*revision), None),
                    }
                }
            }
            _ => {}
        }
        is_concerned
    }

    /// Reconstructs the entry that a put has produced, if the key is tracked.
    fn written(
        &self,
        scope: &Scope,
        (key, value, lease): (&str, &[u8], Option<u64>),
        reply: &KvReply,
    ) -> Option<KvEntry> {
        let slot = self.slots.get(&(scope.clone(), key.to_owned()))?;
        let &KvReply::Written { revision, created } = reply else { return None };
        let previous = if created { None } else { slot.record.as_ref().and_then(|record| record.entry.as_ref()) };
        let created_revision = previous.map_or(revision, |entry| entry.created_revision);
        Some(KvEntry { key: key.to_owned(), value: value.to_vec(), revision, created_revision, lease })
    }

    fn see(&mut self, id: &Id, seen: &Sighting<'_>, time: u64) -> bool {
        let now = self.stamp();
        let Some(slot) = self.slots.get_mut(id) else { return false };
        // The revision is checked too, because a retried write gets its original reply again.
        let is_current = seen.sent.is_some_and(|sent| sent > slot.changed)
            && seen.revision.is_none_or(|revision| revision >= slot.revision);
        if let Some(record) = slot.record.as_mut().filter(|record| record.entry.as_ref() == seen.entry) {
            if is_current {
                record.confirmed = time;
            }
            slot.revision = slot.revision.max(seen.revision.unwrap_or(0));
            return true;
        }
        let is_newer = match seen.revision {
            _ if is_current => true,
            Some(revision) if revision <= slot.revision && seen.sent.is_none_or(|sent| sent < slot.changed) => {
                return true;
            }
            Some(revision) => revision > slot.revision && !slot.is_undated,
            None => false,
        };
        // If the order is unclear, the next linearizable reply wins, even with a lower revision, because the cluster
        // may have been restored.
        slot.revision = if is_newer { seen.revision.unwrap_or(slot.revision) } else { 0 };
        slot.is_undated = !is_newer || seen.revision.is_none();
        slot.changed = now;
        let record = if is_newer { Some(Record { entry: seen.entry.cloned(), confirmed: time }) } else { None };
        self.set(id, record);
        self.evict();
        true
    }

    fn set(&mut self, id: &Id, record: Option<Record>) {
        let Some(slot) = self.slots.get_mut(id) else { return };
        let bytes = self.bytes.entry(id.0.clone()).or_default();
        *bytes = *bytes + size(id, record.as_ref()) - size(id, slot.record.as_ref());
        self.outdates_disk |= slot.record.is_some();
        if slot.record.is_some() || record.is_some() {
            self.dirty.insert(id.clone());
        }
        slot.record = record;
    }

    fn evict(&mut self) {
        while self.size() > MAX_BYTES {
            let largest = self.bytes.iter().max_by_key(|(_, bytes)| **bytes).map(|(scope, _)| scope);
            let candidates = self.slots.iter().filter(|(id, slot)| Some(&id.0) == largest && slot.record.is_some());
            let Some(id) = candidates.min_by_key(|(_, slot)| slot.used).map(|(id, _)| id.clone()) else { return };
            self.set(&id, None);
            self.slots.remove(&id);
        }
    }

    pub(super) fn size(&self) -> usize {
        self.bytes.values().sum()
    }

    pub(super) fn is_stored(&self) -> bool {
        self.dirty.is_empty() && !self.is_storing
    }

    pub(super) const fn outdates_disk(&self) -> bool {
        self.outdates_disk
    }

    /// Takes the pending changes. Must be followed by [`Self::end_storing`].
    pub(super) fn begin_storing(&mut self) -> Changes {
        self.is_storing = true;
        let record = |id: &Id| self.slots.get(id).and_then(|slot| slot.record.clone());
        let records = self.dirty.iter().map(|id| (id.clone(), record(id))).collect();
        self.dirty.clear();
        Changes { records, outdates_disk: std::mem::take(&mut self.outdates_disk) }
    }

    /// Marks the `failed` records as dirty again. The caller guarantees that the disk holds no stale value for them.
    pub(super) fn end_storing(&mut self, failed: Vec<(Id, Option<Record>)>) {
        self.is_storing = false;
        self.dirty.extend(failed.into_iter().filter(|(_, record)| record.is_some()).map(|(id, _)| id));
    }

    pub(super) fn records(&self) -> Vec<(Id, Option<Record>)> {
        let known = self.slots.iter().filter(|(_, slot)| slot.record.is_some());
        known.map(|(id, slot)| (id.clone(), slot.record.clone())).collect()
    }
}

pub(super) fn size(id: &Id, record: Option<&Record>) -> usize {
    record.map_or(0, |record| OVERHEAD + 2 * id.1.len() + record.entry.as_ref().map_or(0, |entry| entry.value.len()))
}
