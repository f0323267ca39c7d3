//! Reads and settings of the key-value store.

use crate::kv::{KvGap, KvRecord, Lease};
use crate::machine::State;
use crate::outcome::{Outcome, Reply};
use longshore_wire::kv::KvEntry;
use longshore_wire::rights::SiteKeys;
use longshore_wire::{Code, Failure};
use std::sync::Arc;

/// The smallest allowed quota: enough for one key and value of maximum size.
const MIN_QUOTA_BYTES: u64 = 2 * 1024 * 1024;

impl State {
    /// The revision of the last write to the key-value store; 0 before the first.
    pub fn kv_revision(&self) -> u64 {
        self.kv.revision()
    }

    /// Reads a key from this replica, which may be stale.
    pub fn kv_get(&self, key: &str) -> Option<KvEntry> {
        self.kv.get(key)
    }

    /// Lists the keys that start with `prefix` and sort after `after`, in byte order, and returns whether more follow.
    ///
    /// The result is limited by `limit`, by [`longshore_wire::kv::MAX_LIST_ENTRIES`], and by the size of one message.
    pub fn kv_list(&self, prefix: &str, after: Option<&str>, limit: u32) -> (Vec<KvEntry>, bool) {
        self.kv_list_for(None, prefix, after, limit)
    }

    /// Like [`State::kv_list`], but skips the keys that `site` may not read.
    pub fn kv_list_for(
        &self,
        site: Option<&SiteKeys>,
        prefix: &str,
        after: Option<&str>,
        limit: u32,
    ) -> (Vec<KvEntry>, bool) {
        self.kv.list(prefix, after, limit, site)
    }

    /// The changes of the key-value store after a revision, oldest first, without gaps.
    ///
    /// # Errors
    /// If some of the changes were compacted, or predate the snapshot from which this node started.
    pub fn kv_changes(&self, after: u64) -> Result<impl Iterator<Item = &KvRecord>, KvGap> {
        self.kv.changes(after)
    }

    /// The revision of the newest compacted change.
    pub fn kv_compacted(&self) -> u64 {
        self.kv.compacted()
    }

    /// The total bytes of keys and values in the key-value store, and its quota.
    pub fn kv_usage(&self) -> (u64, u64) {
        self.kv.usage()
    }

    /// Iterates over all leases, each with its number of keys.
    pub fn leases(&self) -> impl Iterator<Item = (Lease, usize)> {
        self.kv.leases()
    }

    /// Looks up a lease and its keys.
    pub fn lease(&self, id: u64) -> Option<(Lease, impl Iterator<Item = &str>)> {
        self.kv.lease(id)
    }

    /// Sets the limit on the total bytes of keys and values; `None` restores the default.
    pub(crate) fn set_quota(&mut self, bytes: Option<u64>) -> Outcome {
        if bytes.is_some_and(|bytes| bytes < MIN_QUOTA_BYTES) {
            let message = format!("the quota of the key-value store must be at least {MIN_QUOTA_BYTES} bytes");
            return Err(Failure::new(Code::Invalid, message));
        }
        if let Some(cluster) = &mut self.nodes_mut().cluster {
            Arc::make_mut(cluster).kv_quota = bytes;
        }
        self.update_quotas();
        Ok(Reply::Done)
    }

    /// Sets the cluster-wide limit of key-value writes per second; `None` removes the limit.
    pub(crate) fn set_write_limit(&mut self, writes: Option<u32>) -> Outcome {
        if writes == Some(0) {
            return Err(Failure::new(
                Code::Invalid,
                "a write limit of 0 would reject every write; set at least 1 per second, or `off` for no limit",
            ));
        }
        if let Some(cluster) = &mut self.nodes_mut().cluster {
            Arc::make_mut(cluster).kv_write_limit = writes;
        }
        Ok(Reply::Done)
    }
}
