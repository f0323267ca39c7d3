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

pub(crate) use events::{Cursor, Event, EventKind, Events, Gap, MembershipView, RaftRole};
pub(crate) use view::View;

use longshore_state::{EntryError, LEVEL, Outcome, State};
use longshore_storage::{Entry, Meta, Payload, SnapshotFile, SnapshotFileError, Snapshots};
use std::path::Path;

/// The replicated state machine.
#[derive(Debug)]
pub(crate) struct Machine {
    snapshots: Snapshots,
    state: State,
    meta: Meta,
    view: View,
    membership: MembershipView,
    /// Events that have not been published yet.
    events: Vec<Event>,
    /// Whether the group's members have changed since the last publish.
    members_changed: bool,
    /// The highest feature level that this binary supports. Tests lower it.
    pub(super) level: u32,
}

/// A point-in-time copy of the state, from which a snapshot is written.
#[derive(Debug, Clone)]
pub(crate) struct Image {
    snapshots: Snapshots,
    state: State,
    meta: Meta,
}

impl Machine {
    /// Loads the newest snapshot in the directory, or starts empty. Blocks on file I/O.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or the newest snapshot is corrupt.
    pub(crate) fn restore(folder: &Path) -> Result<Self, SnapshotFileError> {
        let snapshots = Snapshots::open(folder)?;
        let (state, meta) = snapshots.restore()?.unwrap_or_default();
        let membership = MembershipView::of(&state, &meta);
        let view = View::new(&state, membership.clone());
        Ok(Self { snapshots, state, meta, view, membership, events: Vec::new(), members_changed: false, level: LEVEL })
    }

    /// The last applied entry and the members of the group.
    pub(crate) fn meta(&self) -> &Meta {
        &self.meta
    }

    /// A handle through which readers see the published state.
    pub(crate) fn view(&self) -> View {
        self.view.clone()
    }

    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    /// Applies the next committed entry and returns one outcome per proposal. Readers see the change after
    /// [`Machine::publish`].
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
    }

    /// Captures the current state for a snapshot.
    pub(crate) fn image(&self) -> Image {
        Image { snapshots: self.snapshots.clone(), state: self.state.clone(), meta: self.meta.clone() }
    }

    /// Replaces the state with that of a snapshot.
    pub(crate) fn replace(&mut self, state: State, meta: Meta) {
        self.state = state;
        self.meta = meta;
        self.events.clear();
        self.membership = MembershipView::of(&self.state, &self.meta);
        self.view.replace(&self.state, self.membership.clone());
    }
}

impl Image {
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
