//! The session table, which decides which session is used for each node.

use super::presence::{Presence, PresenceTable};
use longshore_transport::Session;
use longshore_wire::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;
use tokio::time::Instant;

/// The open sessions with each other control node. A node may have several, each with its own number; the last one is
/// used for new requests.
#[derive(Debug)]
pub(super) struct SessionTable {
    me: NodeId,
    sessions: Mutex<Sessions>,
    /// A counter that is incremented whenever a session is added or removed.
    changes: watch::Sender<u64>,
}

/// The contents of the session table, behind its mutex.
#[derive(Debug, Default)]
struct Sessions {
    /// Each node's sessions with their session numbers. The last one is used for new requests.
    by_node: BTreeMap<NodeId, Vec<(u64, Session)>>,
    /// The last session number that was allocated.
    last_number: u64,
    /// Whether each control node is connected, disconnected or about to stop.
    presence: PresenceTable,
}

impl SessionTable {
    pub(super) fn new(me: NodeId) -> Self {
        Self { me, sessions: Mutex::default(), changes: watch::Sender::new(0) }
    }

    fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Allocates a number for a new session.
    pub(super) fn next_number(&self) -> u64 {
        let mut sessions = self.sessions();
        sessions.last_number += 1;
        sessions.last_number
    }

    /// Adds a session, and makes it the one in use for its node.
    pub(super) fn insert(&self, number: u64, session: &Session) {
        {
            let mut sessions = self.sessions();
            let node = session.peer().node;
            sessions.by_node.entry(node).or_default().push((number, session.clone()));
            sessions.presence.connect(node);
        }
        self.changes.send_modify(|count| *count += 1);
    }

    /// Removes a closed session.
    pub(super) fn remove(&self, node: NodeId, number: u64) {
        {
            let mut sessions = self.sessions();
            if let Some(entries) = sessions.by_node.get_mut(&node) {
                entries.retain(|(other, _)| *other != number);
                if entries.is_empty() {
                    sessions.by_node.remove(&node);
                    sessions.presence.disconnect(node, Instant::now());
                }
            }
        }
        self.changes.send_modify(|count| *count += 1);
    }

    /// Returns the older sessions with `node` that this node must close. Only the node with the smaller id closes them.
    pub(super) fn superseded(&self, node: NodeId, number: u64) -> Vec<Session> {
        if self.me > node {
            return Vec::new();
        }
        let sessions = self.sessions();
        let older = sessions.by_node.get(&node).into_iter().flatten().filter(|(other, _)| *other < number);
        older.map(|(_, session)| session.clone()).collect()
    }

    /// Demotes a session, so that it is used only if there is no other with the node.
    pub(super) fn demote(&self, node: NodeId, number: u64) {
        let mut sessions = self.sessions();
        if let Some(entries) = sessions.by_node.get_mut(&node) {
            entries.sort_by_key(|(other, _)| *other != number);
        }
    }

    /// The open session that is in use with `node`, if there is one.
    pub(super) fn get(&self, node: NodeId) -> Option<Session> {
        let sessions = self.sessions();
        let live = sessions.by_node.get(&node)?.iter().rev().find(|(_, session)| !session.is_closed());
        live.map(|(_, session)| session.clone())
    }

    pub(super) fn all(&self) -> Vec<Session> {
        self.sessions().by_node.values().flatten().map(|(_, session)| session.clone()).collect()
    }

    /// The nodes that have an open session.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        let sessions = self.sessions();
        let live =
            sessions.by_node.iter().filter(|(_, entries)| entries.iter().any(|(_, session)| !session.is_closed()));
        live.map(|(node, _)| *node).collect()
    }

    /// Whether a node is connected, or how long it has been disconnected.
    pub(super) fn presence(&self, node: NodeId) -> Presence {
        self.sessions().presence.get(node, Instant::now())
    }

    /// Sets the known nodes, and drops the presence of other disconnected nodes.
    pub(super) fn set_known(&self, nodes: &BTreeSet<NodeId>) {
        self.sessions().presence.set_known(nodes, Instant::now());
    }

    /// Records that a node is about to stop.
    pub(super) fn mark_leaving(&self, node: NodeId) {
        self.sessions().presence.mark_leaving(node, Instant::now());
    }

    /// Whether a node is about to stop.
    pub(super) fn is_leaving(&self, node: NodeId) -> bool {
        self.sessions().presence.is_leaving(node, Instant::now())
    }

    /// Returns the highest session number among the sessions with `node`. Panics if there are none.
    #[cfg(test)]
    pub(super) fn newest(&self, node: NodeId) -> u64 {
        self.sessions().by_node[&node].iter().map(|(number, _)| *number).max().unwrap()
    }

    /// The number of sessions with `node`.
    #[cfg(test)]
    pub(super) fn count(&self, node: NodeId) -> usize {
        self.sessions().by_node.get(&node).map_or(0, Vec::len)
    }

    /// Subscribes to sessions being added and removed.
    pub(super) fn changed(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}
