//! Events of the cluster's membership, in the order of the log.
//!
//! The events of a log entry come from comparing the state before it with the state after it. Their number is the entry's
//! index and their place in the entry, so every control node has the same events under the same numbers. Only the newest are
//! kept, in memory. A reader that is too slow gets a [`Gap`]; nothing waits for it.

use longshore_state::{Change, History, HistoryItem, NodeView, Roster, State};
use longshore_storage::{Meta, Position};
use longshore_wire::NodeId;
use prometheus_client::metrics::counter::Counter;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// A place in the sequence of events, after the event with this number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cursor {
    /// Index of the log entry.
    pub(crate) index: u64,
    /// Place of the event among those of the entry, from 1.
    pub(crate) position: u32,
}

/// The role of a control node in the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RaftRole {
    /// It votes.
    Voter,
    /// It gets the log but does not vote.
    Learner,
}

/// One event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Event {
    /// Its number.
    pub(crate) at: Cursor,
    /// What happened.
    pub(crate) kind: EventKind,
}

/// What can happen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EventKind {
    /// A node changed.
    Node(Change),
    /// The Raft role of a control node changed; `None` = not a member.
    Role { node: NodeId, view: Option<NodeView>, before: Option<RaftRole>, now: Option<RaftRole> },
    /// Another node leads. This is its first entry.
    Leader { leader: NodeId, view: Option<NodeView>, term: u64, before: Option<NodeId> },
}

/// The membership at one moment. A clone is cheap.
#[derive(Debug, Clone)]
pub(crate) struct MembershipView {
    /// The last entry applied.
    pub(crate) applied: Option<Position>,
    /// The nodes.
    pub(crate) roster: Roster,
    /// The members of the Raft group.
    pub(crate) roles: Arc<BTreeMap<NodeId, RaftRole>>,
    roles_at: Option<Position>,
}

/// Why the events after a cursor are not available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gap {
    /// They are not kept any more.
    Forgotten,
    /// This node started later, or installed a snapshot instead of applying their entries.
    NeverSeen,
    /// This node has not applied their entries yet.
    Ahead,
}

/// The newest events. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Events {
    kept: Arc<Mutex<Kept>>,
    changed: Arc<watch::Sender<()>>,
    /// How often a worker got another owner since this node's start.
    pub(crate) moves: Counter,
}

#[derive(Debug)]
struct Kept {
    events: History<Event>,
    /// Where this node's events began.
    first: Cursor,
    membership: MembershipView,
}

impl Kept {
    fn new(membership: MembershipView) -> Self {
        Self { events: History::new(membership.cursor()), first: membership.cursor(), membership }
    }
}

impl HistoryItem for Event {
    type Position = Cursor;

    fn position(&self) -> Cursor {
        self.at
    }

    fn bytes(&self) -> usize {
        size_of::<Self>()
    }
}

impl Event {
    /// Whether a worker got another owner.
    fn is_move(&self) -> bool {
        matches!(&self.kind, EventKind::Node(Change::Owner { now, before: Some((before, _)) })
            if now.owner.is_some_and(|(owner, _)| owner != *before))
    }
}

impl MembershipView {
    pub(super) fn of(state: &State, meta: &Meta) -> Self {
        let members = &meta.members;
        let role = |node: &NodeId| {
            if members.voters.iter().any(|voters| voters.contains(node)) { RaftRole::Voter } else { RaftRole::Learner }
        };
        let roles = members.nodes.iter().map(|node| (*node, role(node))).collect();
        Self { applied: meta.applied, roster: state.roster(), roles: Arc::new(roles), roles_at: meta.members_at }
    }

    /// The membership one entry later. Cheap, since most entries do not change it.
    pub(super) fn next(&self, state: &State, meta: &Meta) -> Self {
        if self.roles_at != meta.members_at {
            return Self::of(state, meta);
        }
        Self { applied: meta.applied, roster: state.roster(), ..self.clone() }
    }

    /// The place after all events that led to it.
    pub(crate) fn cursor(&self) -> Cursor {
        Cursor { index: self.applied.map_or(0, |applied| applied.index + 1), position: 0 }
    }

    /// The events that led from here to `next`, one entry later.
    pub(super) fn events_until(&self, next: &Self, index: u64) -> Vec<Event> {
        let mut kinds: Vec<EventKind> =
            next.roster.changes_since(&self.roster).into_iter().map(EventKind::Node).collect();
        kinds.extend(self.roles_until(next));
        let leader = |membership: &Self| membership.applied.map(|applied| (applied.term, applied.leader));
        if let Some((term, leader)) = leader(next).filter(|now| leader(self) != Some(*now)) {
            let before = self.applied.map(|applied| applied.leader);
            kinds.push(EventKind::Leader { leader, view: next.roster.node_view(leader), term, before });
        }
        let numbered = (1..).zip(kinds);
        numbered.map(|(position, kind)| Event { at: Cursor { index, position }, kind }).collect()
    }

    fn roles_until(&self, next: &Self) -> Vec<EventKind> {
        if Arc::ptr_eq(&self.roles, &next.roles) {
            return Vec::new();
        }
        let mut nodes: Vec<NodeId> = self.roles.keys().chain(next.roles.keys()).copied().collect();
        nodes.sort_unstable();
        nodes.dedup();
        let changed = |node: NodeId| {
            let (before, now) = (self.roles.get(&node).copied(), next.roles.get(&node).copied());
            let view = next.roster.node_view(node);
            (before != now).then_some(EventKind::Role { node, view, before, now })
        };
        nodes.into_iter().filter_map(changed).collect()
    }
}

impl Events {
    pub(super) fn new(membership: MembershipView) -> Self {
        let kept = Kept::new(membership);
        Self { kept: Arc::new(Mutex::new(kept)), changed: Arc::default(), moves: Counter::default() }
    }

    /// Adds the events that led to this membership.
    pub(super) fn add(&self, events: Vec<Event>, membership: MembershipView) {
        let is_change = !events.is_empty();
        let moved = events.iter().filter(|event| event.is_move()).count();
        self.moves.inc_by(moved as u64);
        let mut kept = self.kept();
        events.into_iter().for_each(|event| kept.events.push(event));
        let before = std::mem::replace(&mut kept.membership, membership);
        drop(kept);
        // Not under the lock: this may free much memory.
        drop(before);
        if is_change {
            self.changed.send_replace(());
        }
    }

    /// Drops all events: this membership came with a snapshot.
    pub(super) fn reset(&self, membership: MembershipView) {
        let mut kept = self.kept();
        *kept = Kept::new(membership);
        drop(kept);
        self.changed.send_replace(());
    }

    /// The membership now.
    pub(crate) fn membership(&self) -> MembershipView {
        self.kept().membership.clone()
    }

    /// The events after a cursor, at most `limit`.
    ///
    /// # Errors
    /// When some of them are not available.
    pub(crate) fn after(&self, cursor: Cursor, limit: usize) -> Result<Vec<Event>, Gap> {
        let kept = self.kept();
        if cursor > kept.membership.cursor() {
            return Err(Gap::Ahead);
        }
        let gap = if kept.events.start() == kept.first { Gap::NeverSeen } else { Gap::Forgotten };
        Ok(kept.events.after(cursor).ok_or(gap)?.take(limit).cloned().collect())
    }

    /// Wakes when there are new events.
    pub(crate) fn changed(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.position)
    }
}

impl FromStr for Cursor {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let read = || {
            let (index, position) = text.split_once('.')?;
            Some(Self { index: index.parse().ok()?, position: position.parse().ok()? })
        };
        read().ok_or_else(|| "an event's id is INDEX.POSITION, for example 1204.1".to_owned())
    }
}
