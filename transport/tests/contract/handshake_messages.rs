//! The order, length and timeout of handshake messages.

use crate::attacks::{framed, hello, receive, receive_hello, valid_challenge};
use crate::harness::{Cluster, link_pair};
use longshore_transport::{Carrier, HandshakeError, Link, memory_pair};
use longshore_wire::frame::{Header, Kind};
use longshore_wire::handshake::{Message, Proof, RejectCode};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt as _;

on_every_carrier!(
    a_client_cannot_skip_a_message,
    a_server_cannot_skip_a_message,
    bytes_after_a_message_are_rejected,
    an_oversized_message_is_rejected,
);

/// Frames arbitrary bytes as one handshake message.
fn framed_bytes(body: &[u8]) -> Vec<u8> {
    [&u32::try_from(body.len()).unwrap().to_be_bytes(), body].concat()
}

/// Writes and flushes `bytes`, ignoring errors.
async fn write(link: &mut Link, bytes: &[u8]) {
    // The peer may have closed the link already.
    let _ = link.io.write_all(bytes).await;
    let _ = link.io.flush().await;
}

/// Returns the server's error for a client that sends `bytes`.
async fn server_error_for(carrier: Carrier, bytes: &[u8]) -> HandshakeError {
    let cluster = Cluster::new();
    let (mut client, link) = link_pair(carrier).await;
    let exchange = async {
        write(&mut client, bytes).await;
        loop {
            match receive(&mut client).await {
                Message::Challenge(_) => {}
                Message::Reject(reject) => return reject.code,
                other => panic!("unexpected message from the server: {other:?}"),
            }
        }
    };
    let (accepted, code) = tokio::join!(cluster.serve(link), exchange);
    let error = accepted.unwrap_err();
    assert_eq!(error.code(), Some(code), "both sides report the same code");
    error
}

async fn a_client_cannot_skip_a_message(carrier: Carrier) {
    let hello = framed(&Message::Hello(hello()));
    let proof = framed(&Message::Proof(Proof { proof: [0; 32] }));
    let ping = Header { kind: Kind::Ping, id: 0, length: 8 }.encode();
    for bytes in [
        proof.clone(),
        [&hello[..], &hello].concat(),
        ping.to_vec(),
        [&hello[..], &ping].concat(),
        framed(&Message::Welcome(Proof { proof: [0; 32] })),
    ] {
        assert_eq!(server_error_for(carrier, &bytes).await.code(), Some(RejectCode::Protocol));
    }
    assert_eq!(server_error_for(carrier, &[&hello[..], &proof].concat()).await.code(), Some(RejectCode::Credential));
}

async fn a_server_cannot_skip_a_message(carrier: Carrier) {
    let cluster = Cluster::new();
    let client = cluster.client();
    let challenge = || framed(&Message::Challenge(valid_challenge(&cluster)));
    let welcome = framed(&Message::Welcome(Proof { proof: [0; 32] }));
    for (sent, expected) in [
        (welcome.clone(), "the challenge"),
        ([challenge(), challenge()].concat(), "the server's proof"),
        ([challenge(), welcome].concat(), ""),
    ] {
        let (link, mut attacker) = link_pair(carrier).await;
        let (result, ()) = tokio::join!(client.connect(link), async {
            receive_hello(&mut attacker).await;
            write(&mut attacker, &sent).await;
        });
        match result.unwrap_err() {
            HandshakeError::OutOfOrder { expected: actual, .. } => assert_eq!(actual, expected),
            HandshakeError::InvalidServerProof(_) if expected.is_empty() => {}
            error => panic!("{error}"),
        }
    }
}

async fn bytes_after_a_message_are_rejected(carrier: Carrier) {
    let hello = longshore_wire::encode(&Message::Hello(hello()));
    let error = server_error_for(carrier, &framed_bytes(&[&hello[..], b"x"].concat())).await;
    assert!(matches!(error, HandshakeError::Malformed(_)), "{error}");
    let two = framed_bytes(&[&hello[..], &hello].concat());
    assert!(matches!(server_error_for(carrier, &two).await, HandshakeError::Malformed(_)));
}

async fn an_oversized_message_is_rejected(carrier: Carrier) {
    for length in [4097, u32::MAX] {
        let error = server_error_for(carrier, &length.to_be_bytes()).await;
        assert!(matches!(error, HandshakeError::TooLong { .. }), "{error}");
    }
    let cluster = Cluster::new();
    let (link, mut attacker) = link_pair(carrier).await;
    let client = cluster.client();
    let (dialed, ()) = tokio::join!(client.connect(link), async {
        receive_hello(&mut attacker).await;
        write(&mut attacker, &u32::MAX.to_be_bytes()).await;
    });
    assert!(matches!(dialed.unwrap_err(), HandshakeError::TooLong { .. }));
}

/// The timeout applies to a whole message, not to each read.
#[tokio::test]
async fn a_slowly_sent_message_times_out() {
    async fn write_slowly(link: &mut Link, bytes: &[u8]) {
        for byte in bytes {
            write(link, &[*byte]).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    let start = Instant::now();
    let cluster = Cluster::new();
    let (mut slow, link) = memory_pair();
    let (other, mut attacker) = memory_pair();
    let client = cluster.client();
    let hello_bytes = framed(&Message::Hello(hello()));
    let challenge = framed(&Message::Challenge(valid_challenge(&cluster)));
    let (accepted, dialed) = tokio::join!(
        async {
            tokio::select! {
                accepted = cluster.serve(link) => accepted,
                () = write_slowly(&mut slow, &hello_bytes) => panic!("the server waited for a slow hello"),
            }
        },
        async {
            let dialed = client.connect(other);
            tokio::select! {
                dialed = dialed => dialed,
                () = async {
                    receive_hello(&mut attacker).await;
                    write_slowly(&mut attacker, &challenge).await;
                } => panic!("the client waited for a slow challenge"),
            }
        }
    );
    assert!(matches!(accepted.unwrap_err(), HandshakeError::Timeout { waiting_for: "the hello", .. }));
    assert!(matches!(dialed.unwrap_err(), HandshakeError::Timeout { waiting_for: "the challenge", .. }));
    assert!(start.elapsed() >= Duration::from_secs(4), "{:?}", start.elapsed());
}
