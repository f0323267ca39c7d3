//! The state machine in memory, and its snapshots on disk.
//!
//! ```text
//! entries ─▶ Machine (owned by the Raft engine, one writer) ─▶ View (all readers get the newest applied state)
//!               │ image (a clone, cheap)
//!               ▼
//!           Snapshots: <index>-<term>.snap.tmp ─ fsync ─ rename ─ fsync directory; the two newest are retained
//! ```
//!
//! The state machine itself is not persisted: at startup it is rebuilt from the newest snapshot and the log after it.
//! It must never publish uncommitted state.

mod events;
mod view;

pub(crate) use events::{Cursor, Event, EventKind, Gap, MembershipEvents, MembershipView, RaftRole};
pub(crate) use view::StateView;

use longshore_state::{EntryError, LEVEL, Outcome, State, Topics};
use longshore_storage::{Entry, Payload, SnapshotFile, SnapshotFileError, SnapshotMetadata, Snapshots};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// The replicated state machine.
#[derive(Debug)]
pub(crate) struct StateMachine {
    snapshots: Snapshots,
    state: State,
    /// The last applied entry and the members of the Raft group.
    meta: SnapshotMetadata,
    /// The handle through which the state is published to readers.
    view: StateView,
    /// The membership after the last applied entry. Events are derived by comparing it with the next one.
    membership: MembershipView,
    /// Events that have not been published yet.
    events: Vec<Event>,
    /// Whether the group's members have changed since the last publish.
    members_changed: bool,
    /// The image that [`StateMachine::track_image`] has returned, as long as it is in use.
    tracked_image: Weak<Mutex<StateImage>>,
    /// The highest feature level that this binary supports. Tests lower it.
    pub(super) level: u32,
}

/// A point-in-time copy of the state, from which a snapshot is written.
#[derive(Debug, Clone)]
pub(crate) struct StateImage {
    snapshots: Snapshots,
    state: State,
    meta: SnapshotMetadata,
}

impl StateMachine {
    /// Loads the newest snapshot in the directory, or starts empty. Blocks on file I/O.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or the newest snapshot is corrupt.
    pub(crate) fn restore(dir: &Path) -> Result<Self, SnapshotFileError> {
        let snapshots = Snapshots::open(dir)?;
        let (state, meta) = snapshots.load_newest()?.unwrap_or_default();
        let membership = MembershipView::new(&state, &meta);
        let view = StateView::new(&state, membership.clone());
        Ok(Self {
            snapshots,
            state,
            meta,
            view,
            membership,
            events: Vec::new(),
            members_changed: false,
            tracked_image: Weak::new(),
            level: LEVEL,
        })
    }

    /// The last applied entry and the members of the group.
    pub(crate) fn meta(&self) -> &SnapshotMetadata {
        &self.meta
    }

    /// A handle through which readers see the published state.
    pub(crate) fn view(&self) -> StateView {
        self.view.clone()
    }

    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    pub(crate) const fn topics(&self) -> &Topics {
        self.state.topics()
    }

    /// Applies the next committed entry and returns one outcome per proposal. Readers see the change after
    /// [`StateMachine::publish`].
    ///
    /// # Errors
    /// Fails if a newer release wrote the entry and it cannot be decoded. Nothing may be applied after that.
    pub(crate) fn apply(&mut self, entry: Entry) -> Result<Vec<Outcome>, EntryError> {
        let position = entry.position;
        let outcomes = match entry.payload {
            Payload::Blank => Vec::new(),
            Payload::Proposals(bytes) => {
                let applied = self.state.apply_entry(position.index, &bytes, self.level);
                applied.inspect_err(|error| self.view.fail(error))?
            }
            Payload::Members(members) => {
                self.meta.members = members;
                self.meta.members_at = Some(position);
                self.members_changed = true;
                Vec::new()
            }
        };
        self.meta.applied = Some(position);
        let next = self.membership.next(&self.state, &self.meta);
        self.events.extend(self.membership.events_until(&next, position.index));
        self.membership = next;
        Ok(outcomes)
    }

    /// Makes everything applied so far visible to readers.
    pub(crate) fn publish(&mut self) {
        let members_changed = std::mem::take(&mut self.members_changed);
        self.view.publish(&self.state, members_changed, self.membership.clone(), std::mem::take(&mut self.events));
        if let Some(tracked) = self.tracked_image.upgrade() {
            *tracked.lock().unwrap_or_else(PoisonError::into_inner) = self.image();
        }
    }

    /// Returns an image that each publish replaces, until it is dropped or this is called again.
    pub(crate) fn track_image(&mut self) -> Arc<Mutex<StateImage>> {
        let tracked = Arc::new(Mutex::new(self.image()));
        self.tracked_image = Arc::downgrade(&tracked);
        tracked
    }

    /// Captures the current state for a snapshot.
    pub(crate) fn image(&self) -> StateImage {
        StateImage { snapshots: self.snapshots.clone(), state: self.state.clone(), meta: self.meta.clone() }
    }

    /// Replaces the state with that of a snapshot.
    pub(crate) fn replace(&mut self, state: State, meta: SnapshotMetadata) {
        self.state = state;
        self.meta = meta;
        self.events.clear();
        self.membership = MembershipView::new(&self.state, &self.meta);
        self.view.replace(&self.state, self.membership.clone());
    }
}

impl StateImage {
    /// A lower bound for the size of the snapshot file.
    pub(crate) fn min_bytes(&self) -> u64 {
        self.state.memory_bytes()
    }

    pub(crate) const fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    /// Writes the snapshot file. Blocks on file I/O.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn save(&self) -> Result<SnapshotFile, SnapshotFileError> {
        self.snapshots.save(&self.state, &self.meta)
    }
}

#[cfg(test)]
mod tests;
