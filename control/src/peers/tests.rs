//! Tests of duplicate sessions between two control nodes, and of how superseded sessions are closed.

use super::*;
use longshore_discovery::ResolverOptions;
use longshore_transport::{
    ClientTls, ClientTlsOptions, Request, Secret, client_handshake, make_verifier, memory_pair, server_handshake,
};
use longshore_wire::Role;
use longshore_wire::credential::{MIN_ITERATIONS, Verifier};
use tokio::time::timeout;

const TEST_TIMEOUT: Duration = Duration::from_secs(10);
/// An arbitrary message class (the name of a kind of request) that is routed to the Raft handler.
const CLASS: &str = class::RAFT_READ_INDEX;

/// Responds to every request with its node's id.
struct NodeIdHandler(NodeId);

impl SessionHandler for NodeIdHandler {
    fn request(&self, _session: &Session, request: Request) {
        request.reply(Ok(self.0.to_string().into()));
    }
}

/// Delays every response until the token is cancelled.
struct DelayedHandler(CancellationToken);

impl SessionHandler for DelayedHandler {
    fn request(&self, _session: &Session, request: Request) {
        let release = self.0.clone();
        request.spawn(async move {
            release.cancelled().await;
            Ok("later".into())
        });
    }
}

/// Returns the control secret that all test nodes share.
pub(crate) fn secret() -> Secret {
    Secret::from_bytes(b"a secret of the control nodes").unwrap()
}

/// Starts the peer connection manager of a test node with this id.
pub(crate) fn start_peers(id: u64) -> Peers {
    let node = NodeId::from(id);
    Peers::start(PeersOptions {
        me: Identity::new(node, Role::Control, "test", "0"),
        keyring: Keyring::new(secret(), "control".to_owned()),
        discovery: Discovery::new(ResolverOptions::default()),
        uris: Vec::new(),
        dial: DialOptions::new(ClientTls::new(ClientTlsOptions::default()).unwrap()),
        session: SessionOptions::default(),
        admissions: Vec::new(),
    })
}

/// Opens a new in-memory session between two nodes, even if they already have one.
pub(crate) async fn connect(dialer: &Peers, acceptor: &Peers, verifier: &Verifier) {
    let (client_link, server_link) = memory_pair();
    let find = |_: &str| Some(verifier.clone());
    let options = &dialer.0.options;
    let (outbound, inbound) = tokio::join!(
        client_handshake(client_link, &options.me, &options.keyring),
        server_handshake(server_link, &acceptor.0.options.me, &find)
    );
    for (peers, link) in [(acceptor, inbound.unwrap()), (dialer, outbound.unwrap())] {
        peers.adopt(link);
    }
}

async fn send_request(from: &Peers, to: &Peers) -> Result<Vec<u8>, Failure> {
    let node = to.me().node;
    from.request(node, CLASS, "", TEST_TIMEOUT).await.map(|reply| reply.to_vec())
}

/// How many sessions `peers` has with `other`.
fn session_count(peers: &Peers, other: &Peers) -> usize {
    peers.0.table.count(other.me().node)
}

async fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    assert!(timeout(TEST_TIMEOUT, wait).await.is_ok(), "{what}");
}

#[tokio::test]
async fn one_of_two_duplicate_sessions_is_closed() {
    let (a, b) = (start_peers(1), start_peers(2));
    let verifier = make_verifier(&secret(), "control", Role::Control, MIN_ITERATIONS);
    let early = {
        connect(&a, &b, &verifier).await;
        send_request(&a, &b).await.unwrap_err()
    };
    assert_eq!((early.code, early.outcome), (Code::Unavailable, longshore_wire::Outcome::NotDone), "no handler yet");
    for peers in [&a, &b] {
        peers.set_raft_handler(Arc::new(NodeIdHandler(peers.me().node)));
    }
    connect(&b, &a, &verifier).await;
    assert_eq!((session_count(&a, &b), session_count(&b, &a)), (2, 2));
    wait_until("the older session is closed", || session_count(&a, &b) == 1 && session_count(&b, &a) == 1).await;
    assert_eq!(send_request(&a, &b).await, Ok(b.me().node.to_string().into_bytes()));
    assert_eq!(send_request(&b, &a).await, Ok(a.me().node.to_string().into_bytes()));
    a.stop(TEST_TIMEOUT).await;
    wait_until("the other side notices", || b.connected().is_empty()).await;
    let failure = send_request(&b, &a).await.unwrap_err();
    assert_eq!((failure.code, failure.outcome), (Code::Unavailable, longshore_wire::Outcome::NotDone));
    b.stop(TEST_TIMEOUT).await;
}

#[tokio::test]
async fn older_session_stays_open_if_the_newer_one_closes() {
    let (a, b) = (start_peers(1), start_peers(2));
    let verifier = make_verifier(&secret(), "control", Role::Control, MIN_ITERATIONS);
    for peers in [&a, &b] {
        peers.set_raft_handler(Arc::new(NodeIdHandler(peers.me().node)));
    }
    connect(&a, &b, &verifier).await;
    let older = a.session(b.me().node).unwrap();
    connect(&b, &a, &verifier).await;
    a.session(b.me().node).unwrap().abort();
    wait_until("the newer session is gone", || session_count(&a, &b) == 1 && session_count(&b, &a) == 1).await;
    let closed = timeout(serve::DRAIN_DELAY * 2, older.closed()).await;
    assert!(closed.is_err(), "the only session was closed: {closed:?}");
    assert_eq!(send_request(&b, &a).await, Ok(a.me().node.to_string().into_bytes()));
    a.stop(TEST_TIMEOUT).await;
    b.stop(TEST_TIMEOUT).await;
}

/// Sends a request from `nodes[sender]`, and supersedes the session while the request is in flight.
async fn supersede_during_request(sender: usize) {
    let nodes = [start_peers(1), start_peers(2)];
    let [a, b] = &nodes;
    let verifier = make_verifier(&secret(), "control", Role::Control, MIN_ITERATIONS);
    let release = CancellationToken::new();
    for peers in &nodes {
        peers.set_raft_handler(Arc::new(DelayedHandler(release.clone())));
    }
    connect(a, b, &verifier).await;
    let older = a.session(b.me().node).unwrap();
    let response = async { send_request(&nodes[sender], &nodes[1 - sender]).await };
    let supersede = async {
        wait_until("the request is in flight", || older.pending_calls() + older.inbound_request_count() == 1).await;
        connect(b, a, &verifier).await;
        let closed = timeout(serve::DRAIN_DELAY * 2, older.closed()).await;
        assert!(closed.is_err(), "a request was in flight: {closed:?}");
        release.cancel();
    };
    assert_eq!(tokio::join!(response, supersede).0, Ok(b"later".to_vec()));
    wait_until("the older session is closed", || session_count(a, b) == 1 && session_count(b, a) == 1).await;
    a.stop(TEST_TIMEOUT).await;
    b.stop(TEST_TIMEOUT).await;
}

#[tokio::test]
async fn superseded_session_finishes_in_flight_requests() {
    tokio::join!(supersede_during_request(0), supersede_during_request(1));
}

#[tokio::test]
async fn no_request_is_lost_if_peers_disagree_on_the_newer_session() {
    let (a, b) = (start_peers(1), start_peers(2));
    let verifier = make_verifier(&secret(), "control", Role::Control, MIN_ITERATIONS);
    for peers in [&a, &b] {
        peers.set_raft_handler(Arc::new(NodeIdHandler(peers.me().node)));
    }
    connect(&a, &b, &verifier).await;
    connect(&b, &a, &verifier).await;
    // Simulate simultaneous dials, in which the sessions arrive at `b` in the opposite order.
    b.0.table.demote(a.me().node, b.0.table.newest(a.me().node));
    while session_count(&b, &a) > 1 || session_count(&a, &b) > 1 {
        assert_eq!(send_request(&b, &a).await, Ok(a.me().node.to_string().into_bytes()));
    }
    a.stop(TEST_TIMEOUT).await;
    b.stop(TEST_TIMEOUT).await;
}
