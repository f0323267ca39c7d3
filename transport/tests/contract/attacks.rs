//! Attacks on the handshake by a peer that implements the protocol but does not have the secret.

use crate::harness::{Cluster, identity, link_pair};
use crate::middle::{Recording, record_link};
use longshore_transport::{Carrier, HandshakeError, Link, memory_pair};
use longshore_wire::handshake::{Binding, Challenge, Hello, Membership, Message, Proof, RejectCode, VERSION};
use longshore_wire::{ClusterId, NodeId, Role};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

on_every_carrier!(no_secret_is_sent_over_the_link);

/// Encodes a message with its length prefix.
pub(crate) fn framed(message: &Message) -> Vec<u8> {
    let body = longshore_wire::encode(message);
    [&u32::try_from(body.len()).unwrap().to_be_bytes(), body.as_slice()].concat()
}

/// Writes one length-prefixed handshake message to the link.
pub(crate) async fn send(link: &mut Link, message: &Message) {
    link.io.write_all(&framed(message)).await.unwrap();
    link.io.flush().await.unwrap();
}

/// Reads one handshake message from the link.
pub(crate) async fn receive(link: &mut Link) -> Message {
    let mut body = vec![0; link.io.read_u32().await.unwrap() as usize];
    link.io.read_exact(&mut body).await.unwrap();
    longshore_wire::decode(&body).unwrap()
}

pub(crate) async fn receive_hello(link: &mut Link) -> Hello {
    match receive(link).await {
        Message::Hello(hello) => hello,
        other => panic!("expected a hello, got {other:?}"),
    }
}

/// Returns the challenge that a legitimate server of `cluster` would send.
pub(crate) fn valid_challenge(cluster: &Cluster) -> Challenge {
    let verifier = &cluster.verifiers[0];
    Challenge {
        node: NodeId::from_u128(1),
        cluster: "prod".to_owned(),
        cluster_id: None,
        incarnation: None,
        nonce: [9; 32],
        salt: verifier.salt.clone(),
        iterations: verifier.iterations,
        release: String::new(),
        membership: Membership::Member,
    }
}

async fn no_secret_is_sent_over_the_link(carrier: Carrier) {
    let cluster = Cluster::new();
    let (a, b) = link_pair(carrier).await;
    let (a, record) = record_link(a);
    let (dialed, accepted) = cluster.run_handshake(&cluster.client(), (a, b)).await;
    assert!(dialed.is_ok() && accepted.is_ok());
    let Recording { written, read } = record.lock().unwrap().clone();
    assert!(written.len() > 100 && read.len() > 100);
    let contains = |needle: &[u8]| {
        [&written, &read].iter().any(|bytes| bytes.windows(needle.len()).any(|window| window == needle))
    };
    let verifier = &cluster.verifiers[0];
    assert!(!contains(cluster.worker.text().as_bytes()));
    assert!(!contains(&verifier.stored_key) && !contains(&verifier.server_key));
    assert!(contains(&verifier.salt), "the search finds bytes that were sent");
}

#[tokio::test]
async fn a_recorded_client_cannot_be_replayed() {
    let cluster = Cluster::new();
    let (a, b) = memory_pair();
    let (a, record) = record_link(a);
    let (_, accepted) = cluster.run_handshake(&cluster.client(), (a, b)).await;
    assert!(accepted.is_ok());
    let replay = record.lock().unwrap().written.clone();

    let (mut attacker, link) = memory_pair();
    attacker.io.write_all(&replay).await.unwrap();
    let (accepted, response) = tokio::join!(cluster.serve(link), async move {
        let Message::Challenge(_) = receive(&mut attacker).await else { panic!("no challenge") };
        receive(&mut attacker).await
    });
    assert_eq!(accepted.unwrap_err().code(), Some(RejectCode::Credential));
    assert!(matches!(response, Message::Reject(reject) if reject.code == RejectCode::Credential));
}

#[tokio::test]
async fn a_recorded_server_cannot_be_replayed() {
    let cluster = Cluster::new();
    let (a, b) = memory_pair();
    let (b, record) = record_link(b);
    let (dialed, _) = cluster.run_handshake(&cluster.client(), (a, b)).await;
    assert!(dialed.is_ok());
    let replay = record.lock().unwrap().written.clone();

    let (link, mut attacker) = memory_pair();
    attacker.io.write_all(&replay).await.unwrap();
    let error = cluster.client().connect(link).await.unwrap_err();
    assert!(matches!(error, HandshakeError::InvalidServerProof(_)), "{error}");
}

/// Returns a worker's error for a modified challenge, and asserts that the worker sent no proof.
async fn error_for_challenge(change: impl FnOnce(&Hello, &mut Challenge)) -> HandshakeError {
    let cluster = Cluster::new();
    let (link, mut attacker) = memory_pair();
    let client = cluster.client();
    client.me.cluster_id.set(ClusterId::from_u128(1)).unwrap();
    let (result, ()) = tokio::join!(client.connect(link), async {
        let hello = receive_hello(&mut attacker).await;
        let mut challenge = valid_challenge(&cluster);
        change(&hello, &mut challenge);
        send(&mut attacker, &Message::Challenge(challenge)).await;
        let mut rest = Vec::new();
        attacker.io.read_to_end(&mut rest).await.unwrap();
        assert!(rest.is_empty(), "the worker must not send a proof");
    });
    result.unwrap_err()
}

#[tokio::test]
async fn an_invalid_challenge_gets_no_proof() {
    let error = error_for_challenge(|hello, challenge| challenge.node = hello.node).await;
    assert!(matches!(error, HandshakeError::SameNodeId(_)), "{error}");
    for iterations in [0, 1, 4095, 5_000_001, u32::MAX] {
        let error = error_for_challenge(|_, challenge| challenge.iterations = iterations).await;
        assert!(matches!(error, HandshakeError::InvalidKdfParams { .. }), "{iterations}: {error}");
    }
    let error = error_for_challenge(|_, challenge| challenge.salt.clear()).await;
    assert!(matches!(error, HandshakeError::InvalidKdfParams { salt_len: 0, .. }), "{error}");
    let error = error_for_challenge(|_, challenge| challenge.cluster = "other".to_owned()).await;
    assert!(matches!(error, HandshakeError::ClusterNameMismatch { .. }), "{error}");
    let error = error_for_challenge(|_, challenge| challenge.cluster_id = Some(ClusterId::from_u128(2))).await;
    assert!(matches!(error, HandshakeError::ClusterIdMismatch(_)), "{error}");
}

/// A rogue server reflects the client's nonce and the client's proof.
#[tokio::test]
async fn a_server_without_the_verifier_is_rejected() {
    let cluster = Cluster::new();
    for reflect in [true, false] {
        let (link, mut attacker) = memory_pair();
        let client = cluster.client();
        let (result, ()) = tokio::join!(client.connect(link), async {
            let nonce = receive_hello(&mut attacker).await.nonce;
            send(&mut attacker, &Message::Challenge(Challenge { nonce, ..valid_challenge(&cluster) })).await;
            let Message::Proof(Proof { proof }) = receive(&mut attacker).await else { panic!("no proof") };
            let proof = if reflect { proof } else { [0; 32] };
            send(&mut attacker, &Message::Welcome(Proof { proof })).await;
        });
        let error = result.unwrap_err();
        assert!(matches!(error, HandshakeError::InvalidServerProof(_)), "{error}");
    }
}

/// A rogue client opens two connections and feeds the nonce from one server's challenge to the other.
#[tokio::test]
async fn a_server_signs_nothing_for_a_client_without_the_secret() {
    let cluster = Cluster::new();
    let (mut attacker, one) = memory_pair();
    let (mut second_attacker, other) = memory_pair();
    let attack = async move {
        send(&mut attacker, &Message::Hello(hello())).await;
        let Message::Challenge(challenge) = receive(&mut attacker).await else { panic!("no challenge") };
        send(&mut second_attacker, &Message::Hello(Hello { nonce: challenge.nonce, ..hello() })).await;
        let Message::Challenge(challenge) = receive(&mut second_attacker).await else { panic!("no challenge") };
        for link in [&mut attacker, &mut second_attacker] {
            send(link, &Message::Proof(Proof { proof: challenge.nonce })).await;
            assert!(matches!(receive(link).await, Message::Reject(_)));
        }
    };
    let (one, other, ()) = tokio::join!(cluster.serve(one), cluster.serve(other), attack);
    assert!(one.is_err() && other.is_err());
}

/// Returns a valid hello from the test cluster's worker.
pub(crate) fn hello() -> Hello {
    Hello {
        version: VERSION,
        node: identity(2, Role::Worker).node,
        role: Role::Worker,
        cluster: "prod".to_owned(),
        cluster_id: None,
        incarnation: None,
        credential: "worker".to_owned(),
        binding: Binding::None,
        nonce: [1; 32],
        release: String::new(),
        ticket: None,
        is_plaintext: false,
    }
}

#[tokio::test]
async fn an_invalid_hello_gets_no_challenge() {
    for (hello, expected) in [
        (Hello { version: VERSION + 1, ..hello() }, RejectCode::Version),
        (Hello { version: 0, ..hello() }, RejectCode::Version),
        (Hello { binding: Binding::TlsExporter, ..hello() }, RejectCode::Binding),
        (Hello { credential: "ghost".to_owned(), ..hello() }, RejectCode::Credential),
    ] {
        let cluster = Cluster::new();
        let (mut attacker, link) = memory_pair();
        send(&mut attacker, &Message::Hello(hello)).await;
        let (result, response) = tokio::join!(cluster.serve(link), async move { receive(&mut attacker).await });
        assert_eq!(result.unwrap_err().code(), Some(expected));
        assert!(matches!(response, Message::Reject(reject) if reject.code == expected));
    }
}

/// Encodes the message with one byte removed from the given byte-string field.
fn with_truncated_field(message: &Message, field: &[u8]) -> Vec<u8> {
    let mut body = longshore_wire::encode(message);
    // In MessagePack, the field name is followed by the `bin 8` marker and the length.
    let name = [field, &[0xc4]].concat();
    let length = body.windows(name.len()).position(|window| window == name).unwrap() + name.len();
    body[length] -= 1;
    body.remove(length + 1);
    [&u32::try_from(body.len()).unwrap().to_be_bytes(), body.as_slice()].concat()
}

#[tokio::test]
async fn a_short_nonce_or_proof_is_rejected() {
    let hello = Message::Hello(hello());
    let proof = Message::Proof(Proof { proof: [0; 32] });
    for bytes in
        [with_truncated_field(&hello, b"nonce"), [framed(&hello), with_truncated_field(&proof, b"proof")].concat()]
    {
        let cluster = Cluster::new();
        let (mut attacker, link) = memory_pair();
        attacker.io.write_all(&bytes).await.unwrap();
        assert_eq!(cluster.serve(link).await.unwrap_err().code(), Some(RejectCode::Protocol));
    }
}
