//! Tracks how fresh each control node's applied state is: the start time of the latest read index it has applied.
//!
//! ```text
//! every node, continuously: request a read index from the leader ─▶ apply it ─▶ the local state is fresh
//!                             └ the request carries the age of the previous read ─▶ the leader tracks every node
//! ```
//!
//! A node with stale state may be partitioned, and other nodes may already own its workers. Each node measures ages on
//! its own clock, and sends only durations.

use super::Group;
use super::engine::Engine;
use longshore_wire::NodeId;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A node whose state is older than this does not manage workers.
pub(crate) const MAX_STATE_AGE: Duration = Duration::from_secs(5);
/// Delay between reads. It is short enough that one lost read does not matter.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Tracks how up to date each control node's state is: the start time of its latest linearizable read, as far as this
/// node knows.
#[derive(Debug, Default)]
pub(super) struct Freshness(Mutex<HashMap<NodeId, Instant>>);

impl Freshness {
    /// Records that `node` has applied a read index that was requested at `started`.
    pub(super) fn record(&self, node: NodeId, started: Instant) {
        let mut reads = self.reads();
        let newest = reads.entry(node).or_insert(started);
        *newest = started.max(*newest);
    }

    /// The start time of the latest read that `node` has applied, if known.
    pub(super) fn get(&self, node: NodeId) -> Option<Instant> {
        self.reads().get(&node).copied()
    }

    /// Locks the map from each node to the start time of its latest linearizable read.
    fn reads(&self) -> MutexGuard<'_, HashMap<NodeId, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Engine {
    /// Milliseconds since this node started its latest completed linearizable read. `None` before the first one.
    pub(super) fn read_age_ms(&self) -> Option<u64> {
        let started = self.freshness.get(self.node)?;
        Some(u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Records how many milliseconds ago another node started its latest completed linearizable read.
    pub(super) fn record_read_age(&self, node: NodeId, age_ms: Option<u64>) {
        if let Some(started) = age_ms.and_then(|age| Instant::now().checked_sub(Duration::from_millis(age))) {
            self.freshness.record(node, started);
        }
    }
}

impl Group {
    /// The start time of the latest read that a control node has applied, as far as this node knows. Only the leader
    /// receives this from other nodes.
    pub(crate) fn last_read_started_at(&self, node: NodeId) -> Option<Instant> {
        self.engine().freshness.get(node)
    }

    /// Whether this node's state is fresh enough to manage workers. Below the floor, it never is.
    pub(crate) fn is_fresh(&self) -> bool {
        self.is_caught_up() && !self.is_below_floor()
    }

    /// Whether this node has applied everything that was committed [`MAX_STATE_AGE`] ago.
    pub(super) fn is_caught_up(&self) -> bool {
        self.last_read_started_at(self.engine().node).is_some_and(|started| started.elapsed() < MAX_STATE_AGE)
    }
}

/// Keeps this node's state fresh until the group stops.
pub(super) async fn refresh_loop(group: Group) {
    let stop = group.engine().stop.clone();
    let reading = async {
        loop {
            // A successful read updates the freshness as a side effect.
            let _ = group.read_index().await;
            sleep(REFRESH_INTERVAL).await;
        }
    };
    stop.run_until_cancelled(reading).await;
}
