//! The keys in byte order, their revisions, and the quota. Every change to a key goes through this module exactly once.

use super::history::KvGap;
use super::lease::{Lease, Leases};
use super::record::KvRecord;
use crate::history::History;
use crate::shares::{Usage, reduced_quota, share_of};
use imbl::OrdSet;
use longshore_wire::kv::{Condition, KvEntry, KvReply, KvRequest, MAX_KEY_BYTES, MAX_LIST_ENTRIES, MAX_VALUE_BYTES};
use longshore_wire::rights::{KeyScope, SiteKeys};
use longshore_wire::{Code, Failure};
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::num::NonZeroU64;
use std::ops::Bound;

/// The default limit on the total bytes of keys and values. Every control node holds them in memory.
pub const DEFAULT_KV_QUOTA_BYTES: u64 = 1024 * 1024 * 1024;
/// A listing stops after the entry that reaches this size, so that it fits into one message.
const MAX_LIST_BYTES: usize = 512 * 1024;

/// The keys with their values, leases and change history.
#[derive(Clone)]
pub(crate) struct Store {
    /// The current record of each key, in key order.
    entries: OrdSet<ByKey>,
    /// The revision of the last write; 0 before the first.
    revision: u64,
    /// The total size of all keys and values.
    bytes: u64,
    /// The part of `bytes` that is below the prefixes of each site, in all apps.
    site_bytes: Usage,
    /// The limit on `bytes`.
    quota: u64,
    /// The newest changes, for watches.
    history: History<KvRecord>,
    pub(super) leases: Leases,
}

impl Default for Store {
    fn default() -> Self {
        let history = History::new(0);
        let leases = Leases::default();
        Self {
            entries: OrdSet::new(),
            revision: 0,
            bytes: 0,
            site_bytes: Usage::default(),
            quota: DEFAULT_KV_QUOTA_BYTES,
            history,
            leases,
        }
    }
}

/// The record of an existing key, ordered and looked up by that key.
#[derive(Clone)]
struct ByKey(KvRecord);

impl Borrow<[u8]> for ByKey {
    fn borrow(&self) -> &[u8] {
        self.0.key_bytes()
    }
}

impl Ord for ByKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.key_bytes().cmp(other.0.key_bytes())
    }
}

impl PartialOrd for ByKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ByKey {}

impl Store {
    /// Applies a put or a delete. A writer with [`KeyScope::Site`] is held to its site's share.
    pub(crate) fn apply(&mut self, request: &KvRequest, scope: KeyScope) -> Result<KvReply, Failure> {
        match request {
            KvRequest::Put { key, value, lease, expect } => {
                self.check_expected(key, expect.as_ref())?;
                self.put(key, value, *lease, scope)
            }
            KvRequest::Delete { key, expect } => {
                self.check_expected(key, expect.as_ref())?;
                self.delete(key)
            }
            _ => Err(Failure::new(Code::Invalid, "a key-value write must be a put or a delete")),
        }
    }

    pub(super) fn put(
        &mut self,
        key: &str,
        value: &[u8],
        lease: Option<u64>,
        scope: KeyScope,
    ) -> Result<KvReply, Failure> {
        check_key(key)?;
        if value.len() > MAX_VALUE_BYTES {
            let message = format!("the value of '{key}' is {} bytes long; the limit is {MAX_VALUE_BYTES}", value.len());
            return Err(Failure::new(Code::TooLarge, message));
        }
        if let Some(lease) = lease {
            self.leases.check_attach(lease, key)?;
        }
        let old = self.record(key);
        let old_size = old.map_or(0, |old| old.size() as u64);
        let size = entry_size(key, value);
        let bytes = self.bytes - old_size + size;
        let site = site_of(key);
        if let Some(site) = site.filter(|_| scope == KeyScope::Site && size > old_size) {
            self.check_share(site, size - old_size)?;
        }
        if bytes > self.quota && bytes > self.bytes {
            let message = format!(
                "the key-value store is full: it would hold {bytes} bytes, the quota is {}; delete keys, or raise the quota with `longshore cluster quota`",
                self.quota
            );
            return Err(Failure::new(Code::TooLarge, message));
        }
        let created = old.map(KvRecord::created_revision);
        let old_lease = old.and_then(KvRecord::lease);
        self.bytes = bytes;
        self.site_bytes.add(site, size);
        self.site_bytes.subtract(site, old_size);
        self.revision += 1;
        self.reassign_lease(key, old_lease, lease);
        let revision = self.revision;
        let lease = lease.and_then(NonZeroU64::new);
        let record = KvRecord::written(revision, created.unwrap_or(revision), lease, key, value);
        self.history.push(record.clone());
        self.entries.insert(ByKey(record));
        Ok(KvReply::Written { revision, created: created.is_none() })
    }

    fn check_share(&self, site: &str, growth: u64) -> Result<(), Failure> {
        let held = self.site_bytes.of(site) + growth;
        let share = share_of(self.quota);
        if held <= share || self.bytes + growth <= reduced_quota(self.quota) {
            return Ok(());
        }
        let message = format!(
            "site '{site}' has used its share of the key-value store: it would hold {held} bytes, and may hold {share} once half of the quota is used; delete keys, or raise the quota with `longshore cluster quota`"
        );
        Err(Failure::new(Code::TooLarge, message))
    }

    /// Detaches a key from its old lease and attaches it to the new one.
    fn reassign_lease(&mut self, key: &str, old_lease: Option<u64>, new_lease: Option<u64>) {
        if old_lease == new_lease {
            return;
        }
        if let Some(before) = old_lease {
            self.leases.detach(before, key);
        }
        if let Some(after) = new_lease {
            self.leases.attach(after, key);
        }
    }

    pub(super) fn delete(&mut self, key: &str) -> Result<KvReply, Failure> {
        check_key(key)?;
        let existed = self.remove(key);
        Ok(KvReply::Deleted { revision: self.revision, existed })
    }

    /// Removes a key, and returns whether it existed.
    pub(super) fn remove(&mut self, key: &str) -> bool {
        let Some(ByKey(old)) = self.entries.remove(key.as_bytes()) else { return false };
        self.bytes -= old.size() as u64;
        self.site_bytes.subtract(site_of(key), old.size() as u64);
        self.revision += 1;
        self.reassign_lease(key, old.lease(), None);
        self.history.push(KvRecord::deleted(self.revision, old.lease().and_then(NonZeroU64::new), key));
        true
    }

    /// Fails with `Conflict` if the write's precondition does not hold for the key.
    fn check_expected(&self, key: &str, expect: Option<&Condition>) -> Result<(), Failure> {
        match expect.and_then(|condition| self.unmet_condition(key, condition)) {
            Some(unmet) => Err(Failure::new(Code::Conflict, unmet)),
            None => Ok(()),
        }
    }

    /// The number of keys.
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Looks up the current record of a key.
    pub(super) fn record(&self, key: &str) -> Option<&KvRecord> {
        self.entries.get(key.as_bytes()).map(|ByKey(record)| record)
    }

    /// The changes after revision `after`, or a gap if some were compacted.
    pub(crate) fn changes(&self, after: u64) -> Result<impl Iterator<Item = &KvRecord>, KvGap> {
        self.history.after(after).ok_or(KvGap { compacted: self.history.start() })
    }

    /// The revision of the newest compacted change.
    pub(crate) fn compacted(&self) -> u64 {
        self.history.start()
    }

    /// The total bytes of keys and values, and the quota.
    pub(crate) fn usage(&self) -> (u64, u64) {
        (self.bytes, self.quota)
    }

    /// Sets the limit on the total bytes of keys and values; `None` restores the default.
    pub(crate) fn set_quota(&mut self, bytes: Option<u64>) {
        self.quota = bytes.unwrap_or(DEFAULT_KV_QUOTA_BYTES);
    }

    pub(crate) fn get(&self, key: &str) -> Option<KvEntry> {
        self.record(key)?.entry()
    }

    /// Lists up to `limit` entries that start with `prefix` and sort after `after`, and returns whether more follow.
    /// With `site`, it skips the keys of other sites.
    pub(crate) fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        limit: u32,
        site: Option<&SiteKeys>,
    ) -> (Vec<KvEntry>, bool) {
        let from: Bound<&[u8]> = match after {
            Some(after) if after >= prefix => Bound::Excluded(after.as_bytes()),
            _ => Bound::Included(prefix.as_bytes()),
        };
        let limit = usize::try_from(limit.min(MAX_LIST_ENTRIES)).unwrap_or(usize::MAX);
        let mut bytes = 0;
        let mut entries = Vec::new();
        let mut records = self.entries.range::<_, [u8]>((from, Bound::Unbounded));
        while let Some(ByKey(record)) = records.next() {
            if !record.key_bytes().starts_with(prefix.as_bytes()) {
                break;
            }
            if let Some(site) = site.filter(|site| !site.can_read(record.key())) {
                let next = site.next_readable(record.key());
                records = self.entries.range::<_, [u8]>((Bound::Included(next.as_bytes()), Bound::Unbounded));
                continue;
            }
            if entries.len() == limit || bytes >= MAX_LIST_BYTES {
                return (entries, true);
            }
            bytes += record.size();
            entries.extend(record.entry());
        }
        (entries, false)
    }

    /// Iterates over all entries in key order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = KvEntry> {
        self.entries.iter().filter_map(|ByKey(record)| record.entry())
    }

    /// Restores an entry from a snapshot.
    pub(crate) fn restore(&mut self, entry: KvEntry) {
        let size = entry_size(&entry.key, &entry.value);
        self.bytes += size;
        self.site_bytes.add(site_of(&entry.key), size);
        self.reassign_lease(&entry.key, None, entry.lease);
        let lease = entry.lease.and_then(NonZeroU64::new);
        let KvEntry { key, value, revision, created_revision, .. } = entry;
        // A creation revision of 0 marks a deletion, so raise it even if the snapshot has 0.
        self.entries.insert(ByKey(KvRecord::written(revision, created_revision.max(1), lease, &key, &value)));
    }

    /// Restores the revision from a snapshot. The history starts after it.
    pub(crate) fn restore_revision(&mut self, revision: u64) {
        self.revision = revision;
        self.history = History::new(revision);
    }

    /// Restores a lease from a snapshot. Must be called before its keys are restored.
    pub(crate) fn restore_lease(&mut self, lease: Lease) {
        self.leases.insert(lease);
    }
}

/// The bytes that a key and its value count toward the quota.
fn entry_size(key: &str, value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64
}

/// The site of a key below `apps/APP/sites/SITE/`.
fn site_of(key: &str) -> Option<&str> {
    let (_app, key) = key.strip_prefix("apps/")?.split_once('/')?;
    Some(key.strip_prefix("sites/")?.split_once('/')?.0)
}

/// Checks that a key is not empty and is within the length limit.
pub(super) fn check_key(key: &str) -> Result<(), Failure> {
    match key.len() {
        0 => Err(Failure::new(Code::Invalid, "a key must not be empty")),
        1..=MAX_KEY_BYTES => Ok(()),
        length => {
            Err(Failure::new(Code::TooLarge, format!("the key is {length} bytes long; the limit is {MAX_KEY_BYTES}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(store: &mut Store, key: &str, value: &[u8]) -> Result<KvReply, Failure> {
        store.apply(&KvRequest::put(key, value), KeyScope::App)
    }

    #[test]
    fn quota_counts_keys_and_values_and_allows_freeing_space() {
        let mut store = Store { quota: 10, ..Store::default() };
        put(&mut store, "abc", b"1234567").unwrap();
        let error = put(&mut store, "b", b"").unwrap_err();
        assert_eq!(error.code, Code::TooLarge);
        assert!(error.message.contains("11 bytes") && error.message.contains("quota is 10"), "{error}");
        put(&mut store, "abc", b"123456").unwrap();
        put(&mut store, "b", b"").unwrap();
        store.apply(&KvRequest::delete("abc"), KeyScope::App).unwrap();
        assert_eq!(store.bytes, 1);
    }

    #[test]
    fn store_over_quota_still_accepts_smaller_values() {
        let mut store = Store::default();
        put(&mut store, "a", &[0; 100]).unwrap();
        store.quota = 10;
        put(&mut store, "a", &[0; 50]).unwrap();
        assert_eq!(put(&mut store, "a", &[0; 51]).unwrap_err().code, Code::TooLarge);
    }

    #[test]
    fn key_and_value_sizes_are_limited() {
        let mut store = Store::default();
        assert_eq!(put(&mut store, "", b"").unwrap_err().code, Code::Invalid);
        assert_eq!(put(&mut store, &"k".repeat(MAX_KEY_BYTES + 1), b"").unwrap_err().code, Code::TooLarge);
        put(&mut store, &"k".repeat(MAX_KEY_BYTES), &vec![0; MAX_VALUE_BYTES]).unwrap();
        assert_eq!(put(&mut store, "k", &vec![0; MAX_VALUE_BYTES + 1]).unwrap_err().code, Code::TooLarge);
    }

    #[test]
    fn listing_is_paginated_by_count_and_by_bytes() {
        let mut store = Store::default();
        for key in ["a/1", "a/2", "a/3", "b"] {
            put(&mut store, key, &vec![0; MAX_LIST_BYTES / 2]).unwrap();
        }
        let keys =
            |(entries, more): (Vec<KvEntry>, bool)| (entries.into_iter().map(|e| e.key).collect::<Vec<_>>(), more);
        assert_eq!(keys(store.list("a/", None, 10, None)), (vec!["a/1".into(), "a/2".into()], true));
        assert_eq!(keys(store.list("a/", Some("a/2"), 10, None)), (vec!["a/3".into()], false));
        assert_eq!(keys(store.list("a/", Some("a/"), 1, None)), (vec!["a/1".into()], true));
        assert_eq!(keys(store.list("", Some("a/3"), 1, None)), (vec!["b".into()], false));
        assert_eq!(keys(store.list("a/", Some("b"), 1, None)), (vec![], false));
        assert_eq!(keys(store.list("a/", None, 0, None)), (vec![], true));
    }

    #[test]
    fn listing_of_a_site_skips_other_sites() {
        let mut store = Store::default();
        for key in ["a", "sites/bonn/1", "sites/ulm/1", "sites/ulm2/1", "sites0"] {
            put(&mut store, key, b"").unwrap();
        }
        let list = |prefix, after, limit| {
            let (entries, more) = store.list(prefix, after, limit, Some(&SiteKeys::new("", Some("ulm"))));
            (entries.into_iter().map(|entry| entry.key).collect::<Vec<_>>().join(" "), more)
        };
        assert_eq!(list("", None, 9), ("a sites/ulm/1 sites0".into(), false));
        assert_eq!(list("", Some("a"), 1), ("sites/ulm/1".into(), true));
        assert_eq!(list("sites/", None, 1), ("sites/ulm/1".into(), false));
    }
}
