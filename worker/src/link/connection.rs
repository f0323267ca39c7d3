//! A session with a control node, and the session below it when it runs through a tunnel.

use longshore_transport::{Carrier, Session};
use longshore_wire::worker::Accepted;
use longshore_wire::{ClusterUri, NodeId};
use tokio::sync::watch;

/// What a control node tells the worker that it owns.
#[derive(Debug, Clone, Default)]
pub(super) enum Directions {
    /// It drives this worker.
    #[default]
    Stay,
    /// This one does from now on.
    Moved(Owner),
    /// It is cut off from the others. They may know another owner, at these addresses.
    Search(Vec<ClusterUri>),
}

/// The control node that owns this worker, and where it can be dialled.
#[derive(Debug, Clone)]
pub(super) struct Owner {
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) addresses: Vec<ClusterUri>,
}

/// A way to a control node. Its sessions end when nothing uses them any more.
pub(crate) struct Connection {
    pub(super) session: Session,
    /// The session that carries the tunnel in which this one runs.
    pub(super) tunnel: Option<Session>,
    /// Where this control node sends the worker.
    pub(super) directions: watch::Receiver<Directions>,
}

impl Connection {
    /// The session that was dialled: this one, or the one around the tunnel. It can carry further tunnels.
    pub(super) fn dialled(&self) -> &Session {
        self.tunnel.as_ref().unwrap_or(&self.session)
    }

    /// What protects this connection.
    pub(super) fn carrier(&self) -> Carrier {
        self.dialled().peer().carrier
    }
}

/// A connection to the owner, which has accepted this worker.
pub(super) struct Attached {
    pub(super) connection: Connection,
    pub(super) accepted: Accepted,
    /// The addresses of the control node that will own this worker if this one fails, as its heartbeats have named them.
    pub(super) successor: watch::Sender<Vec<ClusterUri>>,
}
