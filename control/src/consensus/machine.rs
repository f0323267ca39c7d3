//! The state machine in memory, and its snapshots on disk.
//!
//! ```text
//! entries ─▶ Machine (owned by the Raft engine, one writer) ─▶ View (all readers get the newest applied state)
//!               │ image (a clone, cheap)
//!               ▼
//!           Snapshots: <index>-<term>.snap.tmp ─ fsync ─ rename ─ fsync directory; the two newest are kept
//! ```
//!
//! The machine itself is not on disk: after a start it is the newest snapshot plus the log after it. It must never publish
//! a state that is not committed.

mod events;
mod view;

pub(crate) use events::{Cursor, Event, EventKind, Events, Gap, MembershipView, RaftRole};
pub(crate) use view::View;

use longshore_state::{EntryError, LEVEL, Outcome, State};
use longshore_storage::{Entry, Meta, Payload, SnapshotFile, SnapshotFileError, Snapshots};
use std::path::Path;

/// The state machine.
#[derive(Debug)]
pub(crate) struct Machine {
    snapshots: Snapshots,
    state: State,
    meta: Meta,
    view: View,
    membership: MembershipView,
    /// Events that readers do not have yet.
    events: Vec<Event>,
    /// Whether the group's members have changed since the last publish.
    members_changed: bool,
    /// The feature level that this program knows; tests make it lower.
    pub(super) level: u32,
}

/// The state at one moment, for a snapshot.
#[derive(Debug, Clone)]
pub(crate) struct Image {
    snapshots: Snapshots,
    state: State,
    meta: Meta,
}

impl Machine {
    /// Starts from the newest snapshot in the directory, or empty. Reads files: not for a runtime's thread.
    ///
    /// # Errors
    /// When the directory cannot be read, or the newest snapshot is damaged.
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

    /// What readers get.
    pub(crate) fn view(&self) -> View {
        self.view.clone()
    }

    /// Its snapshots.
    pub(crate) fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    /// Applies the next committed entry; the outcome of each of its proposals. Readers see it after [`Machine::publish`].
    ///
    /// # Errors
    /// When the entry cannot be read: a newer release wrote it. Nothing may be applied after that.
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

    /// Lets readers see what has been applied.
    pub(crate) fn publish(&mut self) {
        let members_changed = std::mem::take(&mut self.members_changed);
        self.view.publish(&self.state, members_changed, self.membership.clone(), std::mem::take(&mut self.events));
    }

    /// The state as it is now.
    pub(crate) fn image(&self) -> Image {
        Image { snapshots: self.snapshots.clone(), state: self.state.clone(), meta: self.meta.clone() }
    }

    /// Replaces the state by that of a snapshot.
    pub(crate) fn replace(&mut self, state: State, meta: Meta) {
        self.state = state;
        self.meta = meta;
        self.events.clear();
        self.membership = MembershipView::of(&self.state, &self.meta);
        self.view.replace(&self.state, self.membership.clone());
    }
}

impl Image {
    /// Writes the snapshot file. Blocks: not for a runtime's thread.
    ///
    /// # Errors
    /// When the disk refuses.
    pub(crate) fn save(&self) -> Result<SnapshotFile, SnapshotFileError> {
        self.snapshots.save(&self.state, &self.meta)
    }
}

#[cfg(test)]
mod tests;
