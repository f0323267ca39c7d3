//! The in-memory table of the key cache, and the rules by which replies update it. No I/O.
//!
//! Replies can be reordered, and local reads and watches can lag. A reply therefore replaces a value only if it is
//! certainly newer: it has a higher revision, or it is linearizable and was requested after the last change. If the
//! order is unclear, the cached value is dropped.

use longshore_wire::kv::{Consistency, KvChange, KvEntry, KvReply, KvRequest, TxnOp};
use longshore_wire::rights::SiteKeys;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Size limit for all apps together. Beyond it, the least recently read key of the largest app is evicted.
pub(super) const MAX_CACHE_BYTES: usize = 16 << 20;
/// Added to the size of every key, which also limits the number of keys.
const KEY_OVERHEAD_BYTES: usize = 1024;
/// Limit for tracked keys. It is twice the number that fit, so that keys without a value never displace others.
const MAX_TRACKED_KEYS: usize = 2 * MAX_CACHE_BYTES / KEY_OVERHEAD_BYTES;

/// An app's name, and the revision at which an app of that name was last removed.
pub(in crate::socket) type Scope = (String, u64);
/// Identifies a cached key: the app's scope and the key's name.
pub(super) type CacheKey = (Scope, String);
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

/// The in-memory key cache of all apps, and which of its entries differ from the disk.
#[derive(Default)]
pub(super) struct CacheTable {
    /// Whether the records that an earlier worker process persisted have been loaded.
    pub(super) is_loaded: bool,
    keys: BTreeMap<CacheKey, KeyState>,
    bytes_by_scope: BTreeMap<Scope, usize>,
    /// The logical clock that issues stamps.
    clock: Stamp,
    /// The keys that differ from the disk.
    dirty: BTreeSet<CacheKey>,
    /// Whether the disk may hold a stale value for one of the dirty keys.
    disk_is_stale: bool,
    is_persisting: bool,
}

/// The cached value of a tracked key, and the metadata for ordering updates to it.
#[derive(Default)]
struct KeyState {
    /// The cached value. `None` if the key is tracked but nothing is cached for it.
    record: Option<Record>,
    /// An update with a lower revision is older than the cached value.
    revision: u64,
    /// The key was seen absent at an unknown revision, so an update with a higher revision is not necessarily newer.
    is_revision_unknown: bool,
    /// The logical time at which the cached value was last updated.
    changed_at: Stamp,
    /// The logical time at which the key was last read, which determines the eviction order.
    used_at: Stamp,
}

/// The state of one key according to a reply.
struct KeyUpdate<'a> {
    /// The key's value. `None` if the key does not exist.
    entry: Option<&'a KvEntry>,
    /// The store revision at which the key had this state, if the reply contains it.
    revision: Option<u64>,
    /// When the request was sent. Set only for linearizable requests.
    sent_at: Option<Stamp>,
}

/// The changes that have not been written to disk.
pub(super) struct Changes {
    /// The changed keys with their new values. `None` removes a key from the disk.
    pub(super) records: Vec<(CacheKey, Option<Record>)>,
    /// Whether the disk may hold a stale value for one of these keys.
    pub(super) disk_is_stale: bool,
}

impl CacheTable {
    pub(super) const fn next_stamp(&mut self) -> Stamp {
        self.clock += 1;
        self.clock
    }

    pub(super) fn load(&mut self, records: Vec<(CacheKey, Record)>) {
        for (id, record) in records {
            // Anything that was cached while the disk was being read is newer.
            if !self.keys.contains_key(&id) {
                *self.bytes_by_scope.entry(id.0.clone()).or_default() += record_size(&id, Some(&record));
                let revision = record.entry.as_ref().map(|entry| entry.revision);
                let is_revision_unknown = revision.is_none();
                let revision = revision.unwrap_or(0);
                self.keys.insert(
                    id,
                    KeyState { record: Some(record), revision, is_revision_unknown, ..KeyState::default() },
                );
            }
        }
        self.is_loaded = true;
    }

    /// Returns the cached entry (`None` if the key is known not to exist), and when it was last confirmed.
    pub(super) fn get(&mut self, id: &CacheKey) -> Option<(Option<KvEntry>, u64)> {
        let now = self.next_stamp();
        let state = self.keys.get_mut(id)?;
        state.used_at = now;
        state.record.as_ref().map(|record| (record.entry.clone(), record.confirmed))
    }

    /// Starts tracking a key, and returns the stamp for its read. Call this before sending the read, so that a
    /// concurrent write is noticed.
    pub(super) fn track(&mut self, id: &CacheKey) -> Stamp {
        if self.keys.len() >= MAX_TRACKED_KEYS {
            self.keys.retain(|_, state| state.record.is_some());
        }
        let now = self.next_stamp();
        self.keys.entry(id.clone()).or_default().used_at = now;
        now
    }

    /// Applies the reply to a linearizable read.
    pub(super) fn apply_read(&mut self, id: &CacheKey, entry: Option<&KvEntry>, sent_at: Stamp, now_s: u64) {
        self.apply_update(
            id,
            &KeyUpdate { entry, revision: entry.map(|entry| entry.revision), sent_at: Some(sent_at) },
            now_s,
        );
    }

    /// Applies the reply to any request. Returns whether it affects a tracked key.
    pub(super) fn apply_reply(
        &mut self,
        (scope, site_keys): (&Scope, Option<&SiteKeys>),
        exchange: (&KvRequest, &KvReply),
        sent_at: Stamp,
        now_s: u64,
    ) -> bool {
        if self.keys.is_empty() {
            return false;
        }
        let mut is_affected = false;
        let mut update = |this: &mut Self, key: &str, entry: Option<&KvEntry>, revision: Option<u64>, sent_at| {
            let revision = entry.map(|entry| entry.revision).or(revision);
            is_affected |=
                this.apply_update(&(scope.clone(), key.to_owned()), &KeyUpdate { entry, revision, sent_at }, now_s);
        };
        let if_linearizable =
            |consistency: &Consistency| (*consistency == Consistency::Linearizable).then_some(sent_at);
        match exchange {
            (KvRequest::Get { key, consistency }, KvReply::Entry(entry)) => {
                update(self, key, entry.as_ref(), None, if_linearizable(consistency));
            }
            (KvRequest::GetMany { keys, consistency }, KvReply::Txn(reply)) => {
                for (key, result) in keys.iter().zip(&reply.results) {
                    if let KvReply::Entry(entry) = result {
                        update(self, key, entry.as_ref(), Some(reply.revision), if_linearizable(consistency));
                    }
                }
            }
            (KvRequest::Put { key, value, lease, .. }, reply) => {
                let entry = self.entry_after_put(scope, (key, value, *lease), reply);
                update(self, key, entry.as_ref(), None, Some(sent_at));
            }
            (KvRequest::Delete { key, .. }, KvReply::Deleted { revision, .. }) => {
                update(self, key, None, Some(*revision), Some(sent_at));
            }
            (KvRequest::Txn(txn), KvReply::Txn(reply)) => {
                let branch = if reply.unmet.is_none() { &txn.then } else { &txn.otherwise };
                // If there are several operations on one key, the last determines its final state.
                let operations =
                    branch.iter().zip(&reply.results).filter_map(|(op, result)| Some((op.key()?, (op, result))));
                for (key, operation) in BTreeMap::from_iter(operations) {
                    let entry = match operation {
                        (TxnOp::Put { value, lease, .. }, result) => {
                            self.entry_after_put(scope, (key, value, *lease), result)
                        }
                        (_, KvReply::Entry(entry)) => entry.clone(),
                        _ => None,
                    };
                    update(self, key, entry.as_ref(), Some(reply.revision), Some(sent_at));
                }
            }
            (KvRequest::List { prefix, after, consistency, .. }, KvReply::Entries { entries, more, revision }) => {
                let keys = self.keys.range((scope.clone(), prefix.clone())..).map(|(id, _)| id);
                let keys = keys.take_while(|id| id.0 == *scope && id.1.starts_with(prefix)).map(|id| id.1.clone());
                let last = if *more { entries.last() } else { None };
                let is_listed = |key: &String| Some(key) > after.as_ref() && last.is_none_or(|last| *key <= last.key);
                // A listing says nothing about the keys that it hides.
                let is_visible = |key: &String| site_keys.is_none_or(|site| site.can_read(key));
                for key in Vec::from_iter(keys.filter(is_listed).filter(is_visible)) {
                    let entry = entries.binary_search_by(|entry| entry.key.cmp(&key)).ok().map(|index| &entries[index]);
                    update(self, &key, entry, Some(*revision), if_linearizable(consistency));
                }
            }
            (_, KvReply::Changes { changes, .. }) => {
                for change in changes {
                    match change {
                        KvChange::Put(entry) => update(self, &entry.key, Some(entry), None, None),
                        KvChange::Delete { key, revision, .. } => update(self, key, None, Some(*revision), None),
                    }
                }
            }
            _ => {}
        }
        is_affected
    }

    /// Reconstructs the entry that a put has produced, if the key is tracked.
    fn entry_after_put(
        &self,
        scope: &Scope,
        (key, value, lease): (&str, &[u8], Option<u64>),
        reply: &KvReply,
    ) -> Option<KvEntry> {
        let state = self.keys.get(&(scope.clone(), key.to_owned()))?;
        let &KvReply::Written { revision, created } = reply else { return None };
        let previous = if created { None } else { state.record.as_ref().and_then(|record| record.entry.as_ref()) };
        let created_revision = previous.map_or(revision, |entry| entry.created_revision);
        Some(KvEntry { key: key.to_owned(), value: value.to_vec(), revision, created_revision, lease })
    }

    /// Applies an update to a tracked key if it is certainly newer. Returns whether the key is tracked.
    fn apply_update(&mut self, id: &CacheKey, update: &KeyUpdate<'_>, now_s: u64) -> bool {
        let now = self.next_stamp();
        let Some(state) = self.keys.get_mut(id) else { return false };
        // The revision is checked too, because a retried write gets its original reply again.
        let is_current = update.sent_at.is_some_and(|sent_at| sent_at > state.changed_at)
            && update.revision.is_none_or(|revision| revision >= state.revision);
        if let Some(record) = state.record.as_mut().filter(|record| record.entry.as_ref() == update.entry) {
            if is_current {
                record.confirmed = now_s;
            }
            state.revision = state.revision.max(update.revision.unwrap_or(0));
            return true;
        }
        let is_newer = match update.revision {
            _ if is_current => true,
            Some(revision)
                if revision <= state.revision && update.sent_at.is_none_or(|sent_at| sent_at < state.changed_at) =>
            {
                return true;
            }
            Some(revision) => revision > state.revision && !state.is_revision_unknown,
            None => false,
        };
        // If the order is unclear, the next linearizable reply wins, even with a lower revision, because the cluster
        // may have been restored.
        state.revision = if is_newer { update.revision.unwrap_or(state.revision) } else { 0 };
        state.is_revision_unknown = !is_newer || update.revision.is_none();
        state.changed_at = now;
        let record = if is_newer { Some(Record { entry: update.entry.cloned(), confirmed: now_s }) } else { None };
        self.set(id, record);
        self.evict();
        true
    }

    /// Replaces a tracked key's cached value, updates the size accounting, and marks the key as dirty.
    fn set(&mut self, id: &CacheKey, record: Option<Record>) {
        let Some(state) = self.keys.get_mut(id) else { return };
        let bytes = self.bytes_by_scope.entry(id.0.clone()).or_default();
        *bytes = *bytes + record_size(id, record.as_ref()) - record_size(id, state.record.as_ref());
        self.disk_is_stale |= state.record.is_some();
        if state.record.is_some() || record.is_some() {
            self.dirty.insert(id.clone());
        }
        state.record = record;
    }

    /// Evicts the least recently read keys of the largest app until the cache fits into its size limit.
    fn evict(&mut self) {
        while self.total_bytes() > MAX_CACHE_BYTES {
            let largest = self.bytes_by_scope.iter().max_by_key(|(_, bytes)| **bytes).map(|(scope, _)| scope);
            let candidates = self.keys.iter().filter(|(id, state)| Some(&id.0) == largest && state.record.is_some());
            let Some(id) = candidates.min_by_key(|(_, state)| state.used_at).map(|(id, _)| id.clone()) else { return };
            self.set(&id, None);
            self.keys.remove(&id);
        }
    }

    pub(super) fn total_bytes(&self) -> usize {
        self.bytes_by_scope.values().sum()
    }

    /// Whether all changes have been written to disk.
    pub(super) fn is_persisted(&self) -> bool {
        self.dirty.is_empty() && !self.is_persisting
    }

    pub(super) const fn disk_is_stale(&self) -> bool {
        self.disk_is_stale
    }

    /// Takes the pending changes. Must be followed by [`Self::finish_persist`].
    pub(super) fn start_persist(&mut self) -> Changes {
        self.is_persisting = true;
        let record = |id: &CacheKey| self.keys.get(id).and_then(|state| state.record.clone());
        let records = self.dirty.iter().map(|id| (id.clone(), record(id))).collect();
        self.dirty.clear();
        Changes { records, disk_is_stale: std::mem::take(&mut self.disk_is_stale) }
    }

    /// Marks the `failed` records as dirty again. The caller guarantees that the disk holds no stale value for them.
    pub(super) fn finish_persist(&mut self, failed: Vec<(CacheKey, Option<Record>)>) {
        self.is_persisting = false;
        self.dirty.extend(failed.into_iter().filter(|(_, record)| record.is_some()).map(|(id, _)| id));
    }

    /// Returns all keys that have a cached value, with those values.
    pub(super) fn records(&self) -> Vec<(CacheKey, Option<Record>)> {
        let cached = self.keys.iter().filter(|(_, state)| state.record.is_some());
        cached.map(|(id, state)| (id.clone(), state.record.clone())).collect()
    }
}

/// Returns the number of bytes that a cached value counts against the cache's size limit.
pub(super) fn record_size(id: &CacheKey, record: Option<&Record>) -> usize {
    record.map_or(0, |record| {
        KEY_OVERHEAD_BYTES + 2 * id.1.len() + record.entry.as_ref().map_or(0, |entry| entry.value.len())
    })
}
