//! Predicts which control node will own each of this node's workers if this node fails.
//!
//! A worker dials that node first, which spares it a redirect and a second handshake. It is only a hint: the node that is dialled
//! decides by the ring, as at any attach.

use longshore_state::{Node, Ring, State};
use longshore_wire::NodeId;
use std::sync::{Mutex, PoisonError};

/// The ring when it was last looked at, and that ring without this node. Cached, since every heartbeat asks.
#[derive(Debug, Default)]
pub(crate) struct Successors(Mutex<(Ring, Ring)>);

impl Successors {
    /// The next owner of a worker of `me`, unless there is no other owner.
    pub(crate) fn of<'a>(&self, state: &'a State, me: NodeId, worker: NodeId) -> Option<&'a Node> {
        let mut rings = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if rings.0 != *state.ring() {
            *rings = (state.ring().clone(), state.ring().without(me));
        }
        let (next, _) = rings.1.owner(worker.slot()).filter(|(next, _)| *next != me)?;
        state.node(next)
    }
}
