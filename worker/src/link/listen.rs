//! Accepts inbound connections from control nodes. Most workers have no listener, in which case none of this runs.
//!
//! The control node only opens the connection. The worker then authenticates and attaches as if it had dialed.

use super::connect::Connector;
use super::connection::Connection;
use crate::background::Background;
use crate::options::Listen;
use crate::socket::CurrentSession;
use longshore_transport::{ListenError, Listener, Pending};
use longshore_wire::{ClusterUri, Code, Failure};
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

/// Inbound connections queued for the connection loop, which takes one only while it is disconnected.
const QUEUE: usize = 1;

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
        current: &watch::Receiver<CurrentSession>,
        background: &Background,
    ) -> mpsc::Receiver<Connection> {
        let (accepted, connections) = mpsc::channel(QUEUE);
        for listener in self.listeners {
            let acceptor = Arc::new(Acceptor {
                connector: Arc::clone(connector),
                current: current.clone(),
                accepted: accepted.clone(),
            });
            background.spawn("listener", accept(listener, acceptor, background.clone()));
        }
        connections
    }
}

/// Authenticates inbound connections and passes them to the connection loop.
struct Acceptor {
    connector: Arc<Connector>,
    current: watch::Receiver<CurrentSession>,
    accepted: mpsc::Sender<Connection>,
}

async fn accept(listener: Listener, acceptor: Arc<Acceptor>, background: Background) {
    loop {
        match listener.accept().await {
            // The listener limits the number of unauthenticated connections.
            Ok(pending) => drop(background.tracker.spawn(Arc::clone(&acceptor).enter(pending))),
            Err(error) => {
                tracing::error!(address = %listener.local_addr(), %error, "listener failed");
                return;
            }
        }
    }
}

impl Acceptor {
    async fn enter(self: Arc<Self>, pending: Pending) {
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
        if self.current.borrow().is_ok() {
            let refusal = Failure::new(Code::Conflict, "this worker is already connected");
            return connection.session.close(refusal);
        }
        let peer = connection.session.peer();
        let remote = peer.remote.map(tracing::field::display);
        tracing::info!(node = %peer.node, remote, "a control node has dialled this worker");
        // If the queue is full, the worker already has another connection to use, and this one is closed.
        let _ = self.accepted.try_send(connection);
    }
}
