//! Admission control: limits the number of unauthenticated connections and schedules their handshakes.
//!
//! ```text
//! accepted ─▶ waiting ─▶ active (TLS, WebSocket, handshake) ─▶ authenticated, no longer counted
//!    └─▶ rejected, if its address has too many connections
//! ```
//!
//! A waiting connection costs a socket and a few hundred bytes, and an active one about 10 KB. Many connections may
//! therefore wait while few are active, and addresses are served round-robin. An address may not have more connections
//! than there is free capacity, so a new address is always admitted, however many connections another one opens.
//! (Network switches use the same "dynamic threshold" rule for their shared buffers.)

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Limits on the number of unauthenticated connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdmissionLimits {
    /// Maximum total, including waiting connections. Each uses a file descriptor.
    pub pending: usize,
    /// Maximum number of concurrent handshakes.
    pub active: usize,
    /// Maximum number of concurrent handshakes per address. An IPv6 /64 network counts as one address.
    pub active_per_address: usize,
}

impl Default for AdmissionLimits {
    /// 1,024 active connections use about 30 MB with TLS. At a round-trip time of 100 ms, 64 per address admit 150
    /// nodes per second from behind one NAT or load balancer.
    fn default() -> Self {
        Self { pending: 16_384, active: 1024, active_per_address: 64 }
    }
}

/// Subtracted from the queue key of an address without active connections, which moves it ahead of all others.
const FIRST: i64 = i64::MAX / 2;
/// Minimum interval between log lines about rejected connections.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// Limits the unauthenticated connections of one or more listeners. Clones share the limits.
#[derive(Debug, Clone)]
pub struct Admission(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limits: AdmissionLimits,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    addresses: HashMap<IpAddr, Address>,
    /// The addresses that have a waiting connection eligible to become active. Each appears once, lowest key first.
    turns: BTreeMap<i64, IpAddr>,
    pending: usize,
    active: usize,
    /// The last number assigned as a connection id or a queue key.
    last_number: i64,
    refused: u64,
    logged: Option<Instant>,
}

/// The unauthenticated connections of one address.
#[derive(Debug, Default)]
struct Address {
    active: usize,
    /// Connections that failed authentication and are waiting for their delayed rejection.
    resting: usize,
    waiting: BTreeMap<i64, oneshot::Sender<()>>,
    /// The key of this address in [`State::turns`], if it is queued.
    queued: Option<i64>,
}

impl Address {
    fn total(&self) -> usize {
        self.active + self.resting + self.waiting.len()
    }
}

impl Default for Admission {
    fn default() -> Self {
        Self::new(AdmissionLimits::default())
    }
}

impl Admission {
    /// Creates an admission controller. A limit of 0 is raised to 1.
    pub fn new(limits: AdmissionLimits) -> Self {
        let limits = AdmissionLimits {
            pending: limits.pending.max(1),
            active: limits.active.max(1),
            active_per_address: limits.active_per_address.max(1),
        };
        Self(Arc::new(Shared { limits, state: Mutex::default() }))
    }

    /// Registers a new connection from `address`. Returns `None` if the connection must be rejected.
    pub(crate) fn enter(&self, address: IpAddr) -> Option<Ticket> {
        let address = network(address);
        let mut state = self.0.state();
        let free = self.0.limits.pending.saturating_sub(state.pending);
        let open = state.addresses.get(&address).map_or(0, Address::total);
        if open >= free {
            state.note_refusal(address);
            return None;
        }
        state.pending += 1;
        state.last_number += 1;
        let id = state.last_number;
        let (sender, receiver) = oneshot::channel();
        state.addresses.entry(address).or_default().waiting.insert(id, sender);
        state.queue(address, &self.0.limits);
        state.grant(&self.0.limits);
        Some(Ticket { shared: Arc::clone(&self.0), address, id, turn: Some(receiver), is_resting: false })
    }

    /// Whether so many connections are unauthenticated that a QUIC client must first validate its address.
    pub(crate) fn is_crowded(&self) -> bool {
        self.0.state().pending >= self.0.limits.active.div_ceil(2)
    }

    /// Returns the number of unauthenticated connections, and how many of them are active.
    #[cfg(test)]
    fn count(&self) -> (usize, usize) {
        let state = self.0.state();
        (state.pending, state.active)
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Queues the address if one of its waiting connections may become active. An address without active connections
    /// goes to the front, so that it does not wait behind an address that has hundreds.
    fn queue(&mut self, address: IpAddr, limits: &AdmissionLimits) {
        let Some(held) = self.addresses.get_mut(&address) else { return };
        if held.queued.is_some() || held.waiting.is_empty() || held.active >= limits.active_per_address {
            return;
        }
        self.last_number += 1;
        let key = if held.active == 0 { self.last_number - FIRST } else { self.last_number };
        held.queued = Some(key);
        self.turns.insert(key, address);
    }

    /// Activates waiting connections until a limit is reached.
    fn grant(&mut self, limits: &AdmissionLimits) {
        while self.active < limits.active
            && let Some((_, address)) = self.turns.pop_first()
        {
            let Some(held) = self.addresses.get_mut(&address) else { continue };
            held.queued = None;
            // Newest first, so that a new client does not wait behind thousands of idle connections.
            let Some((_, sender)) = held.waiting.pop_last() else { continue };
            held.active += 1;
            self.active += 1;
            // If the connection's task has just exited, dropping its permit frees the capacity again.
            let _ = sender.send(());
            self.queue(address, limits);
        }
    }

    /// Moves a connection from active to parked, where it waits for its delayed rejection.
    fn rest(&mut self, address: IpAddr, limits: &AdmissionLimits) {
        let Some(held) = self.addresses.get_mut(&address) else { return };
        held.active -= 1;
        held.resting += 1;
        self.active -= 1;
        self.queue(address, limits);
        self.grant(limits);
    }

    fn leave(&mut self, address: IpAddr, id: i64, is_resting: bool, limits: &AdmissionLimits) {
        let Some(held) = self.addresses.get_mut(&address) else { return };
        self.pending -= 1;
        if is_resting {
            held.resting -= 1;
        } else if held.waiting.remove(&id).is_none() {
            held.active -= 1;
            self.active -= 1;
        }
        if held.waiting.is_empty() {
            if let Some(key) = held.queued.take() {
                self.turns.remove(&key);
            }
            if held.total() == 0 {
                self.addresses.remove(&address);
            }
        }
        self.queue(address, limits);
        self.grant(limits);
    }

    fn note_refusal(&mut self, address: IpAddr) {
        self.refused += 1;
        if self.logged.is_none_or(|logged| logged.elapsed() >= LOG_EVERY) {
            self.logged = Some(Instant::now());
            tracing::warn!(
                %address, rejected = self.refused, unauthenticated = self.pending,
                "rejecting connections: too many unauthenticated connections from this address; \
                 if it is a load balancer or a NAT, raise limits.pending_per_address"
            );
        }
    }
}

/// Counts one connection against the limits until the permit is dropped.
#[derive(Debug)]
pub(crate) struct Ticket {
    shared: Arc<Shared>,
    address: IpAddr,
    id: i64,
    /// Fires when the connection becomes active. `None` afterwards.
    turn: Option<oneshot::Receiver<()>>,
    is_resting: bool,
}

impl Ticket {
    /// Waits until the connection is active. Cancel safe.
    pub(crate) async fn turn(&mut self) {
        if let Some(receiver) = &mut self.turn {
            // The sender is never dropped without sending.
            let _ = receiver.await;
            self.turn = None;
        }
    }

    /// Lets another connection become active while this one waits for its rejection. It still counts as pending.
    pub(crate) fn rest(&mut self) {
        if !self.is_resting {
            self.is_resting = true;
            self.shared.state().rest(self.address, &self.shared.limits);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.shared.state().leave(self.address, self.id, self.is_resting, &self.shared.limits);
    }
}

/// Returns the address that limits apply to. For IPv6 this is the /64 network, since a host can use all of it.
pub(crate) fn network(address: IpAddr) -> IpAddr {
    const HOST: u128 = (1 << 64) - 1;
    match address.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & !HOST).into(),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests;
