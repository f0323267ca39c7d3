//! Throttles brute-force attacks on secrets.
//!
//! The rejection of a wrong proof is delayed. Only a few rejections may be pending per credential and address, and at
//! that limit no further proof from there is checked. An address can therefore test about five secrets per second,
//! however many connections or tunnels it uses.
//!
//! An attacker cannot use this to lock out the legitimate holder of a credential: each address is counted separately,
//! and so is each node that is registered in the cluster.

use crate::admission::network_of;
use longshore_wire::NodeId;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Maximum pending rejections per credential and address, shared by all unregistered node ids.
const MAX_PENDING_UNKNOWN_NODES: usize = 16;
/// Maximum pending rejections per credential and address for one registered node.
const MAX_PENDING_PER_KNOWN_NODE: usize = 1;
/// Delay before a rejection, indexed by the number of rejections already pending. The longest delay is shorter than
/// the client's timeout for a message of the handshake.
const REJECTION_DELAYS: [Duration; 4] =
    [Duration::from_millis(500), Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(3)];

/// Identifies a source of proofs that is throttled separately.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ThrottleKey {
    credential: String,
    /// `None` if the link has no socket.
    address: Option<IpAddr>,
    /// Set only for a registered node, because anyone can make up a node id.
    node: Option<NodeId>,
}

impl ThrottleKey {
    pub(crate) fn new(credential: &str, address: Option<IpAddr>, node: Option<NodeId>) -> Self {
        Self { credential: credential.to_owned(), address: address.map(network_of), node }
    }
}

/// Counts wrong proofs whose rejection is pending. All connections of a node share one throttle through clones.
#[derive(Debug, Clone, Default)]
pub struct ProofThrottle(Arc<Mutex<HashMap<ThrottleKey, usize>>>);

impl ProofThrottle {
    /// Acquires a permit to check one proof. If the proof is wrong, the caller holds the permit until it sends the
    /// rejection. Returns `None` if the proof must not be checked now.
    pub(crate) fn try_acquire(&self, key: ThrottleKey) -> Option<ProofPermit> {
        let max_pending = if key.node.is_some() { MAX_PENDING_PER_KNOWN_NODE } else { MAX_PENDING_UNKNOWN_NODES };
        let mut pending = self.pending();
        let already_pending = pending.get(&key).copied().unwrap_or(0);
        if already_pending >= max_pending {
            return None;
        }
        pending.insert(key.clone(), already_pending + 1);
        Some(ProofPermit {
            throttle: self.clone(),
            key,
            rejection_delay: REJECTION_DELAYS[already_pending.min(REJECTION_DELAYS.len() - 1)],
        })
    }

    /// Locks the number of pending rejections per key.
    fn pending(&self) -> MutexGuard<'_, HashMap<ThrottleKey, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Permission to check one proof. Dropping it releases the permit.
#[derive(Debug)]
pub(crate) struct ProofPermit {
    throttle: ProofThrottle,
    key: ThrottleKey,
    /// How long to delay the rejection if the proof is wrong.
    pub(crate) rejection_delay: Duration,
}

impl Drop for ProofPermit {
    fn drop(&mut self) {
        let mut pending = self.throttle.pending();
        match pending.get_mut(&self.key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(pending.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proofs_are_throttled_per_credential_and_address() {
        let throttle = ProofThrottle::default();
        let address = |last_octet: u8| Some(IpAddr::from([10, 0, 0, last_octet]));
        let acquire = |credential: &str, last_octet, node| {
            throttle.try_acquire(ThrottleKey::new(credential, address(last_octet), node))
        };
        let permits: Vec<_> = (0..100).filter_map(|_| acquire("worker", 1, None)).collect();
        assert_eq!(permits.len(), MAX_PENDING_UNKNOWN_NODES);
        assert_eq!(
            (permits[0].rejection_delay, permits[9].rejection_delay),
            (REJECTION_DELAYS[0], REJECTION_DELAYS[3])
        );
        let known = Some(NodeId::from_u128(7));
        for (credential, last_octet, node) in [("control", 1, None), ("worker", 2, None), ("worker", 1, known)] {
            let permit = acquire(credential, last_octet, node).expect("each key is throttled separately");
            assert_eq!(permit.rejection_delay, REJECTION_DELAYS[0]);
        }
        drop(permits);
        assert!(throttle.pending().is_empty());
    }
}
