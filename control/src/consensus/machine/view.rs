//! The read-only view of the applied state, shared by all readers.

use super::events::{Event, Events, MembershipView};
use longshore_state::{EntryError, State};
use longshore_storage::Position;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use tokio::sync::watch;

/// The newest applied state. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct View {
    state: Arc<RwLock<(Arc<State>, Option<Position>)>>,
    /// The last applied index plus one, so that 0 means none.
    next: Arc<watch::Sender<u64>>,
    /// Signals changes of anything but the key-value store.
    changed: Arc<watch::Sender<()>>,
    events: Events,
    /// The error that stopped apply, if any.
    fault: Arc<OnceLock<String>>,
}

impl View {
    pub(super) fn new(state: &State, membership: MembershipView) -> Self {
        let applied = membership.applied;
        let (next, _) = watch::channel(next_of(applied));
        let events = Events::new(membership);
        let state = Arc::new(RwLock::new((Arc::new(state.without_outcomes()), applied)));
        Self { state, next: Arc::new(next), changed: Arc::default(), events, fault: Arc::default() }
    }

    /// Publishes a state and only then notifies readers, so that a reader waiting for an index finds it applied.
    pub(super) fn publish(&self, state: &State, members_changed: bool, membership: MembershipView, events: Vec<Event>) {
        self.show(state, members_changed, membership.applied);
        self.events.add(events, membership);
    }

    /// Publishes the state of an installed snapshot.
    pub(super) fn replace(&self, state: &State, membership: MembershipView) {
        self.show(state, true, membership.applied);
        self.events.reset(membership);
    }

    fn show(&self, state: &State, members_changed: bool, applied: Option<Position>) {
        let next = (Arc::new(state.without_outcomes()), applied);
        let before = std::mem::replace(&mut *self.state.write().unwrap_or_else(PoisonError::into_inner), next);
        let changed = members_changed || !before.0.same_but_for_kv(state);
        // Drop outside the lock, because this may free a lot of memory.
        drop(before);
        self.next.send_replace(next_of(applied));
        if changed {
            self.changed.send_replace(());
        }
    }

    /// Records the error that prevents any further entry from being applied.
    pub(super) fn fail(&self, error: &EntryError) {
        let _ = self.fault.set(error.to_string());
    }

    /// The error that stopped apply, if any.
    pub(crate) fn fault(&self) -> Option<String> {
        self.fault.get().cloned()
    }

    /// The history of membership events.
    pub(crate) fn events(&self) -> &Events {
        &self.events
    }

    /// The newest applied state.
    pub(crate) fn state(&self) -> Arc<State> {
        self.image().0
    }

    /// The newest applied state and the position of the last entry that it includes.
    pub(crate) fn image(&self) -> (Arc<State>, Option<Position>) {
        self.state.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The last applied index.
    pub(crate) fn applied(&self) -> Option<u64> {
        self.next.borrow().checked_sub(1)
    }

    /// Subscribes to apply progress. The value is the last applied index plus one.
    pub(crate) fn advanced(&self) -> watch::Receiver<u64> {
        self.next.subscribe()
    }

    /// Subscribes to changes of anything but the key-value store. Most entries are key writes, which most loops ignore.
    pub(crate) fn changed(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

fn next_of(applied: Option<Position>) -> u64 {
    applied.map_or(0, |position| position.index + 1)
}
