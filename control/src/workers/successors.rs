//! Predicts which control node will own each of this node's workers if this node fails.
//!
//! A worker dials that node first, which saves a redirect and a second handshake. It is only a hint: the dialed node
//! decides by the ring, as for any attach.

use longshore_state::{Node, Ring, State};
use longshore_wire::NodeId;
use std::sync::{Mutex, PoisonError};

/// Predicts which control node would take over each worker if this node failed. Caches the last seen hash ring and the
/// same ring without this node, because every heartbeat needs them.
#[derive(Debug, Default)]
pub(crate) struct Successors(Mutex<(Ring, Ring)>);

impl Successors {
    /// Returns the control node that would take over `worker` if `me` failed, or `None` if there is no other.
    pub(crate) fn next_owner<'a>(&self, state: &'a State, me: NodeId, worker: NodeId) -> Option<&'a Node> {
        let mut rings = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if rings.0 != *state.nodes().ring() {
            *rings = (state.nodes().ring().clone(), state.nodes().ring().without(me));
        }
        let (next, _) = rings.1.owner(worker.slot()).filter(|(next, _)| *next != me)?;
        state.nodes().node(next)
    }
}
