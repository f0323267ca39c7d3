//! Shared test fixtures: connected links, and the identities and secrets of a small cluster.

use longshore_transport::{
    Admission, AuthenticatedLink, Carrier, ClientTls, ClientTlsOptions, DialOptions, HandshakeError, Identity, Keyring,
    Link, ListenOptions, Listener, Secret, ServerTls, client_handshake, dial, make_verifier, memory_pair,
    server_handshake,
};
use longshore_wire::credential::Verifier;
use longshore_wire::uri::DEFAULT_WS_PATH;
use longshore_wire::{Endpoint, NodeId, Role, Transport};
use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

/// Runs a future, and panics if it hangs.
pub(crate) async fn with_timeout<T>(test: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), test).await.expect("the test timed out after 60 s")
}

pub(crate) fn client_tls() -> ClientTls {
    ClientTls::new(ClientTlsOptions::default()).unwrap()
}

pub(crate) fn server_tls() -> ServerTls {
    ServerTls::self_signed(&["localhost".to_owned()], None).unwrap()
}

/// Returns an endpoint at `address`, with the host name `localhost` and the default WebSocket path.
pub(crate) fn endpoint(transport: Transport, address: SocketAddr) -> Endpoint {
    Endpoint { transport, address, host: "localhost".to_owned(), path: DEFAULT_WS_PATH.to_owned(), tls_verify: None }
}

/// Binds a listener to a free loopback port, with `tls` as its certificate.
pub(crate) async fn listen_with(transport: Transport, tls: ServerTls) -> Listener {
    let bind = "127.0.0.1:0".parse().unwrap();
    let path = DEFAULT_WS_PATH.to_owned();
    Listener::bind(ListenOptions { transport, bind, path, tls: Some(tls), admission: Admission::default() })
        .await
        .unwrap()
}

/// Binds a listener to a free loopback port, with the default test certificate.
pub(crate) async fn listen(transport: Transport) -> Listener {
    listen_with(transport, server_tls()).await
}

/// Accepts one connection and upgrades it.
pub(crate) async fn accept(listener: &Listener) -> Link {
    listener.accept().await.unwrap().upgrade().await.unwrap()
}

/// Returns the carrier's network transport, or `None` if it has none, as for an in-memory link.
pub(crate) fn transport_of(carrier: Carrier) -> Option<Transport> {
    Transport::ALL.into_iter().find(|transport| Carrier::from(*transport) == carrier)
}

/// Returns the dialing end and the accepting end of a new link.
pub(crate) async fn link_pair(carrier: Carrier) -> (Link, Link) {
    let Some(transport) = transport_of(carrier) else { return memory_pair() };
    let listener = listen(transport).await;
    let endpoint = endpoint(transport, listener.local_addr());
    let options = DialOptions::new(client_tls());
    let (dialed, accepted) = tokio::join!(dial(&endpoint, &options), accept(&listener));
    (dialed.unwrap(), accepted)
}

/// The secrets and verifiers of a test cluster named `prod`.
pub(crate) struct Cluster {
    /// The secret with which workers authenticate.
    pub(crate) worker: Secret,
    /// The secret with which control nodes authenticate.
    pub(crate) control: Secret,
    pub(crate) verifiers: Vec<Verifier>,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        let worker = Secret::generate();
        let control = Secret::generate();
        let verifiers = vec![
            make_verifier(&worker, "worker", Role::Worker, 4096),
            make_verifier(&control, "control", Role::Control, 4096),
        ];
        Self { worker, control, verifiers }
    }

    /// Returns a client that authenticates as a worker of this cluster.
    pub(crate) fn client(&self) -> Client {
        Client { me: identity(2, Role::Worker), keyring: Keyring::new(self.worker.clone(), "worker".to_owned()) }
    }

    /// Runs the server handshake as a control node of this cluster.
    pub(crate) async fn serve(&self, link: Link) -> HandshakeResult {
        self.serve_as(link, &identity(1, Role::Control)).await
    }

    /// Runs the server handshake with this cluster's verifiers and the identity `me`.
    pub(crate) async fn serve_as(&self, link: Link, me: &Identity) -> HandshakeResult {
        let find = |name: &str| self.verifiers.iter().find(|verifier| verifier.credential == name).cloned();
        server_handshake(link, me, &find).await
    }

    /// Runs both sides of the handshake. Returns the client's result and the server's.
    pub(crate) async fn run_handshake(
        &self,
        client: &Client,
        links: (Link, Link),
    ) -> (HandshakeResult, HandshakeResult) {
        tokio::join!(client.connect(links.0), self.serve(links.1))
    }
}

pub(crate) type HandshakeResult = Result<AuthenticatedLink, HandshakeError>;

/// The client side of a handshake.
pub(crate) struct Client {
    /// The identity that the client presents in the handshake.
    pub(crate) me: Identity,
    pub(crate) keyring: Keyring,
}

impl Client {
    pub(crate) async fn connect(&self, link: Link) -> HandshakeResult {
        client_handshake(link, &self.me, &self.keyring).await
    }
}

/// Returns the identity of the node with id `number` in the cluster `prod`.
pub(crate) fn identity(number: u128, role: Role) -> Identity {
    Identity::new(NodeId::from_u128(number), role, "prod", "1.2.3")
}
