//! Cluster membership events, in log order.
//!
//! The events of a log entry are derived by comparing the states before and after it. An event's id is the entry's
//! index and its position within the entry, so every control node has the same events under the same ids. Only the
//! newest events are retained, in memory. A slow reader never blocks the writer; it gets a [`Gap`] instead.

use longshore_state::{Change, History, HistoryItem, NodeView, Roster, State};
use longshore_storage::{Position, SnapshotMetadata};
use longshore_wire::{Code, Failure, NodeId};
use prometheus_client::metrics::counter::Counter;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// An event id. As a cursor, it points just after that event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cursor {
    /// Index of the log entry.
    pub(crate) index: u64,
    /// Position among the entry's events, starting at 1.
    pub(crate) position: u32,
}

/// The role of a control node in the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RaftRole {
    Voter,
    /// Receives the log but does not vote.
    Learner,
}

/// A membership event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    pub(crate) id: Cursor,
    pub(crate) kind: EventKind,
}

/// What changed in a membership event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EventKind {
    /// A node changed.
    Node(Change),
    /// The Raft role of the control node `node` changed from `before` to `now`, where `None` means that it is not a
    /// member. `view` describes the node, if it is registered.
    Role { node: NodeId, view: Option<NodeView>, before: Option<RaftRole>, now: Option<RaftRole> },
    /// A new leader committed its first entry, in `term`. `before` is the previous leader, and `view` describes the new
    /// one, if it is registered.
    Leader { leader: NodeId, view: Option<NodeView>, term: u64, before: Option<NodeId> },
}

/// The membership at one log position. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct MembershipView {
    /// The last entry applied.
    pub(crate) applied: Option<Position>,
    /// The registered nodes with their states and owners.
    pub(crate) roster: Roster,
    /// The members of the Raft group.
    pub(crate) roles: Arc<BTreeMap<NodeId, RaftRole>>,
    /// The position of the log entry that last changed `roles`.
    roles_at: Option<Position>,
}

/// Why the events after a cursor are not available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gap {
    /// They have been evicted from the history.
    Evicted,
    /// This node started later, or installed a snapshot instead of applying their entries.
    NeverSeen,
    /// This node has not applied their entries yet.
    Ahead,
}

/// A bounded history of the newest membership events. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct MembershipEvents {
    inner: Arc<Mutex<EventHistory>>,
    /// Notifies subscribers when events are added.
    changed: Arc<watch::Sender<()>>,
    /// Number of times that a worker has moved from one managing control node (its owner) to another since this node
    /// started.
    pub(crate) owner_moves: Counter,
}

/// The retained membership events and the membership that results from them.
#[derive(Debug)]
struct EventHistory {
    events: History<Event>,
    /// The cursor at which this node started recording events.
    first: Cursor,
    /// The membership after the newest event.
    membership: MembershipView,
}

impl EventHistory {
    fn new(membership: MembershipView) -> Self {
        Self { events: History::new(membership.cursor()), first: membership.cursor(), membership }
    }
}

impl HistoryItem for Event {
    type Position = Cursor;

    fn position(&self) -> Cursor {
        self.id
    }

    fn bytes(&self) -> usize {
        size_of::<Self>()
    }
}

impl Event {
    /// Whether the event is a worker moving from one managing control node (its owner) to another.
    fn is_owner_move(&self) -> bool {
        matches!(&self.kind, EventKind::Node(Change::Owner { now, before: Some((before, _)) })
            if now.owner.is_some_and(|(owner, _)| owner != *before))
    }
}

impl MembershipView {
    pub(super) fn new(state: &State, meta: &SnapshotMetadata) -> Self {
        let members = &meta.members;
        let role = |node: &NodeId| {
            if members.voters.iter().any(|voters| voters.contains(node)) { RaftRole::Voter } else { RaftRole::Learner }
        };
        let roles = members.nodes.iter().map(|node| (*node, role(node))).collect();
        Self {
            applied: meta.applied,
            roster: state.nodes().roster(),
            roles: Arc::new(roles),
            roles_at: meta.members_at,
        }
    }

    /// The membership after one more entry. Cheap for most entries, which do not change the roles.
    pub(super) fn next(&self, state: &State, meta: &SnapshotMetadata) -> Self {
        if self.roles_at != meta.members_at {
            return Self::new(state, meta);
        }
        Self { applied: meta.applied, roster: state.nodes().roster(), ..self.clone() }
    }

    /// The cursor just after all events that led to this membership.
    pub(crate) fn cursor(&self) -> Cursor {
        Cursor { index: self.applied.map_or(0, |applied| applied.index + 1), position: 0 }
    }

    /// The events between this membership and `next`, which is one entry later.
    pub(super) fn events_until(&self, next: &Self, index: u64) -> Vec<Event> {
        let mut kinds: Vec<EventKind> =
            next.roster.changes_since(&self.roster).into_iter().map(EventKind::Node).collect();
        kinds.extend(self.role_changes_until(next));
        let leader = |membership: &Self| membership.applied.map(|applied| (applied.term, applied.leader));
        if leader(self) != leader(next)
            && let Some((term, leader)) = leader(next)
        {
            let before = self.applied.map(|applied| applied.leader);
            kinds.push(EventKind::Leader { leader, view: next.roster.node_view(leader), term, before });
        }
        let numbered = (1..).zip(kinds);
        numbered.map(|(position, kind)| Event { id: Cursor { index, position }, kind }).collect()
    }

    /// Returns an event for each control node whose Raft role differs in `next`.
    fn role_changes_until(&self, next: &Self) -> Vec<EventKind> {
        if Arc::ptr_eq(&self.roles, &next.roles) {
            return Vec::new();
        }
        let mut nodes: Vec<NodeId> = self.roles.keys().chain(next.roles.keys()).copied().collect();
        nodes.sort_unstable();
        nodes.dedup();
        let changed = |node: NodeId| {
            let before = self.roles.get(&node).copied();
            let now = next.roles.get(&node).copied();
            let view = next.roster.node_view(node);
            (before != now).then_some(EventKind::Role { node, view, before, now })
        };
        nodes.into_iter().filter_map(changed).collect()
    }
}

impl MembershipEvents {
    pub(super) fn new(membership: MembershipView) -> Self {
        let history = EventHistory::new(membership);
        Self { inner: Arc::new(Mutex::new(history)), changed: Arc::default(), owner_moves: Counter::default() }
    }

    /// Appends events, and stores the membership that results from them.
    pub(super) fn add(&self, events: Vec<Event>, membership: MembershipView) {
        let is_change = !events.is_empty();
        let moved = events.iter().filter(|event| event.is_owner_move()).count();
        self.owner_moves.inc_by(moved as u64);
        let mut history = self.lock();
        for event in events {
            history.events.push(event);
        }
        let before = std::mem::replace(&mut history.membership, membership);
        drop(history);
        // Drop outside the lock, because this may free a lot of memory.
        drop(before);
        if is_change {
            self.changed.send_replace(());
        }
    }

    /// Discards all events and restarts from the membership of an installed snapshot.
    pub(super) fn reset(&self, membership: MembershipView) {
        let mut history = self.lock();
        *history = EventHistory::new(membership);
        drop(history);
        self.changed.send_replace(());
    }

    /// The current membership.
    pub(crate) fn membership(&self) -> MembershipView {
        self.lock().membership.clone()
    }

    /// Returns up to `limit` events after `cursor`.
    ///
    /// # Errors
    /// Returns a [`Gap`] if some of them are not available.
    pub(crate) fn events_after(&self, cursor: Cursor, limit: usize) -> Result<Vec<Event>, Gap> {
        let history = self.lock();
        if cursor > history.membership.cursor() {
            return Err(Gap::Ahead);
        }
        let gap = if history.events.start() == history.first { Gap::NeverSeen } else { Gap::Evicted };
        Ok(history.events.after(cursor).ok_or(gap)?.take(limit).cloned().collect())
    }

    /// Subscribes to notifications of new events.
    pub(crate) fn changed(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, EventHistory> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.position)
    }
}

impl FromStr for Cursor {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        let parse = || {
            let (index, position) = text.split_once('.')?;
            Some(Self { index: index.parse().ok()?, position: position.parse().ok()? })
        };
        parse()
            .ok_or_else(|| Failure::new(Code::Invalid, "invalid event id: expected INDEX.POSITION, for example 1204.1"))
    }
}
