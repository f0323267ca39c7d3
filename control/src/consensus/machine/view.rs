//! The read-only view of the applied state, shared by all readers.

use super::events::{Event, MembershipEvents, MembershipView};
use longshore_state::{EntryError, State};
use longshore_storage::Position;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use tokio::sync::watch;

/// The newest applied state. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct StateView {
    /// The published state and the position of the last entry that it includes.
    state: Arc<RwLock<(Arc<State>, Option<Position>)>>,
    /// The last applied index plus one, so that 0 means none.
    next_index: Arc<watch::Sender<u64>>,
    /// Signals changes of anything but the key-value store.
    changed: Arc<watch::Sender<()>>,
    events: MembershipEvents,
    /// The error that stopped apply, if any.
    apply_error: Arc<OnceLock<String>>,
}

impl StateView {
    pub(super) fn new(state: &State, membership: MembershipView) -> Self {
        let applied = membership.applied;
        let (next, _) = watch::channel(index_after(applied));
        let events = MembershipEvents::new(membership);
        let state = Arc::new(RwLock::new((Arc::new(state.without_outcomes()), applied)));
        Self { state, next_index: Arc::new(next), changed: Arc::default(), events, apply_error: Arc::default() }
    }

    /// Publishes a state and only then notifies readers, so that a reader waiting for an index finds it applied.
    pub(super) fn publish(&self, state: &State, members_changed: bool, membership: MembershipView, events: Vec<Event>) {
        self.swap_state(state, members_changed, membership.applied);
        self.events.add(events, membership);
    }

    /// Publishes the state of an installed snapshot.
    pub(super) fn replace(&self, state: &State, membership: MembershipView) {
        self.swap_state(state, true, membership.applied);
        self.events.reset(membership);
    }

    /// Replaces the published state and notifies subscribers.
    fn swap_state(&self, state: &State, members_changed: bool, applied: Option<Position>) {
        let next = (Arc::new(state.without_outcomes()), applied);
        let before = std::mem::replace(&mut *self.state.write().unwrap_or_else(PoisonError::into_inner), next);
        let changed = members_changed || !before.0.same_except_kv(state);
        // Drop outside the lock, because this may free a lot of memory.
        drop(before);
        self.next_index.send_replace(index_after(applied));
        if changed {
            self.changed.send_replace(());
        }
    }

    /// Records the error that prevents any further entry from being applied.
    pub(super) fn fail(&self, error: &EntryError) {
        let _ = self.apply_error.set(error.to_string());
    }

    /// The error that stopped apply, if any.
    pub(crate) fn apply_error(&self) -> Option<String> {
        self.apply_error.get().cloned()
    }

    /// The history of membership events.
    pub(crate) fn events(&self) -> &MembershipEvents {
        &self.events
    }

    /// The newest applied state.
    pub(crate) fn state(&self) -> Arc<State> {
        self.state_with_position().0
    }

    /// The newest applied state and the position of the last entry that it includes.
    pub(crate) fn state_with_position(&self) -> (Arc<State>, Option<Position>) {
        self.state.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The last applied index.
    pub(crate) fn applied(&self) -> Option<u64> {
        self.next_index.borrow().checked_sub(1)
    }

    /// Subscribes to apply progress. The value is the last applied index plus one.
    pub(crate) fn subscribe_applied(&self) -> watch::Receiver<u64> {
        self.next_index.subscribe()
    }

    /// Subscribes to changes of anything but the key-value store. Most entries are key writes, which most loops ignore.
    pub(crate) fn changed(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

/// Returns the index that follows the last applied entry, or 0 if none was applied.
fn index_after(applied: Option<Position>) -> u64 {
    applied.map_or(0, |position| position.index + 1)
}
