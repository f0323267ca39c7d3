//! A low-level client that sends raw protocol messages to a real control node over TCP and WSS.

use crate::harness::cluster::WSS_PORT;
use crate::harness::process::WAIT_TIMEOUT;
use crate::harness::single::{SingleNode, TCP_PORT};
use longshore_transport::{
    AuthenticatedLink, ClientTls, ClientTlsOptions, DialOptions, HandshakeError, Identity, Keyring, Link, RejectAll,
    Secret, Session, SessionOptions, client_handshake, dial,
};
use longshore_wire::client::ClientKv;
use longshore_wire::handshake::{Binding, Challenge, Hello, Message, Reject, VERSION};
use longshore_wire::{Endpoint, Failure, NodeId, Role, Transport, class, encode};
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The transports that raw client tests cover: one without TLS and one with it.
pub(crate) const TRANSPORTS: [Transport; 2] = [Transport::Tcp, Transport::Wss];

/// Runs a future to completion, and panics if it times out.
pub(crate) fn run<T>(exchange: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, exchange).await.expect("the exchange timed out") })
}

/// Opens a connection without starting the handshake.
pub(crate) async fn connect(single: &SingleNode, transport: Transport) -> Link {
    let port = if transport == Transport::Tcp { TCP_PORT } else { WSS_PORT };
    let address = SocketAddr::new(single.subnet.host(1), port);
    let host = address.ip().to_string();
    let path = longshore_wire::uri::DEFAULT_WS_PATH.to_owned();
    let endpoint = Endpoint { transport, address, host, path, tls_verify: None };
    let options = DialOptions::new(ClientTls::new(ClientTlsOptions::default()).unwrap());
    dial(&endpoint, &options).await.unwrap()
}

/// Returns a well-formed hello from a peer that cannot produce a valid proof.
pub(crate) fn hello() -> Hello {
    Hello {
        version: VERSION,
        node: NodeId::from_u128(0xbad),
        role: Role::Worker,
        cluster: "test".to_owned(),
        cluster_id: None,
        incarnation: None,
        credential: "worker".to_owned(),
        binding: Binding::None,
        nonce: [5; 32],
        release: String::new(),
        ticket: None,
        is_plaintext: false,
    }
}

/// Encodes a message with its length prefix, as on the wire.
pub(crate) fn encode_frame(message: &Message) -> Vec<u8> {
    let body = longshore_wire::encode(message);
    [&u32::try_from(body.len()).unwrap().to_be_bytes(), body.as_slice()].concat()
}

pub(crate) async fn send(link: &mut Link, bytes: &[u8]) {
    // Write errors are ignored: the peer may have closed already, and its response can still be read.
    let _ = link.io.write_all(bytes).await;
    let _ = link.io.flush().await;
}

/// Reads until the peer closes the connection.
pub(crate) async fn read_until_closed(link: &mut Link) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = link.io.read_to_end(&mut bytes).await;
    bytes
}

/// Decodes all complete frames in `bytes`.
pub(crate) fn decode_frames(mut bytes: &[u8]) -> Vec<Message> {
    let mut decoded = Vec::new();
    while let Some((length, after)) = bytes.split_first_chunk::<4>() {
        let Some((body, after)) = after.split_at_checked(u32::from_be_bytes(*length) as usize) else { break };
        decoded.push(longshore_wire::decode(body).unwrap());
        bytes = after;
    }
    decoded
}

/// Sends `bytes` on a new connection and returns all messages received until it closes. Asserts that none is a welcome.
pub(crate) async fn send_unauthenticated(single: &SingleNode, transport: Transport, bytes: &[u8]) -> Vec<Message> {
    let mut link = connect(single, transport).await;
    send(&mut link, bytes).await;
    let responses = decode_frames(&read_until_closed(&mut link).await);
    assert!(
        !responses.iter().any(|message| matches!(message, Message::Welcome(_))),
        "an unauthenticated peer was accepted"
    );
    responses
}

/// Returns the last message, which must be a rejection.
pub(crate) fn expect_reject(responses: &[Message]) -> &Reject {
    match responses.last() {
        Some(Message::Reject(reject)) => reject,
        other => panic!("expected a rejection, got {other:?}"),
    }
}

/// Sends `hello` and returns the connection, the challenge, and the challenge's raw bytes.
pub(crate) async fn request_challenge(
    single: &SingleNode,
    transport: Transport,
    hello: Hello,
) -> (Link, Challenge, Vec<u8>) {
    let mut link = connect(single, transport).await;
    send(&mut link, &encode_frame(&Message::Hello(hello))).await;
    let mut body = vec![0; link.io.read_u32().await.unwrap() as usize];
    link.io.read_exact(&mut body).await.unwrap();
    match longshore_wire::decode(&body).unwrap() {
        Message::Challenge(challenge) => (link, challenge, body),
        other => panic!("expected a challenge, got {other:?}"),
    }
}

/// Runs the client handshake for a role and a credential, using one of the cluster's secret files.
pub(crate) async fn authenticate_as(
    single: &SingleNode,
    link: Link,
    (role, credential, secret_file): (Role, &str, &str),
) -> Result<AuthenticatedLink, HandshakeError> {
    let identity = Identity::new(NodeId::from_u128(0x600d + role as u128), role, "test", "0");
    let secret = Secret::from_bytes(single.secret(secret_file).as_bytes()).unwrap();
    client_handshake(link, &identity, &Keyring::new(secret, credential.to_owned())).await
}

/// Starts a worker or client session that rejects all incoming requests.
pub(crate) fn session(link: AuthenticatedLink) -> Session {
    Session::start(link, SessionOptions::default(), Arc::new(RejectAll))
}

/// Runs a key-value operation over a session with the client role.
pub(crate) fn kv_as_client(single: &SingleNode, operation: &ClientKv) -> Result<Vec<u8>, Failure> {
    run(async {
        let link = connect(single, Transport::Tcp).await;
        let authenticated = authenticate_as(single, link, (Role::Client, "client", "client.secret")).await.unwrap();
        session(authenticated).request(class::KV, encode(operation), WAIT_TIMEOUT).await.map(|reply| reply.to_vec())
    })
}
