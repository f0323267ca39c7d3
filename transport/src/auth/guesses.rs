//! Throttles brute-force attacks on secrets.
//!
//! The rejection of a wrong proof is delayed. Only a few rejections may be pending per credential and address, and at
//! that limit no further proof from there is checked. An address can therefore test about five secrets per second,
//! however many connections or tunnels it uses.
//!
//! An attacker cannot use this to lock out the legitimate holder of a credential: each address is counted separately,
//! and so is each node that is registered in the cluster.

use crate::admission::network;
use longshore_wire::NodeId;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Maximum pending rejections per credential and address, shared by all unregistered node ids.
const MAX_WAITING: usize = 16;
/// Maximum pending rejections per credential and address for one registered node.
const MAX_WAITING_OF_NODE: usize = 1;
/// Delay before a rejection, indexed by the number of rejections already pending. The longest delay is shorter than
/// the client's handshake timeout of 5 s.
const PAUSES: [Duration; 4] =
    [Duration::from_millis(500), Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(3)];

/// Identifies a source of proofs that is throttled separately.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Guesser {
    credential: String,
    /// `None` if the link has no socket.
    address: Option<IpAddr>,
    /// Set only for a registered node, because anyone can make up a node id.
    node: Option<NodeId>,
}

impl Guesser {
    pub(crate) fn new(credential: &str, address: Option<IpAddr>, node: Option<NodeId>) -> Self {
        Self { credential: credential.to_owned(), address: address.map(network), node }
    }
}

/// Counts wrong proofs whose rejection is pending. All connections of a node share one throttle through clones.
#[derive(Debug, Clone, Default)]
pub struct Guesses(Arc<Mutex<HashMap<Guesser, usize>>>);

impl Guesses {
    /// Acquires a permit to check one proof. If the proof is wrong, the caller holds the permit until it sends the
    /// rejection. Returns `None` if the proof must not be checked now.
    pub(crate) fn enter(&self, guesser: Guesser) -> Option<Guess> {
        let most = if guesser.node.is_some() { MAX_WAITING_OF_NODE } else { MAX_WAITING };
        let mut waiting = self.waiting();
        let before = waiting.get(&guesser).copied().unwrap_or(0);
        if before >= most {
            return None;
        }
        waiting.insert(guesser.clone(), before + 1);
        Some(Guess { guesses: self.clone(), guesser, pause: PAUSES[before.min(PAUSES.len() - 1)] })
    }

    fn waiting(&self) -> MutexGuard<'_, HashMap<Guesser, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Permission to check one proof. Dropping it releases the permit.
#[derive(Debug)]
pub(crate) struct Guess {
    guesses: Guesses,
    guesser: Guesser,
    /// How long to delay the rejection if the proof is wrong.
    pub(crate) pause: Duration,
}

impl Drop for Guess {
    fn drop(&mut self) {
        let mut waiting = self.guesses.waiting();
        match waiting.get_mut(&self.guesser) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(waiting.remove(&self.guesser)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proofs_are_throttled_per_credential_and_address() {
        let guesses = Guesses::default();
        let address = |last: u8| Some(IpAddr::from([10, 0, 0, last]));
        let acquire = |credential: &str, last, node| guesses.enter(Guesser::new(credential, address(last), node));
        let held: Vec<_> = (0..100).filter_map(|_| acquire("worker", 1, None)).collect();
        assert_eq!(held.len(), MAX_WAITING);
        assert_eq!((held[0].pause, held[9].pause), (PAUSES[0], PAUSES[3]));
        let known = Some(NodeId::from_u128(7));
        for (credential, last, node) in [("control", 1, None), ("worker", 2, None), ("worker", 1, known)] {
            let owner = acquire(credential, last, node).expect("each key is throttled separately");
            assert_eq!(owner.pause, PAUSES[0]);
        }
        drop(held);
        assert!(guesses.waiting().is_empty());
    }
}
