//! Tracks which control nodes are connected, and since when the others have been disconnected.
//!
//! Every node tracks this, so that a new leader immediately knows how long another node has been disconnected.

use longshore_wire::NodeId;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;
use tokio::time::Instant;

/// How long a node's announcement that it is about to stop is valid. After that, the node is assumed to stay.
const LEAVING_TTL: Duration = Duration::from_secs(60);

/// Whether a control node is connected to this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The node has a session.
    Connected,
    /// The node has had no session for this long.
    Disconnected(Duration),
}

impl Presence {
    /// Whether the node has been disconnected for at least `duration`.
    pub(crate) fn is_disconnected_for(self, duration: Duration) -> bool {
        matches!(self, Self::Disconnected(elapsed) if elapsed >= duration)
    }
}

/// The presence of every tracked control node.
#[derive(Debug, Default)]
pub(super) struct PresenceTable(HashMap<NodeId, Entry>);

/// The connection status of one control node.
#[derive(Debug)]
struct Entry {
    /// When the node's last session closed; `None` while it has one.
    disconnected_at: Option<Instant>,
    /// When the node announced that it is about to stop.
    leaving_since: Option<Instant>,
}

impl PresenceTable {
    /// Tracks these nodes, and any other node only while it is connected.
    pub(super) fn set_known(&mut self, nodes: &BTreeSet<NodeId>, now: Instant) {
        self.0.retain(|node, entry| entry.disconnected_at.is_none() || nodes.contains(node));
        for node in nodes {
            self.entry(*node, now);
        }
    }

    /// Records a new session with the node. The node may have restarted before its old session closed, so this clears
    /// any announcement that it is about to stop.
    pub(super) fn connect(&mut self, node: NodeId) {
        self.0.insert(node, Entry { disconnected_at: None, leaving_since: None });
    }

    /// Records that the last session with the node has closed.
    pub(super) fn disconnect(&mut self, node: NodeId, now: Instant) {
        self.0.insert(node, Entry { disconnected_at: Some(now), leaving_since: None });
    }

    /// Records that the node is about to stop.
    pub(super) fn mark_leaving(&mut self, node: NodeId, now: Instant) {
        self.entry(node, now).leaving_since = Some(now);
    }

    /// Whether a node is about to stop. It is still running, but must not be given workers.
    pub(super) fn is_leaving(&self, node: NodeId, now: Instant) -> bool {
        let leaving = self.0.get(&node).and_then(|entry| entry.leaving_since);
        leaving.is_some_and(|since| now - since < LEAVING_TTL)
    }

    /// The presence of a node. An unknown node counts as having just disconnected.
    pub(super) fn get(&self, node: NodeId, now: Instant) -> Presence {
        match self.0.get(&node) {
            Some(Entry { disconnected_at: None, .. }) => Presence::Connected,
            Some(Entry { disconnected_at: Some(since), .. }) => Presence::Disconnected(now - *since),
            None => Presence::Disconnected(Duration::ZERO),
        }
    }

    /// Returns the node's entry. A missing entry is created as disconnected since `now`.
    fn entry(&mut self, node: NodeId, now: Instant) -> &mut Entry {
        self.0.entry(node).or_insert(Entry { disconnected_at: Some(now), leaving_since: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaving_is_cleared_by_a_reconnect_or_after_a_minute() {
        let node = NodeId::from(1);
        let mut table = PresenceTable::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        table.connect(node);
        table.mark_leaving(node, at(1));
        assert!(table.is_leaving(node, at(2)));
        assert!(!table.is_leaving(node, at(1) + LEAVING_TTL), "the announcement has expired");
        table.disconnect(node, at(3));
        table.connect(node);
        assert!(!table.is_leaving(node, at(4)), "the node has reconnected");
        table.mark_leaving(node, at(5));
        table.connect(node);
        assert!(!table.is_leaving(node, at(6)), "the node has reconnected before its old session closed");
    }

    #[test]
    fn disconnected_time_counts_from_the_close_of_the_last_session() {
        let node = NodeId::from(1);
        let mut table = PresenceTable::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(table.get(node, at(0)), Presence::Disconnected(Duration::ZERO));
        table.set_known(&[node].into(), at(0));
        assert_eq!(table.get(node, at(2)), Presence::Disconnected(Duration::from_secs(2)));
        table.connect(node);
        assert_eq!(table.get(node, at(6)), Presence::Connected);
        table.set_known(&BTreeSet::new(), at(6));
        assert_eq!(table.get(node, at(6)), Presence::Connected, "the removed node is still connected");
        table.disconnect(node, at(7));
        assert!(table.get(node, at(9)).is_disconnected_for(Duration::from_secs(2)));
        table.set_known(&BTreeSet::new(), at(9));
        assert_eq!(
            table.get(node, at(9)),
            Presence::Disconnected(Duration::ZERO),
            "the removed node is no longer tracked"
        );
    }
}
