//! Attacks on the handshake by a peer that implements the protocol but does not have the secret.

use crate::harness::{Cluster, identity, pair};
use crate::middle::{Recorded, recorded};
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

pub(crate) async fn send(link: &mut Link, message: &Message) {
    link.io.write_all(&framed(message)).await.unwrap();
    link.io.flush().await.unwrap();
}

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
pub(crate) fn honest(cluster: &Cluster) -> Challenge {
    let verifier = &cluster.verifiers[0];
    Challenge {
        node: NodeId::from_u128(1),
        cluster: "prod".to_owned(),
        cluster_id: None,
        nonce: [9; 32],
        salt: verifier.salt.clone(),
        iterations: verifier.iterations,
        release: String::new(),
        membership: Membership::Member,
    }
}

async fn no_secret_is_sent_over_the_link(carrier: Carrier) {
    let cluster = Cluster::new();
    let (a, b) = pair(carrier).await;
    let (a, record) = recorded(a);
    let (dialled, accepted) = cluster.meet(&cluster.client(), (a, b)).await;
    assert!(dialled.is_ok() && accepted.is_ok());
    let Recorded { written, read } = record.lock().unwrap().clone();
    assert!(written.len() > 100 && read.len() > 100);
    let holds =
        |needle: &[u8]| [&written, &read].iter().any(|bytes| bytes.windows(needle.len()).any(|at| at == needle));
    let verifier = &cluster.verifiers[0];
    assert!(!holds(cluster.worker.text().as_bytes()));
    assert!(!holds(&verifier.stored_key) && !holds(&verifier.server_key));
    assert!(holds(&verifier.salt), "the search finds bytes that were sent");
}

#[tokio::test]
async fn a_recorded_client_cannot_be_replayed() {
    let cluster = Cluster::new();
    let (a, b) = memory_pair();
    let (a, record) = recorded(a);
    let (_, accepted) = cluster.meet(&cluster.client(), (a, b)).await;
    assert!(accepted.is_ok());
    let replay = record.lock().unwrap().written.clone();

    let (mut thief, link) = memory_pair();
    thief.io.write_all(&replay).await.unwrap();
    let (accepted, answer) = tokio::join!(cluster.serve(link), async move {
        let Message::Challenge(_) = receive(&mut thief).await else { panic!("no challenge") };
        receive(&mut thief).await
    });
    assert_eq!(accepted.unwrap_err().code(), Some(RejectCode::Credential));
    assert!(matches!(answer, Message::Reject(reject) if reject.code == RejectCode::Credential));
}

#[tokio::test]
async fn a_recorded_server_cannot_be_replayed() {
    let cluster = Cluster::new();
    let (a, b) = memory_pair();
    let (b, record) = recorded(b);
    let (dialled, _) = cluster.meet(&cluster.client(), (a, b)).await;
    assert!(dialled.is_ok());
    let replay = record.lock().unwrap().written.clone();

    let (link, mut thief) = memory_pair();
    thief.io.write_all(&replay).await.unwrap();
    let error = cluster.client().connect(link).await.unwrap_err();
    assert!(matches!(error, HandshakeError::ServerProof(_)), "{error}");
}

/// Returns a worker's error for a modified challenge, and asserts that the worker sent no proof.
async fn answered(change: impl FnOnce(&Hello, &mut Challenge)) -> HandshakeError {
    let cluster = Cluster::new();
    let (link, mut thief) = memory_pair();
    let client = cluster.client();
    client.me.cluster_id.set(ClusterId::from_u128(1)).unwrap();
    let (result, ()) = tokio::join!(client.connect(link), async {
        let hello = receive_hello(&mut thief).await;
        let mut challenge = honest(&cluster);
        change(&hello, &mut challenge);
        send(&mut thief, &Message::Challenge(challenge)).await;
        let mut rest = Vec::new();
        thief.io.read_to_end(&mut rest).await.unwrap();
        assert!(rest.is_empty(), "the worker must not send a proof");
    });
    result.unwrap_err()
}

#[tokio::test]
async fn an_invalid_challenge_gets_no_proof() {
    let error = answered(|hello, challenge| challenge.node = hello.node).await;
    assert!(matches!(error, HandshakeError::OwnNode(_)), "{error}");
    for iterations in [0, 1, 4095, 5_000_001, u32::MAX] {
        let error = answered(|_, challenge| challenge.iterations = iterations).await;
        assert!(matches!(error, HandshakeError::Derivation { .. }), "{iterations}: {error}");
    }
    let error = answered(|_, challenge| challenge.salt.clear()).await;
    assert!(matches!(error, HandshakeError::Derivation { salt_len: 0, .. }), "{error}");
    let error = answered(|_, challenge| challenge.cluster = "other".to_owned()).await;
    assert!(matches!(error, HandshakeError::Cluster { .. }), "{error}");
    let error = answered(|_, challenge| challenge.cluster_id = Some(ClusterId::from_u128(2))).await;
    assert!(matches!(error, HandshakeError::ClusterId(_)), "{error}");
}

/// A rogue server reflects the client's nonce and the client's proof.
#[tokio::test]
async fn a_server_without_the_verifier_is_rejected() {
    let cluster = Cluster::new();
    for reflect in [true, false] {
        let (link, mut thief) = memory_pair();
        let client = cluster.client();
        let (result, ()) = tokio::join!(client.connect(link), async {
            let nonce = receive_hello(&mut thief).await.nonce;
            send(&mut thief, &Message::Challenge(Challenge { nonce, ..honest(&cluster) })).await;
            let Message::Proof(Proof { proof }) = receive(&mut thief).await else { panic!("no proof") };
            let proof = if reflect { proof } else { [0; 32] };
            send(&mut thief, &Message::Welcome(Proof { proof })).await;
        });
        let error = result.unwrap_err();
        assert!(matches!(error, HandshakeError::ServerProof(_)), "{error}");
    }
}

/// A rogue client opens two connections and feeds the nonce from one server's challenge to the other.
#[tokio::test]
async fn a_server_signs_nothing_for_a_client_without_the_secret() {
    let cluster = Cluster::new();
    let (mut thief, one) = memory_pair();
    let (mut also_thief, other) = memory_pair();
    let theft = async move {
        send(&mut thief, &Message::Hello(hello())).await;
        let Message::Challenge(challenge) = receive(&mut thief).await else { panic!("no challenge") };
        send(&mut also_thief, &Message::Hello(Hello { nonce: challenge.nonce, ..hello() })).await;
        let Message::Challenge(challenge) = receive(&mut also_thief).await else { panic!("no challenge") };
        for link in [&mut thief, &mut also_thief] {
            send(link, &Message::Proof(Proof { proof: challenge.nonce })).await;
            assert!(matches!(receive(link).await, Message::Reject(_)));
        }
    };
    let (one, other, ()) = tokio::join!(cluster.serve(one), cluster.serve(other), theft);
    assert!(one.is_err() && other.is_err());
}

pub(crate) fn hello() -> Hello {
    Hello {
        version: VERSION,
        node: identity(2, Role::Worker).node,
        role: Role::Worker,
        cluster: "prod".to_owned(),
        cluster_id: None,
        credential: "worker".to_owned(),
        binding: Binding::None,
        nonce: [1; 32],
        release: String::new(),
        ticket: None,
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
        let (mut thief, link) = memory_pair();
        send(&mut thief, &Message::Hello(hello)).await;
        let (result, answer) = tokio::join!(cluster.serve(link), async move { receive(&mut thief).await });
        assert_eq!(result.unwrap_err().code(), Some(expected));
        assert!(matches!(answer, Message::Reject(reject) if reject.code == expected));
    }
}

/// Encodes the message with one byte removed from the given byte-string field.
fn shortened(message: &Message, field: &[u8]) -> Vec<u8> {
    let mut body = longshore_wire::encode(message);
    // In MessagePack, the field name is followed by the `bin 8` marker and the length.
    let name = [field, &[0xc4]].concat();
    let length = body.windows(name.len()).position(|at| at == name).unwrap() + name.len();
    body[length] -= 1;
    body.remove(length + 1);
    [&u32::try_from(body.len()).unwrap().to_be_bytes(), body.as_slice()].concat()
}

#[tokio::test]
async fn a_short_nonce_or_proof_is_rejected() {
    let hello = Message::Hello(hello());
    let proof = Message::Proof(Proof { proof: [0; 32] });
    for bytes in [shortened(&hello, b"nonce"), [framed(&hello), shortened(&proof, b"proof")].concat()] {
        let cluster = Cluster::new();
        let (mut thief, link) = memory_pair();
        thief.io.write_all(&bytes).await.unwrap();
        assert_eq!(cluster.serve(link).await.unwrap_err().code(), Some(RejectCode::Protocol));
    }
}
