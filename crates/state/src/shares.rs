//! The share of a quota that a flow with narrow rights gets, so that one site cannot use up what all sites need.

use imbl::OrdMap;
use std::sync::Arc;

/// A share is this fraction (1/N) of its quota.
const SHARE_DIVISOR: u64 = 16;

/// The bytes that an owner may hold however much the others use.
pub(crate) const fn share_of(quota: u64) -> u64 {
    quota / SHARE_DIVISOR
}

/// The quota as it applies to an owner above its share. The rest is left to the others.
pub(crate) const fn reduced_quota(quota: u64) -> u64 {
    quota / 2
}

/// The bytes that each site or worker holds.
#[derive(Clone, Default)]
pub(crate) struct Usage(OrdMap<Arc<str>, u64>);

impl Usage {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|(owner, bytes)| (&**owner, *bytes))
    }

    pub(crate) fn of(&self, owner: &str) -> u64 {
        self.0.get(owner).copied().unwrap_or(0)
    }

    pub(crate) fn add(&mut self, owner: Option<&str>, bytes: u64) {
        let Some(owner) = owner.filter(|_| bytes > 0) else { return };
        match self.0.get_mut(owner) {
            Some(held) => *held += bytes,
            None => drop(self.0.insert(owner.into(), bytes)),
        }
    }

    pub(crate) fn subtract(&mut self, owner: Option<&str>, bytes: u64) {
        let Some(owner) = owner else { return };
        match self.0.get_mut(owner) {
            Some(held) if *held > bytes => *held -= bytes,
            _ => drop(self.0.remove(owner)),
        }
    }
}
