//! Limits the memory that peers can make this process hold: connections, bodies, replies and unread streams.
//!
//! All memory held for a peer is charged to an [`Account`] of a [`Budget`]. One consumer (a token, a task, or all
//! callers without a token) may use at most half of a budget. When the budget is exhausted, the account that has been
//! idle longest is evicted and its connection is closed. If no account has been idle long enough, the allocation fails.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Allocations up to this size, such as a new connection, count as small.
const SMALL_ALLOCATION_BYTES: usize = 64 * 1024;
/// How long an account must be idle before a small allocation may evict it. Its peer needs time to send a request.
const MIN_IDLE_FOR_SMALL_ALLOCATION: Duration = Duration::from_millis(250);
/// How long an account must be idle before a larger allocation may evict it. Its peer may be in a large transfer.
const MIN_IDLE_FOR_LARGE_ALLOCATION: Duration = Duration::from_secs(1);
/// Minimum interval between log lines about an exhausted budget.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// A memory limit for data held on behalf of peers. Clones share the limit.
#[derive(Debug, Clone)]
pub struct Budget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// Names the budget in log messages.
    name: &'static str,
    limit: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    used: usize,
    last_id: u64,
    accounts: HashMap<u64, Entry>,
    logged: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    owner: Arc<str>,
    held: usize,
    /// When the account started waiting for its peer. `None` while this process is working on it.
    waits: Option<Instant>,
    closed: CancellationToken,
}

/// The memory charged for one connection. Dropping the account returns it to the budget.
#[derive(Debug)]
pub struct Account {
    budget: Budget,
    id: u64,
    closed: CancellationToken,
}

impl Budget {
    /// Creates a budget of `limit` bytes. `name` appears in log messages.
    pub fn new(name: &'static str, limit: usize) -> Self {
        Self(Arc::new(Shared { name, limit, state: Mutex::default() }))
    }

    /// Returns the total size of the budget, in bytes.
    pub fn limit(&self) -> usize {
        self.0.limit
    }

    /// Returns the number of bytes in use.
    pub fn used(&self) -> usize {
        self.state().used
    }

    /// Opens an account with `bytes` charged to it, initially idle. Returns `None` if the budget is exhausted.
    pub fn open(&self, owner: &str, bytes: usize) -> Option<Account> {
        let mut state = self.state();
        if !state.make_room(owner, bytes, &self.0) {
            return None;
        }
        state.last_id += 1;
        state.used += bytes;
        let id = state.last_id;
        let closed = CancellationToken::new();
        let entry = Entry { owner: owner.into(), held: bytes, waits: Some(Instant::now()), closed: closed.clone() };
        state.accounts.insert(id, entry);
        Some(Account { budget: self.clone(), id, closed })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Account {
    /// Sets the number of bytes charged to this account. Returns `false`, and leaves the account unchanged, if they do
    /// not fit or the account was evicted.
    #[must_use]
    pub fn hold(&self, bytes: usize) -> bool {
        let mut state = self.budget.state();
        let Some(entry) = state.accounts.get_mut(&self.id) else { return false };
        let held = entry.held;
        if bytes > held {
            // Growth means that the peer is active. Clear the idle time so that the account cannot evict itself.
            let idle_since = entry.waits.take();
            let owner = Arc::clone(&entry.owner);
            if !state.make_room(&owner, bytes - held, &self.budget.0) {
                state.entry(self.id, |entry| entry.waits = idle_since);
                return false;
            }
        }
        state.used = state.used - held + bytes;
        state.entry(self.id, |entry| entry.held = bytes);
        true
    }

    /// Transfers the account to another consumer. Returns `false`, and changes nothing, if that would exceed the
    /// consumer's share or the account was evicted.
    pub fn belongs_to(&self, owner: &str) -> bool {
        let mut state = self.budget.state();
        let Some(Entry { held, .. }) = state.accounts.get(&self.id) else { return false };
        let share = self.budget.0.limit / 2;
        let fits = state.used <= share || state.held_by(owner) + held <= share;
        if fits {
            state.entry(self.id, |entry| entry.owner = owner.into());
        }
        fits
    }

    /// Marks the account as waiting for its peer, which makes it eligible for eviction. If it is already idle, the
    /// idle time keeps running.
    pub fn waits(&self) {
        self.budget.state().entry(self.id, |entry| entry.waits = entry.waits.or_else(|| Some(Instant::now())));
    }

    /// Exempts the account from idle eviction while this process works on it.
    pub fn works(&self) {
        self.budget.state().entry(self.id, |entry| entry.waits = None);
    }

    /// Returns how long the account has been waiting for its peer.
    pub fn waited(&self) -> Duration {
        let state = self.budget.state();
        let idle_since = state.accounts.get(&self.id).and_then(|entry| entry.waits);
        idle_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Resolves when the account is evicted. The caller must then free the memory and drop the account.
    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let mut state = self.budget.state();
        if let Some(entry) = state.accounts.remove(&self.id) {
            state.used -= entry.held;
        }
    }
}

impl State {
    fn entry(&mut self, id: u64, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = self.accounts.get_mut(&id) {
            change(entry);
        }
    }

    fn held_by(&self, owner: &str) -> usize {
        self.accounts.values().filter(|entry| *entry.owner == *owner).map(|entry| entry.held).sum()
    }

    /// Evicts idle accounts until the consumer can allocate `additional` bytes. Returns `false` if too few are idle.
    fn make_room(&mut self, owner: &str, more: usize, budget: &Shared) -> bool {
        let share = budget.limit / 2;
        // No consumer can exceed its half while less than half is in use, so the common case skips the loop.
        while self.used + more > share {
            let exceeds_share = self.held_by(owner) + more > share;
            if !exceeds_share && self.used + more <= budget.limit {
                break;
            }
            let min_idle = if more > SMALL_ALLOCATION_BYTES {
                MIN_IDLE_FOR_LARGE_ALLOCATION
            } else {
                MIN_IDLE_FOR_SMALL_ALLOCATION
            };
            let closed = self.close_longest(exceeds_share.then_some(owner), min_idle);
            self.log(owner, closed, budget);
            if !closed {
                return false;
            }
        }
        true
    }

    /// Evicts the account that has been idle longest, provided that it has reached the minimum idle time. If a consumer
    /// is given, only its accounts are considered. Returns whether an account was evicted.
    fn close_longest(&mut self, owner: Option<&str>, patience: Duration) -> bool {
        let candidates = self.accounts.iter().filter(|(_, entry)| owner.is_none_or(|owner| *entry.owner == *owner));
        let idle_accounts = candidates.filter_map(|(id, entry)| Some((entry.waits?, *id)));
        let Some((idle_since, id)) = idle_accounts.min() else { return false };
        if idle_since.elapsed() < patience {
            return false;
        }
        let Some(entry) = self.accounts.remove(&id) else { return false };
        self.used -= entry.held;
        entry.closed.cancel();
        true
    }

    fn log(&mut self, owner: &str, closed: bool, budget: &Shared) {
        if self.logged.is_some_and(|logged| logged.elapsed() < LOG_EVERY) {
            return;
        }
        self.logged = Some(Instant::now());
        let action = if closed { "closing idle connections" } else { "rejecting new connections" };
        tracing::warn!(
            owner,
            used = self.used,
            limit = budget.limit,
            "{}: memory budget exhausted; {action}",
            budget.name
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_closed(account: &Account) -> bool {
        account.closed.is_cancelled()
    }

    /// Backdates the account so that it is idle long enough for any eviction.
    fn wait_long(account: &Account) {
        let long_ago = Instant::now().checked_sub(MIN_IDLE_FOR_LARGE_ALLOCATION);
        account.budget.state().entry(account.id, |entry| entry.waits = long_ago);
    }

    #[test]
    fn the_longest_idle_account_is_evicted() {
        let budget = Budget::new("test", 100);
        let open = |owner: &str| budget.open(owner, 10);
        let mut first: Vec<_> = (0..5).map(|_| open("a").unwrap()).collect();
        first[0].works();
        assert!(open("a").is_none(), "no account has been idle long enough");
        first[1..].iter().for_each(wait_long);
        // Consumer "a" has reached its half, so only its own accounts are evicted for it.
        let other = open("b").unwrap();
        let sixth = open("a").unwrap();
        let closed: Vec<bool> = first.iter().map(is_closed).collect();
        assert_eq!((closed, is_closed(&other)), (vec![false, true, false, false, false], false));
        assert_eq!(budget.used(), 60);
        first.push(sixth);
        // If none of its accounts is idle, "a" cannot allocate more, but other consumers can.
        first.iter().for_each(Account::works);
        assert!(open("a").is_none() && open("b").is_some());
        drop((first, other));
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_large_allocation_evicts_only_stalled_accounts() {
        const MIB: usize = 1024 * 1024;
        let budget = Budget::new("test", 4 * MIB);
        let [one, two, three] = [(); 3].map(|()| budget.open("a", 0).unwrap());
        assert!(one.hold(MIB) && two.hold(MIB));
        one.waits();
        two.waits();
        assert!(!three.hold(MIB), "neither account has been idle long enough");
        wait_long(&one);
        assert!(three.hold(MIB));
        assert_eq!((is_closed(&one), is_closed(&two), budget.used()), (true, false, 2 * MIB));
        assert!(!one.hold(1), "the account was evicted");
        assert!(two.hold(0) && three.hold(0));
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn an_authenticated_caller_is_not_evicted_by_anonymous_ones() {
        let budget = Budget::new("test", 100);
        let known = budget.open("", 30).unwrap();
        assert!(known.belongs_to("a"));
        for _ in 0..20 {
            let stranger = budget.open("", 10).unwrap();
            wait_long(&stranger);
            // Leak the account, so that it stays charged until it is evicted.
            std::mem::forget(stranger);
        }
        assert!(!is_closed(&known));
        assert!(!budget.open("", 21).unwrap().belongs_to("a"), "the consumer would exceed its half");
    }
}
