//! A session with a control node and, if it is tunneled, the outer session that carries it.

use crate::services::directory::Directory;
use longshore_transport::{Carrier, Session};
use longshore_wire::service::ServiceDirectory;
use longshore_wire::worker::Accepted;
use longshore_wire::{ClusterUri, NodeId};
use tokio::sync::watch;

/// The latest instruction from the control node that manages this worker (its owner): stay attached, move to another
/// control node, or search for one.
#[derive(Debug, Clone, Default)]
pub(super) enum OwnerDirective {
    /// The current owner still manages this worker.
    #[default]
    Stay,
    /// The given control node is the new owner.
    Moved(Owner),
    /// The owner is cut off from the cluster. The control nodes at these addresses may know a new owner.
    Search(Vec<ClusterUri>),
}

/// The identity and addresses of the control node that manages this worker and sends it commands.
#[derive(Debug, Clone)]
pub(super) struct Owner {
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) addresses: Vec<ClusterUri>,
}

/// A route to the owner through another control node.
pub(super) struct Tunnel {
    pub(super) outer_session: Session,
    pub(super) owner: Owner,
}

/// A connection to a control node. Its sessions close when their last handle is dropped.
pub(crate) struct Connection {
    pub(super) session: Session,
    /// The tunnel in which `session` runs, if any.
    pub(super) tunnel: Option<Tunnel>,
    /// The control node's latest instruction to stay, move to a new owner, or search for one.
    pub(super) directive: watch::Receiver<OwnerDirective>,
    /// The latest service directory that the control node has sent.
    pub(super) directory: watch::Receiver<Option<ServiceDirectory>>,
}

impl Connection {
    /// The directly connected session: `session` itself, or the outer one of a tunnel. It can carry further tunnels.
    pub(super) fn direct_session(&self) -> &Session {
        self.tunnel.as_ref().map_or(&self.session, |tunnel| &tunnel.outer_session)
    }

    /// Whether replacing the session would interrupt a stream, such as a shell, or a request from the cluster.
    pub(super) fn is_in_use(&self) -> bool {
        self.session.stream_count() > 0 || self.session.inbound_request_count() > 0
    }

    /// Returns a future that applies this session's service directories, including one that has already arrived.
    pub(super) fn apply_directories(&self, directory: Directory) -> impl Future<Output = ()> + use<> {
        let mut received = self.directory.clone();
        async move {
            while received.changed().await.is_ok() {
                if let Some(latest) = received.borrow_and_update().clone() {
                    directory.set(latest);
                }
            }
        }
    }

    /// The transport of the direct session, which determines how the connection is protected.
    pub(super) fn carrier(&self) -> Carrier {
        self.direct_session().peer().carrier
    }
}

/// A connection to the control node that manages this worker, after that node has accepted the attach request.
pub(super) struct Attached {
    pub(super) connection: Connection,
    /// The owner's reply to the attach request.
    pub(super) accepted: Accepted,
    /// The addresses of the control node that will own this worker if the owner fails, taken from heartbeat responses.
    pub(super) successor: watch::Sender<Vec<ClusterUri>>,
}
