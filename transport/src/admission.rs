//! Admission control: limits the number of unauthenticated connections and schedules their handshakes.
//!
//! ```text
//! accepted ─▶ waiting ─▶ active (TLS, WebSocket, handshake) ─▶ authenticated, no longer counted
//!    └─▶ rejected, if its address has too many connections
//! ```
//!
//! A waiting connection costs a socket and a few hundred bytes, and an active one about 10 KB. Many connections may
//! therefore wait while few are active, and addresses take turns. Of either kind, an address may not
//! have more connections than there is free capacity, so a new address gets its handshake however many connections
//! others open. (Network switches use the same "dynamic threshold" rule for their shared buffers.)
//!
//! When a whole fleet dials at once, a handshake that starts must also finish in time, or its work is lost. Three rules
//! pace the starts, without assuming anything about the CPU or the network:
//!
//! - Handshakes start one at a time, each after the tasks that are ready to run. Earlier handshakes, sessions and Raft
//!   therefore go first.
//! - Only a few connections may be *opening* (establishing TLS and the WebSocket), unless others open promptly. As in
//!   TCP's slow start, each that does so admits two more.
//! - The listener's user may ask for a pause between the starts, while the work that follows a handshake is backed up.
//!
//! docs/internals/decisions/0052 gives the reasons.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

/// Limits on the number of unauthenticated connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdmissionLimits {
    /// Maximum number of unauthenticated connections, including those that wait for a handshake. Each uses a file
    /// descriptor.
    pub max_pending: usize,
    /// Maximum number of concurrent handshakes.
    pub max_active: usize,
    /// Maximum number of concurrent handshakes per address. An IPv6 /64 network counts as one address.
    pub max_active_per_address: usize,
}

impl Default for AdmissionLimits {
    /// 1,024 active connections use about 30 MB with TLS. At a round-trip time of 100 ms, 64 per address admit 150
    /// nodes per second from behind one NAT or load balancer.
    fn default() -> Self {
        Self { max_pending: 16_384, max_active: 1024, max_active_per_address: 64 }
    }
}

/// A connection opens promptly within this time. A slower one stops counting as opening, so that it blocks no other.
const PROMPT_OPENING: Duration = Duration::from_secs(1);
/// The number of connections that may be opening without credit.
const BASE_OPENING: usize = 32;
/// Limits the burst that credit from a quiet period allows.
const MAX_CREDIT: usize = 128;
/// The number of preferred addresses that are remembered, which exceeds those of the largest group of control nodes.
const MAX_PREFERRED: usize = 512;
/// Minimum interval between log lines about rejected connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Limits the unauthenticated connections of one or more listeners. Clones share the limits.
#[derive(Debug, Clone)]
pub struct Admission(Arc<Shared>);

/// The limits and connection counts that all clones of an `Admission` share.
#[derive(Debug)]
struct Shared {
    limits: AdmissionLimits,
    state: Mutex<State>,
}

/// The parts of the queue. They take turns, so that a stream of new addresses starves neither of the others.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    /// See [`Admission::prefer`].
    #[default]
    Preferred,
    /// Addresses that had no handshake in progress when they connected, newest first.
    New,
    /// Addresses with further connections, such as that of a NAT or a load balancer, in round-robin order.
    Shared,
}

/// An address's lane, and its position there. The lowest is first.
type QueueKey = (Lane, i64);

/// The counts and queues of unauthenticated connections.
#[derive(Debug, Default)]
struct State {
    /// The unauthenticated connections of each source address.
    addresses: HashMap<IpAddr, AddressState>,
    /// The addresses that have a waiting connection eligible to become active. Each appears once.
    ready_queue: BTreeMap<QueueKey, IpAddr>,
    /// The lane that was served last.
    last_lane: Lane,
    /// The addresses for [`Lane::Preferred`], oldest first.
    preferred: VecDeque<IpAddr>,
    /// The number of unauthenticated connections: waiting, in a handshake, or waiting for a delayed rejection.
    pending: usize,
    /// The number of connections whose handshake is in progress.
    active: usize,
    /// Whether an active connection still waits for its turn on the runtime.
    is_starting: bool,
    /// See [`Admission::set_pause`].
    pause: Duration,
    /// When the last connection began to open. One that its client had closed does not count.
    last_started_at: Option<Instant>,
    /// The number of active connections that are opening.
    opening: usize,
    /// How many more connections may become active while [`BASE_OPENING`] are opening.
    credit: usize,
    /// The last number assigned as a connection id or a queue key.
    sequence: i64,
    /// The total number of connections rejected so far.
    rejected: u64,
    /// When a rejected connection was last logged, for rate limiting.
    last_logged_at: Option<Instant>,
}

/// The unauthenticated connections of one address.
#[derive(Debug, Default)]
struct AddressState {
    /// The number of connections whose handshake is in progress.
    active: usize,
    /// Connections that failed authentication and are waiting for their delayed rejection.
    parked: usize,
    /// The connections that wait to become active, by id. Sending on the channel activates one.
    waiting: BTreeMap<i64, oneshot::Sender<()>>,
    /// The key of this address in [`State::ready_queue`], if it is queued.
    queue_key: Option<QueueKey>,
}

impl AddressState {
    /// Returns the number of unauthenticated connections from this address, in any state.
    fn total(&self) -> usize {
        self.active + self.parked + self.waiting.len()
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
            max_pending: limits.max_pending.max(1),
            max_active: limits.max_active.max(1),
            max_active_per_address: limits.max_active_per_address.max(1),
        };
        Self(Arc::new(Shared { limits, state: Mutex::default() }))
    }

    /// Lets connections from this address overtake a crowd of others. All limits still apply to them.
    pub fn prefer(&self, address: IpAddr) {
        let address = network_of(address);
        let preferred = &mut self.0.state().preferred;
        preferred.retain(|known| *known != address);
        preferred.push_back(address);
        if preferred.len() > MAX_PREFERRED {
            preferred.pop_front();
        }
    }

    /// Sets the time between the starts of two handshakes.
    pub fn set_pause(&self, pause: Duration) {
        self.0.state().pause = pause;
    }

    /// Registers a new connection from `address`. Returns `None` if the connection must be rejected.
    pub(crate) fn try_admit(&self, address: IpAddr) -> Option<AdmissionPermit> {
        let address = network_of(address);
        let mut state = self.0.state();
        let free = self.0.limits.max_pending.saturating_sub(state.pending);
        let open = state.addresses.get(&address).map_or(0, AddressState::total);
        if open >= free {
            state.record_rejection(address);
            return None;
        }
        state.pending += 1;
        state.sequence += 1;
        let id = state.sequence;
        let (sender, receiver) = oneshot::channel();
        state.add_waiting(address, id, sender);
        state.schedule(address, &self.0.limits);
        Some(AdmissionPermit { shared: Arc::clone(&self.0), address, id, activation: receiver, stage: Stage::Waiting })
    }

    /// Whether enough connections are unauthenticated that a QUIC client must first validate its address.
    pub(crate) fn is_under_load(&self) -> bool {
        self.0.state().pending >= self.0.limits.max_active.div_ceil(2)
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
    /// Adds a waiting connection. It moves its address to the front of a lane, unless that has a handshake in progress.
    fn add_waiting(&mut self, address: IpAddr, id: i64, activation: oneshot::Sender<()>) {
        let entry = self.addresses.entry(address).or_default();
        entry.waiting.insert(id, activation);
        if entry.active == 0 {
            let lane = if self.preferred.contains(&address) { Lane::Preferred } else { Lane::New };
            if let Some(key) = entry.queue_key.replace((lane, -id)) {
                self.ready_queue.remove(&key);
            }
            self.ready_queue.insert((lane, -id), address);
        }
    }

    /// Queues the address if it is eligible, and activates the next connection if the limits allow it.
    fn schedule(&mut self, address: IpAddr, limits: &AdmissionLimits) {
        self.enqueue(address, limits);
        let may_open = self.opening < BASE_OPENING || self.credit > 0;
        if self.is_starting || !may_open || self.active >= limits.max_active {
            return;
        }
        let Some(next) = self.dequeue(limits.max_active - self.active) else { return };
        let entry = self.addresses.get_mut(&next).expect("a queued address has connections");
        // Newest first, because that client has the most time left.
        let (_, activation) = entry.waiting.pop_last().expect("a queued address has a waiting connection");
        entry.queue_key = None;
        entry.active += 1;
        self.active += 1;
        if self.opening >= BASE_OPENING {
            self.credit -= 1;
        }
        self.opening += 1;
        self.is_starting = true;
        // If the connection's task has just exited, dropping its permit frees the capacity again.
        let _ = activation.send(());
        self.enqueue(next, limits);
    }

    /// Returns when the next handshake may start, if it must wait.
    fn pause_end(&self) -> Option<Instant> {
        Some(self.last_started_at? + self.pause).filter(|end| *end > Instant::now())
    }

    /// Takes the first address with fewer than `free` active connections, from the next lane that has one.
    fn dequeue(&mut self, free: usize) -> Option<IpAddr> {
        let mut queue = self.ready_queue.range((self.last_lane, i64::MAX)..).chain(&self.ready_queue);
        let (&key, _) = queue.find(|(_, address)| self.addresses[*address].active < free)?;
        self.last_lane = key.0;
        self.ready_queue.remove(&key)
    }

    /// Adds the address to the back of [`Lane::Shared`], if one of its waiting connections may become active.
    fn enqueue(&mut self, address: IpAddr, limits: &AdmissionLimits) {
        let Some(entry) = self.addresses.get_mut(&address) else { return };
        if entry.queue_key.is_some() || entry.waiting.is_empty() || entry.active >= limits.max_active_per_address {
            return;
        }
        self.sequence += 1;
        entry.queue_key = Some((Lane::Shared, self.sequence));
        self.ready_queue.insert((Lane::Shared, self.sequence), address);
    }

    /// Updates the counts for an active connection that advances from one stage to a later one.
    fn advance(&mut self, address: IpAddr, from: Stage, to: Stage) {
        let leaves = |stage| from <= stage && stage < to;
        if leaves(Stage::Starting) {
            self.is_starting = false;
        }
        if leaves(Stage::Opening) {
            self.opening -= 1;
        }
        if leaves(Stage::Authenticating) {
            let entry = self.addresses.get_mut(&address).expect("a permit keeps its address");
            entry.active -= 1;
            entry.parked += 1;
            self.active -= 1;
        }
    }

    /// Stops counting a connection whose permit was dropped.
    fn release(&mut self, address: IpAddr, id: i64, stage: Stage) {
        self.pending -= 1;
        let was_waiting = self.addresses.get_mut(&address).is_some_and(|entry| entry.waiting.remove(&id).is_some());
        if !was_waiting {
            self.advance(address, stage, Stage::Parked);
        }
        let Some(entry) = self.addresses.get_mut(&address) else { return };
        entry.parked -= usize::from(!was_waiting);
        if entry.waiting.is_empty() {
            if let Some(key) = entry.queue_key.take() {
                self.ready_queue.remove(&key);
            }
            if entry.total() == 0 {
                self.addresses.remove(&address);
            }
        }
    }

    /// Counts a rejected connection, and logs a rate-limited warning.
    fn record_rejection(&mut self, address: IpAddr) {
        self.rejected += 1;
        if self.last_logged_at.is_none_or(|last_logged_at| last_logged_at.elapsed() >= LOG_INTERVAL) {
            self.last_logged_at = Some(Instant::now());
            tracing::warn!(
                %address, rejected = self.rejected, unauthenticated = self.pending,
                "rejecting connections: too many unauthenticated connections from this address; \
                 if it is a load balancer or a NAT, raise limits.pending_per_address"
            );
        }
    }
}

/// The stages of an unauthenticated connection, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The connection has not noticed an activation.
    Waiting,
    /// It is active, and waits for its turn on the runtime.
    Starting,
    Opening,
    /// It has opened, or is slow to.
    Authenticating,
    /// It has failed authentication, and waits for its delayed rejection.
    Parked,
}

/// Counts one connection against the limits until the permit is dropped.
#[derive(Debug)]
pub(crate) struct AdmissionPermit {
    shared: Arc<Shared>,
    address: IpAddr,
    id: i64,
    /// Fires when the connection becomes active.
    activation: oneshot::Receiver<()>,
    stage: Stage,
}

impl AdmissionPermit {
    /// Waits until this connection may start its handshake. The next one waits for [`Self::open`]. Cancel safe.
    pub(crate) async fn wait_until_active(&mut self) {
        if self.stage == Stage::Waiting {
            // The sender is never dropped without sending.
            let _ = (&mut self.activation).await;
            self.stage = Stage::Starting;
        }
        let pause_end = self.shared.state().pause_end();
        match pause_end {
            Some(pause_end) => sleep_until(pause_end).await,
            None => tokio::task::yield_now().await,
        }
    }

    /// Runs `opening`, which establishes TLS and the WebSocket, and earns credit if that succeeds promptly.
    pub(crate) async fn open<T, E>(&mut self, mut opening: impl Future<Output = Result<T, E>> + Unpin) -> Result<T, E> {
        self.shared.state().last_started_at = Some(Instant::now());
        self.advance(Stage::Opening, 0);
        let prompt = timeout(PROMPT_OPENING, &mut opening).await;
        self.advance(Stage::Authenticating, if matches!(prompt, Ok(Ok(_))) { 2 } else { 0 });
        match prompt {
            Ok(result) => result,
            Err(_) => opening.await,
        }
    }

    /// Frees this connection's handshake capacity for another one while it waits for its delayed rejection. It still
    /// counts as unauthenticated.
    pub(crate) fn park(&mut self) {
        self.advance(Stage::Parked, 0);
    }

    fn advance(&mut self, stage: Stage, credit: usize) {
        let mut state = self.shared.state();
        state.advance(self.address, self.stage, stage);
        state.credit = MAX_CREDIT.min(state.credit + credit);
        state.schedule(self.address, &self.shared.limits);
        self.stage = self.stage.max(stage);
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        state.release(self.address, self.id, self.stage);
        state.schedule(self.address, &self.shared.limits);
    }
}

/// Returns the address that limits apply to. For IPv6 this is the /64 network, since a host can use all of it.
pub(crate) fn network_of(address: IpAddr) -> IpAddr {
    const HOST_MASK: u128 = (1 << 64) - 1;
    match address.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & !HOST_MASK).into(),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests;
