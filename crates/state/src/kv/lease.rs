//! Leases, whose attached keys are deleted unless the lease is renewed.
//!
//! This module has no clock. The leader measures the time since the last renewal and proposes to revoke the lease,
//! passing the renewal count that it has seen. If another renewal was applied in between, the lease survives.

use super::store::Store;
use crate::outcome::{Outcome, Reply};
use imbl::{OrdMap, OrdSet};
use longshore_wire::rights::KeyScope;
use longshore_wire::{Code, Failure, NodeId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Minimum time to live of a lease.
pub const MIN_TTL_MS: u64 = 1_000;
/// Maximum time to live of a lease.
pub const MAX_TTL_MS: u64 = 24 * 60 * 60 * 1_000;
const MAX_LEASES: usize = 65_536;
/// The share of one worker, which limits its tasks with [`KeyScope::Site`].
const MAX_LEASES_PER_WORKER: usize = MAX_LEASES / 8;
/// The leases that those tasks leave to all other callers.
const RESERVED_LEASES: usize = 1024;
/// Maximum number of keys per lease. Bounds the work of revoking a lease, which deletes all its keys in one command.
const MAX_KEYS_PER_LEASE: usize = 10_000;

/// A lease to which keys can be attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub id: u64,
    /// The time to live without a renewal, in milliseconds.
    pub ttl_ms: u64,
    /// How many times the lease has been renewed.
    pub renewals: u64,
    /// When it was granted or last renewed, in Unix milliseconds, for the next leader. From feature level 14.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewed_ms: Option<u64>,
    /// The worker whose task was granted the lease. From feature level 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker: Option<NodeId>,
}

/// A lease with the keys that are attached to it.
#[derive(Clone)]
struct LeaseEntry {
    lease: Lease,
    keys: OrdSet<Arc<str>>,
}

/// All key-value leases.
#[derive(Clone, Default)]
pub(super) struct Leases {
    by_id: OrdMap<u64, LeaseEntry>,
    /// How many leases each worker holds.
    counts: OrdMap<NodeId, usize>,
}

impl Leases {
    pub(super) fn insert(&mut self, lease: Lease) {
        self.by_id.insert(lease.id, LeaseEntry { lease, keys: OrdSet::new() });
        if let Some(worker) = lease.worker {
            *self.counts.entry(worker).or_default() += 1;
        }
    }

    fn remove(&mut self, id: u64) {
        let Some(worker) = self.by_id.remove(&id).and_then(|entry| entry.lease.worker) else { return };
        if let Some(count @ 2..) = self.counts.remove(&worker) {
            self.counts.insert(worker, count - 1);
        }
    }

    /// Checks that `key` can be attached to this lease.
    pub(super) fn check_attach(&self, lease: u64, key: &str) -> Result<(), Failure> {
        let entry = self.by_id.get(&lease).ok_or_else(|| lease_not_found(lease))?;
        if entry.keys.len() >= MAX_KEYS_PER_LEASE && !entry.keys.contains(key) {
            let message = format!(
                "cannot attach the key: lease {lease} has reached the limit of {MAX_KEYS_PER_LEASE} keys; grant another lease"
            );
            return Err(Failure::new(Code::TooLarge, message));
        }
        Ok(())
    }

    /// Adds a key to the set of keys that are deleted with this lease.
    pub(super) fn attach(&mut self, lease: u64, key: &str) {
        if let Some(entry) = self.by_id.get_mut(&lease) {
            entry.keys.insert(Arc::from(key));
        }
    }

    pub(super) fn detach(&mut self, lease: u64, key: &str) {
        if let Some(entry) = self.by_id.get_mut(&lease) {
            entry.keys.remove(key);
        }
    }
}

impl Store {
    /// Iterates over all leases in id order, each with its number of keys.
    pub(crate) fn leases(&self) -> impl Iterator<Item = (Lease, usize)> {
        self.leases.by_id.values().map(|entry| (entry.lease, entry.keys.len()))
    }

    /// Looks up a lease and its keys.
    pub(crate) fn lease(&self, id: u64) -> Option<(Lease, impl Iterator<Item = &str>)> {
        let entry = self.leases.by_id.get(&id)?;
        Some((entry.lease, entry.keys.iter().map(AsRef::as_ref)))
    }

    /// Creates a lease with this id and time to live.
    pub(crate) fn grant(
        &mut self,
        id: u64,
        (ttl_ms, renewed_ms): (u64, Option<u64>),
        worker: Option<NodeId>,
        scope: KeyScope,
    ) -> Outcome {
        if !(MIN_TTL_MS..=MAX_TTL_MS).contains(&ttl_ms) {
            let message = format!("the lease TTL must be between 1 second and 24 hours, not {ttl_ms} ms");
            return Err(Failure::new(Code::Invalid, message));
        }
        let own = worker.and_then(|worker| self.leases.counts.get(&worker));
        let (count, limit, whose) = match own {
            _ if scope == KeyScope::App => (self.leases.by_id.len(), MAX_LEASES, ""),
            Some(&own) if own >= MAX_LEASES_PER_WORKER => (own, MAX_LEASES_PER_WORKER, " for one worker"),
            _ => (self.leases.by_id.len(), MAX_LEASES - RESERVED_LEASES, " for sites"),
        };
        if count >= limit {
            let message = format!(
                "cannot grant the lease: the limit of {limit} leases{whose} is reached; revoke unused ones, or share leases between keys"
            );
            return Err(Failure::new(Code::TooLarge, message));
        }
        self.leases.insert(Lease { id, ttl_ms, renewals: 0, renewed_ms, worker });
        Ok(Reply::Lease { lease: id, ttl_ms })
    }

    /// Counts a renewal of a lease, which makes the leader restart its expiry timer.
    pub(crate) fn renew(&mut self, id: u64, renewed_ms: Option<u64>) -> Outcome {
        let entry = self.leases.by_id.get_mut(&id).ok_or_else(|| lease_not_found(id))?;
        entry.lease.renewals += 1;
        entry.lease.renewed_ms = renewed_ms;
        Ok(Reply::Lease { lease: id, ttl_ms: entry.lease.ttl_ms })
    }

    /// Revokes a lease and deletes its keys. If `renewals` is set, fails unless it equals the lease's renewal count.
    pub(crate) fn revoke(&mut self, id: u64, renewals: Option<u64>) -> Outcome {
        let entry = self.leases.by_id.get(&id).ok_or_else(|| lease_not_found(id))?;
        if renewals.is_some_and(|seen| seen != entry.lease.renewals) {
            let message = format!("cannot revoke lease {id}: it was renewed in the meantime");
            return Err(Failure::new(Code::Conflict, message));
        }
        let keys = entry.keys.clone();
        for key in &keys {
            self.remove(key);
        }
        self.leases.remove(id);
        Ok(Reply::LeaseEnded { keys: u32::try_from(keys.len()).unwrap_or(u32::MAX) })
    }
}

fn lease_not_found(lease: u64) -> Failure {
    Failure::new(
        Code::NotFound,
        format!(
            "there is no lease {lease}; if it expired or was revoked, its keys were deleted. Create another one with `longshore kv lease grant`"
        ),
    )
}
