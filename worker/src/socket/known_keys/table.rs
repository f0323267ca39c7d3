//! What is known of each key, and which reply may change that. Pure.
//!
//! Replies overtake each other, and local reads and watches lag. So a reply replaces a value only if it is surely newer:
//! by its revision, or since it is linearizable and was asked for after the last change. In doubt the key is forgotten.

use longshore_wire::kv::{Consistency, KvChange, KvEntry, KvReply, KvRequest, TxnOp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// For all apps. Beyond it, the app with the largest share loses the key that it has not read for the longest time.
pub(super) const MAX_BYTES: usize = 16 << 20;
/// Counted for each key, which limits their number too.
const OVERHEAD: usize = 1024;
/// Twice what fits, so that keys without a value push out no other.
const MAX_SLOTS: usize = 2 * MAX_BYTES / OVERHEAD;

/// An app, and the revision at which an app of that name was last removed.
pub(in crate::socket) type Scope = (String, u64);
pub(super) type Id = (Scope, String);
/// Orders requests and changes within this process.
pub(in crate::socket) type Stamp = u64;

/// As it is stored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    /// None if the key is absent.
    entry: Option<KvEntry>,
    /// When the cluster last said so, in Unix seconds.
    confirmed: u64,
}

#[derive(Default)]
pub(super) struct Table {
    pub(super) is_loaded: bool,
    slots: BTreeMap<Id, Slot>,
    bytes: BTreeMap<Scope, usize>,
    clock: Stamp,
    /// The keys that differ from the disk, and whether it may hold an old value of one.
    dirty: BTreeSet<Id>,
    outdates_disk: bool,
    is_storing: bool,
}

#[derive(Default)]
struct Slot {
    record: Option<Record>,
    /// Whatever has a lower revision is older.
    revision: u64,
    /// The key was seen absent at an unknown revision, so a higher one need not be newer.
    is_undated: bool,
    changed: Stamp,
    used: Stamp,
}

/// What a reply says of one key.
struct Sighting<'a> {
    entry: Option<&'a KvEntry>,
    revision: Option<u64>,
    /// When it was asked for, if it is linearizable.
    sent: Option<Stamp>,
}

/// What the disk lacks.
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
            // What was learned while the disk kept us waiting is newer.
            if !self.slots.contains_key(&id) {
                *self.bytes.entry(id.0.clone()).or_default() += size(&id, Some(&record));
                let revision = record.entry.as_ref().map(|entry| entry.revision);
                let (revision, is_undated) = (revision.unwrap_or(0), revision.is_none());
                self.slots.insert(id, Slot { record: Some(record), revision, is_undated, ..Slot::default() });
            }
        }
        self.is_loaded = true;
    }

    /// The entry or its absence, and when that was confirmed.
    pub(super) fn get(&mut self, id: &Id) -> Option<(Option<KvEntry>, u64)> {
        let now = self.stamp();
        let slot = self.slots.get_mut(id)?;
        slot.used = now;
        slot.record.as_ref().map(|record| (record.entry.clone(), record.confirmed))
    }

    /// Follows a key from now on: before it is read, so that a write meanwhile is seen. Gives the read's stamp.
    pub(super) fn expect(&mut self, id: &Id) -> Stamp {
        if self.slots.len() >= MAX_SLOTS {
            self.slots.retain(|_, slot| slot.record.is_some());
        }
        let now = self.stamp();
        self.slots.entry(id.clone()).or_default().used = now;
        now
    }

    /// Takes the reply to a linearizable read.
    pub(super) fn confirm(&mut self, id: &Id, entry: Option<&KvEntry>, sent: Stamp, time: u64) {
        self.see(id, &Sighting { entry, revision: entry.map(|entry| entry.revision), sent: Some(sent) }, time);
    }

    /// Takes any reply. Says whether it concerns a key of the copy.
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
                // Of several operations on a key, the last one tells how it was left.
                let last = branch.iter().zip(&reply.results).filter_map(|it| Some((it.0.key()?, it)));
                for (key, operation) in BTreeMap::from_iter(last) {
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
                let last = entries.last().filter(|_| *more);
                let is_listed = |key: &String| Some(key) > after.as_ref() && last.is_none_or(|last| *key <= last.key);
                for key in Vec::from_iter(keys.filter(is_listed)) {
                    let entry = entries.binary_search_by(|entry| entry.key.cmp(&key)).ok().map(|at| &entries[at]);
                    see(self, &key, entry, Some(*revision), if_linearizable(consistency));
                }
            }
            (_, KvReply::Changes { changes, .. }) => changes.iter().for_each(|change| match change {
                KvChange::Put(entry) => see(self, &entry.key, Some(entry), None, None),
                KvChange::Delete { key, revision, .. } => see(self, key, None, Some(*revision), None),
            }),
            _ => {}
        }
        is_concerned
    }

    /// The entry that a write has left, if the key is followed.
    fn written(
        &self,
        scope: &Scope,
        (key, value, lease): (&str, &[u8], Option<u64>),
        reply: &KvReply,
    ) -> Option<KvEntry> {
        let (slot, &KvReply::Written { revision, created }) =
            (self.slots.get(&(scope.clone(), key.to_owned()))?, reply)
        else {
            return None;
        };
        let before = slot.record.as_ref().and_then(|record| record.entry.as_ref()).filter(|_| !created);
        let created_revision = before.map_or(revision, |entry| entry.created_revision);
        Some(KvEntry { key: key.to_owned(), value: value.to_vec(), revision, created_revision, lease })
    }

    fn see(&mut self, id: &Id, seen: &Sighting<'_>, time: u64) -> bool {
        let now = self.stamp();
        let Some(slot) = self.slots.get_mut(id) else { return false };
        // A repeated write gets its first reply again.
        let is_current =
            seen.sent.is_some_and(|sent| sent > slot.changed) && seen.revision.is_none_or(|it| it >= slot.revision);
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
        // In doubt, the next linearizable reply decides, even with a lower revision: the cluster may have been restored.
        slot.revision = if is_newer { seen.revision.unwrap_or(slot.revision) } else { 0 };
        (slot.is_undated, slot.changed) = (!is_newer || seen.revision.is_none(), now);
        self.set(id, is_newer.then(|| Record { entry: seen.entry.cloned(), confirmed: time }));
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

    /// Must be followed by [`Self::end_storing`].
    pub(super) fn begin_storing(&mut self) -> Changes {
        self.is_storing = true;
        let record = |id: &Id| self.slots.get(id).and_then(|slot| slot.record.clone());
        let records = self.dirty.iter().map(|id| (id.clone(), record(id))).collect();
        self.dirty.clear();
        Changes { records, outdates_disk: std::mem::take(&mut self.outdates_disk) }
    }

    /// `failed` are to be stored again. The disk holds no old value of them.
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
