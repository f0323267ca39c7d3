//! Which clients are authenticated, and what both sides report when a client is rejected.

use crate::attacks::{receive_hello, send};
use crate::harness::{Client, Cluster, identity, link_pair};
use longshore_transport::{
    Carrier, HandshakeError, Keyring, KnownCredential, KnownSecret, ProofThrottle, Secret, Verifiers, make_verifier,
    make_verifier_with_salt, memory_pair, server_handshake,
};
use longshore_wire::credential::Verifier;
use longshore_wire::handshake::{Hello, Membership, Message, Reject, RejectCode};
use longshore_wire::{ClusterId, NodeId, Role};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

on_every_carrier!(both_sides_are_authenticated, a_wrong_secret_is_rejected);

/// The client usually dials, but a worker is also the client when a control node dials it.
async fn both_sides_are_authenticated(carrier: Carrier) {
    for client_dials in [true, false] {
        let cluster = Cluster::new();
        let (dialed, accepted) = link_pair(carrier).await;
        let links = if client_dials { (dialed, accepted) } else { (accepted, dialed) };
        let (client, server) = cluster.run_handshake(&cluster.client(), links).await;
        let (mut client, mut server) = (client.unwrap(), server.unwrap());
        assert!(client.is_client && !server.is_client);
        assert_eq!((client.peer.node, client.peer.role), (NodeId::from_u128(1), Role::Control));
        assert_eq!((server.peer.node, server.peer.role), (NodeId::from_u128(2), Role::Worker));
        assert_eq!((server.peer.credential.as_str(), server.peer.release.as_str()), ("worker", "1.2.3"));
        assert_eq!((client.peer.carrier, server.peer.carrier), (carrier, carrier));

        client.link.io.write_all(b"first bytes of the session").await.unwrap();
        client.link.io.flush().await.unwrap();
        let mut received = [0; 26];
        server.link.io.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"first bytes of the session");
    }
}

#[tokio::test]
async fn a_session_is_unencrypted_if_a_box_in_between_adds_tls() {
    let cluster = Cluster::new();
    let (dialed, mut accepted) = link_pair(Carrier::Tcp).await;
    accepted.info.carrier = Carrier::Tls;
    let (_client, server) = cluster.run_handshake(&cluster.client(), (dialed, accepted)).await;
    assert_eq!(server.unwrap().peer.carrier, Carrier::Tcp);
}

async fn a_wrong_secret_is_rejected(carrier: Carrier) {
    let cluster = Cluster::new();
    let client = Client { keyring: keyring(&Secret::generate(), "worker"), ..cluster.client() };
    let message = assert_rejected(&cluster, client, carrier, RejectCode::Credential).await;
    assert!(message.contains("the secret for credential 'worker' is wrong"), "{message}");
}

fn keyring(secret: &Secret, credential: &str) -> Keyring {
    Keyring::new(secret.clone(), credential.to_owned())
}

/// Runs a handshake, asserts that both sides report the expected code and the same message, and returns the message.
async fn assert_rejected(cluster: &Cluster, client: Client, carrier: Carrier, expected: RejectCode) -> String {
    let (dialed, accepted) = cluster.run_handshake(&client, link_pair(carrier).await).await;
    let client_error = dialed.unwrap_err();
    let server_error = accepted.unwrap_err();
    match (client_error, server_error) {
        (
            HandshakeError::RejectedByPeer { code, message, .. },
            HandshakeError::RejectedLocally { code: server_code, message: server_message },
        ) => {
            assert_eq!((code, server_code), (expected, expected), "{message}");
            assert_eq!(message, server_message);
            message
        }
        (client_error, server_error) => panic!("{client_error:?} {server_error:?}"),
    }
}

#[tokio::test]
async fn the_rejection_of_an_unknown_credential_names_it() {
    let cluster = Cluster::new();
    let client = || Client { keyring: keyring(&cluster.worker, "ghost"), ..cluster.client() };
    let message = assert_rejected(&cluster, client(), Carrier::Memory, RejectCode::Credential).await;
    assert!(message.contains("there is no credential 'ghost'"), "{message}");
    // A control node that has not joined yet knows no credentials, and must not claim that the client's is wrong.
    let me = identity(1, Role::Control);
    let client = client();
    let (client_link, server_link) = memory_pair();
    me.set_membership(Membership::Empty);
    let (result, _) = tokio::join!(client.connect(client_link), cluster.serve_as(server_link, &me));
    assert_eq!(result.unwrap_err().code(), Some(RejectCode::Busy));
}

#[tokio::test]
async fn a_workers_secret_is_rejected_for_a_control_node() {
    let cluster = Cluster::new();
    let control_identity = || identity(3, Role::Control);
    let client = Client { me: control_identity(), ..cluster.client() };
    let message = assert_rejected(&cluster, client, Carrier::Memory, RejectCode::Role).await;
    assert!(message.contains("credential 'worker' is not valid for the role control"), "{message}");

    // Under the control nodes' credential, the worker's secret is simply a wrong secret.
    let client = Client { me: control_identity(), keyring: keyring(&cluster.worker, "control") };
    assert_rejected(&cluster, client, Carrier::Memory, RejectCode::Credential).await;
}

/// A credential store with a single credential.
struct OneCredential(KnownCredential);

impl Verifiers for OneCredential {
    fn find(&self, credential: &str, _: NodeId) -> Option<KnownCredential> {
        (self.0.secrets[0].verifier.credential == credential).then(|| self.0.clone())
    }
}

/// Returns a credential that is being rotated: it has two secrets with the same salt.
fn rotating_credential() -> (OneCredential, [Secret; 2]) {
    let secrets = [Secret::generate(), Secret::generate()];
    let first = make_verifier(&secrets[0], "worker", Role::Worker, 4096);
    let second = make_verifier_with_salt(&secrets[1], "worker", Role::Worker, first.salt.clone(), first.iterations);
    let known = |number, verifier| KnownSecret { number, verifier, retired: false };
    (
        OneCredential(KnownCredential { secrets: vec![known(7, first), known(8, second)], node: None, revoked: false }),
        secrets,
    )
}

/// Runs a handshake. Returns the number of the secret that was used, or the rejection that both sides report.
async fn authenticate(store: &dyn Verifiers, secret: &Secret) -> Result<u32, (RejectCode, String)> {
    let client = Client { me: identity(2, Role::Worker), keyring: keyring(secret, "worker") };
    let me = identity(1, Role::Control);
    let (client_link, server_link) = memory_pair();
    let (dialed, accepted) = tokio::join!(client.connect(client_link), server_handshake(server_link, &me, store));
    match (dialed, accepted) {
        (Ok(dialed), Ok(accepted)) => {
            assert_eq!(dialed.peer.secret_number, 0, "the client does not learn the secret's number");
            Ok(accepted.peer.secret_number)
        }
        (
            Err(HandshakeError::RejectedByPeer { code, message, .. }),
            Err(HandshakeError::RejectedLocally { message: server_message, .. }),
        ) => {
            assert_eq!(message, server_message);
            Err((code, message))
        }
        (dialed, accepted) => panic!("{dialed:?} {accepted:?}"),
    }
}

/// A credential store that knows a verifier only from a worker's admission ticket, as after a restore. The second field
/// counts additions to the waiting list.
struct TicketOnlyStore(Verifier, AtomicUsize);

impl Verifiers for TicketOnlyStore {
    fn find(&self, _: &str, _: NodeId) -> Option<KnownCredential> {
        None
    }

    fn unadmitted_verifiers(&self, _: &Hello) -> Vec<Verifier> {
        vec![self.0.clone()]
    }

    fn add_to_waiting_list(&self, _: &Hello, _: Option<SocketAddr>) {
        self.1.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn a_ticket_grants_no_session_and_requires_its_secret() {
    let secret = Secret::generate();
    let store = TicketOnlyStore(make_verifier(&secret, "worker", Role::Worker, 4096), AtomicUsize::new(0));
    assert_eq!(authenticate(&store, &Secret::generate()).await.unwrap_err().0, RejectCode::Credential);
    assert_eq!(authenticate(&store, &secret).await.unwrap_err().0, RejectCode::NotAdmitted);
    assert_eq!(store.1.into_inner(), 1);
}

/// Occupies the only blocking thread until the server has timed out, so that the first key derivation is too slow.
#[test]
fn a_retry_after_a_slow_key_derivation_uses_the_cached_keys() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
    let occupy_blocking_thread = || {
        let (busy, released) = std::sync::mpsc::sync_channel::<()>(1);
        runtime.spawn_blocking(move || released.recv());
        busy
    };
    runtime.block_on(async {
        let cluster = Cluster::new();
        let client = cluster.client();
        let busy = occupy_blocking_thread();
        let (client_link, server_link) = memory_pair();
        let serving = async { drop((cluster.serve(server_link).await, busy)) };
        let (first, ()) = tokio::join!(client.connect(client_link), serving);
        assert!(matches!(first, Err(HandshakeError::SlowDerivation(_))), "{first:?}");
        let _busy = occupy_blocking_thread();
        cluster.run_handshake(&client, memory_pair()).await.0.unwrap();
    });
}

#[tokio::test]
async fn both_secrets_are_valid_during_a_rotation() {
    let (mut store, [first, second]) = rotating_credential();
    assert_eq!((authenticate(&store, &first).await, authenticate(&store, &second).await), (Ok(7), Ok(8)));
    store.0.secrets[0].retired = true;
    let (code, message) = authenticate(&store, &first).await.unwrap_err();
    assert!(code == RejectCode::Revoked && message.contains("replaced by a rotation"), "{message}");
    assert_eq!(authenticate(&store, &second).await, Ok(8));
}

#[tokio::test]
async fn only_the_holder_of_a_revoked_secret_learns_that_it_is_revoked() {
    let (mut store, [first, second]) = rotating_credential();
    store.0.revoked = true;
    for secret in [first, second] {
        let (code, message) = authenticate(&store, &secret).await.unwrap_err();
        assert!(code == RejectCode::Revoked && message.contains("revoked"), "{message}");
    }
    let (code, message) = authenticate(&store, &Secret::generate()).await.unwrap_err();
    assert_eq!(code, RejectCode::Credential);
    assert!(message.contains("is wrong") && !message.contains("revoked"), "{message}");
}

#[tokio::test]
async fn a_nodes_credential_is_rejected_for_another_node() {
    let (mut store, [first, _]) = rotating_credential();
    store.0.node = Some(NodeId::from_u128(2));
    assert_eq!(authenticate(&store, &first).await, Ok(7));
    let holder = NodeId::from_u128(3);
    store.0.node = Some(holder);
    let (code, message) = authenticate(&store, &first).await.unwrap_err();
    assert_eq!(code, RejectCode::Role);
    assert!(message.contains(&holder.to_string()) && message.contains("worker"), "{message}");
    let (code, _) = authenticate(&store, &Secret::generate()).await.unwrap_err();
    assert_eq!(code, RejectCode::Credential, "a client without the secret must not learn the bound node");
}

#[tokio::test]
async fn control_nodes_authenticate_each_other() {
    let cluster = Cluster::new();
    let client = Client { me: identity(3, Role::Control), keyring: keyring(&cluster.control, "control") };
    let (dialed, accepted) = cluster.run_handshake(&client, memory_pair()).await;
    assert_eq!((dialed.unwrap().peer.role, accepted.unwrap().peer.role), (Role::Control, Role::Control));
}

#[tokio::test]
async fn a_client_without_the_secret_does_not_learn_the_role() {
    let cluster = Cluster::new();
    let client = Client { me: identity(3, Role::Control), keyring: keyring(&Secret::generate(), "worker") };
    assert_rejected(&cluster, client, Carrier::Memory, RejectCode::Credential).await;
}

#[tokio::test]
async fn a_client_of_another_cluster_is_rejected() {
    let cluster = Cluster::new();
    let mut client = cluster.client();
    client.me.cluster = "staging".to_owned();
    let message = assert_rejected(&cluster, client, Carrier::Memory, RejectCode::Cluster).await;
    assert!(
        message.contains("staging") && !message.contains("prod"),
        "the rejection must not reveal the server's cluster name: {message}"
    );
}

#[tokio::test]
async fn a_client_with_another_cluster_id_is_rejected() {
    let cluster = Cluster::new();
    let control = identity(1, Role::Control);
    control.cluster_id.set(ClusterId::from_u128(1)).unwrap();
    let client = cluster.client();
    let authenticate = || async {
        let (a, b) = memory_pair();
        tokio::join!(client.connect(a), cluster.serve_as(b, &control))
    };
    let (first, _) = authenticate().await;
    assert_eq!(first.unwrap().peer.cluster_id, Some(ClusterId::from_u128(1)), "a new node learns the cluster id");
    client.me.cluster_id.set(ClusterId::from_u128(2)).unwrap();
    let (dialed, accepted) = authenticate().await;
    assert_eq!(dialed.unwrap_err().code(), Some(RejectCode::Cluster));
    assert_eq!(accepted.unwrap_err().code(), Some(RejectCode::Cluster));
}

#[tokio::test]
async fn a_node_cannot_connect_to_itself() {
    let cluster = Cluster::new();
    let client = Client { me: identity(1, Role::Worker), ..cluster.client() };
    assert_rejected(&cluster, client, Carrier::Memory, RejectCode::SelfDialed).await;
}

#[tokio::test]
async fn two_workers_do_not_authenticate_each_other() {
    let cluster = Cluster::new();
    let other = Client { me: identity(3, Role::Worker), ..cluster.client() };
    let client = cluster.client();
    let (a, b) = memory_pair();
    let (one, other) = tokio::join!(client.connect(a), other.connect(b));
    assert!(matches!((one, other), (Err(HandshakeError::PeerIsNotServer), Err(HandshakeError::PeerIsNotServer))));
}

#[tokio::test]
async fn a_closed_connection_is_reported() {
    let cluster = Cluster::new();
    let (a, b) = memory_pair();
    drop(b);
    let error = cluster.client().connect(a).await.unwrap_err();
    assert!(matches!(error, HandshakeError::Io { .. } | HandshakeError::Closed { .. }), "{error}");
    let (a, b) = memory_pair();
    drop(a);
    let error = cluster.serve(b).await.unwrap_err();
    assert!(matches!(error, HandshakeError::Closed { waiting_for: "the hello" }), "{error}");
}

/// A credential store that throttles wrong proofs, as real nodes do.
struct ThrottledStore(OneCredential, ProofThrottle);

impl Verifiers for ThrottledStore {
    fn find(&self, credential: &str, node: NodeId) -> Option<KnownCredential> {
        self.0.find(credential, node)
    }

    fn throttle(&self) -> Option<&ProofThrottle> {
        Some(&self.1)
    }
}

#[tokio::test]
async fn only_the_response_to_a_wrong_proof_is_delayed() {
    let (store, [secret, _]) = rotating_credential();
    let throttled = ThrottledStore(store, ProofThrottle::default());
    let wrong = Secret::generate();
    let start = Instant::now();
    let legitimate = async { (authenticate(&throttled, &secret).await, start.elapsed()) };
    let (one, other, (legitimate, elapsed)) =
        tokio::join!(authenticate(&throttled, &wrong), authenticate(&throttled, &wrong), legitimate);
    assert!(one.is_err() && other.is_err());
    assert!(start.elapsed() >= Duration::from_secs(1), "the second rejection is delayed by 1 s: {:?}", start.elapsed());
    assert_eq!(legitimate, Ok(7));
    assert!(elapsed < start.elapsed(), "a correct proof is not delayed: {elapsed:?}");
}

#[tokio::test]
async fn a_rejection_carries_the_retry_delay() {
    let (link, mut busy) = memory_pair();
    let cluster = Cluster::new();
    let client = cluster.client();
    let (dialed, ()) = tokio::join!(client.connect(link), async {
        receive_hello(&mut busy).await;
        let reject = Reject { code: RejectCode::Busy, message: String::new(), retry_after_ms: Some(1500) };
        send(&mut busy, &Message::Reject(reject)).await;
    });
    assert_eq!(dialed.unwrap_err().retry_after(), Some(Duration::from_millis(1500)));
}
