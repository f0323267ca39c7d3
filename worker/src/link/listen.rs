//! Accepts inbound connections from control nodes. Most workers have no listener, in which case none of this runs.
//!
//! The control node only opens the connection. The worker then authenticates and attaches as if it had dialed.

use super::connect::Connector;
use super::connection::Connection;
use crate::background::Background;
use crate::options::Listen;
use crate::socket::CurrentSession;
use longshore_transport::{ListenError, Listener, PendingConnection};
use longshore_wire::{ClusterUri, Code, Failure};
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

/// Inbound connections queued for the connection loop, which takes one only while it is disconnected.
const INBOUND_QUEUE_CAPACITY: usize = 1;

/// The worker's bound listeners.
pub(crate) struct Listeners {
    listeners: Vec<Listener>,
    /// The advertised addresses at which control nodes can dial this worker.
    pub(crate) addresses: Vec<ClusterUri>,
}

impl Listeners {
    /// Binds all configured listeners.
    ///
    /// # Errors
    /// Fails if an address is in use or cannot be bound.
    pub(crate) async fn bind(listen: Vec<Listen>) -> Result<Self, ListenError> {
        let mut bound = Self { listeners: Vec::new(), addresses: Vec::new() };
        for Listen { options, advertise } in listen {
            let listener = Listener::bind(options).await?;
            tracing::info!(address = %listener.local_addr(), "listening for connections from control nodes");
            bound.listeners.push(listener);
            bound.addresses.extend(advertise);
        }
        Ok(bound)
    }

    /// Spawns the accept loops and returns the receiver of authenticated connections. Connections are rejected while
    /// `current_session` holds a session.
    pub(crate) fn serve(
        self,
        connector: &Arc<Connector>,
        current_session: &watch::Receiver<CurrentSession>,
        background: &Background,
    ) -> mpsc::Receiver<Connection> {
        let (inbound, connections) = mpsc::channel(INBOUND_QUEUE_CAPACITY);
        for listener in self.listeners {
            let acceptor = Arc::new(Acceptor {
                connector: Arc::clone(connector),
                current_session: current_session.clone(),
                inbound: inbound.clone(),
            });
            background.spawn("listener", accept_loop(listener, acceptor, background.clone()));
        }
        connections
    }
}

/// Authenticates inbound connections and passes them to the connection loop.
struct Acceptor {
    connector: Arc<Connector>,
    current_session: watch::Receiver<CurrentSession>,
    inbound: mpsc::Sender<Connection>,
}

async fn accept_loop(listener: Listener, acceptor: Arc<Acceptor>, background: Background) {
    loop {
        match listener.accept().await {
            // The listener limits the number of unauthenticated connections.
            Ok(pending) => drop(background.tracker.spawn(Arc::clone(&acceptor).handle_connection(pending))),
            Err(error) => {
                tracing::error!(address = %listener.local_addr(), %error, "listener failed");
                return;
            }
        }
    }
}

impl Acceptor {
    async fn handle_connection(self: Arc<Self>, pending: PendingConnection) {
        let link = match pending.upgrade().await {
            Ok(link) => link,
            Err(error) => return tracing::debug!(%error, "cannot set up an inbound connection"),
        };
        let connection = match self.connector.handshake(link).await {
            Ok(connection) => connection,
            Err(error) => {
                return tracing::warn!(
                    error = error.message,
                    "a control node dialled this worker, but the handshake failed"
                );
            }
        };
        if self.current_session.borrow().is_ok() {
            let rejection = Failure::new(Code::Conflict, "this worker is already connected");
            return connection.session.close(rejection);
        }
        let peer = connection.session.peer();
        let remote = peer.remote.map(tracing::field::display);
        tracing::info!(node = %peer.node, remote, "a control node has dialled this worker");
        // If the queue is full, the worker already has another connection to use, and this one is closed.
        let _ = self.inbound.try_send(connection);
    }
}
