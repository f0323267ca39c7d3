//! Behaviour that is specific to QUIC.

use crate::harness::{accept, client_tls, endpoint, listen, server_tls};
use longshore_transport::{Admission, AdmissionLimits, DialError, DialOptions, ListenOptions, Listener, Proxy, dial};
use longshore_wire::Transport;
use longshore_wire::uri::TlsVerify;
use std::net::UdpSocket;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Connect timeout for dials that are expected to fail.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

#[tokio::test]
async fn the_timeout_error_mentions_udp() {
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let endpoint = endpoint(Transport::Quic, silent.local_addr().unwrap());
    let options = DialOptions { connect_timeout: SHORT_TIMEOUT, ..DialOptions::new(client_tls()) };
    let error = dial(&endpoint, &options).await.unwrap_err();
    assert!(matches!(error, DialError::Timeout { .. }) && error.to_string().contains("UDP"), "{error}");
}

#[tokio::test]
async fn certificates_are_checked_as_over_tcp() {
    let listener = listen(Transport::Quic).await;
    let mut endpoint = endpoint(Transport::Quic, listener.local_addr());
    endpoint.tls_verify = Some(TlsVerify::System);
    let options = DialOptions::new(client_tls());
    let (dialed, upgraded) =
        tokio::join!(dial(&endpoint, &options), async { listener.accept().await.unwrap().upgrade().await });
    assert!(matches!(dialed, Err(DialError::Tls { .. } | DialError::TlsSettings { .. })), "{dialed:?}");
    assert!(upgraded.is_err());
}

#[tokio::test]
async fn quic_through_a_proxy_fails_with_advice() {
    let proxy = Proxy::new("http://proxy.test", "");
    let options = DialOptions { proxy, ..DialOptions::new(client_tls()) };
    let error = dial(&endpoint(Transport::Quic, "127.0.0.1:9".parse().unwrap()), &options).await.unwrap_err();
    assert!(matches!(error, DialError::NoUdpProxy { .. }) && error.to_string().contains("wss"), "{error}");
}

/// One IP address may hold only as many connections as the listener has free capacity: here, four of eight.
#[tokio::test]
async fn connections_over_the_limit_are_refused_immediately() {
    let limits = AdmissionLimits { max_pending: 8, max_active: 8, max_active_per_address: 8 };
    let options = ListenOptions {
        transport: Transport::Quic,
        bind: "127.0.0.1:0".parse().unwrap(),
        path: String::new(),
        tls: Some(server_tls()),
        admission: Admission::new(limits),
    };
    let listener = Listener::bind(options).await.unwrap();
    let endpoint = endpoint(Transport::Quic, listener.local_addr());
    let options = DialOptions::new(client_tls());
    let mut held = Vec::new();
    for _ in 0..4 {
        let (dialed, accepted) = tokio::join!(dial(&endpoint, &options), accept(&listener));
        held.push((dialed.unwrap(), accepted));
    }
    let error = tokio::select! {
        dialed = dial(&endpoint, &options) => dialed.unwrap_err(),
        _ = listener.accept() => panic!("a fifth connection from one address was admitted"),
    };
    assert!(matches!(error, DialError::Connect { .. }) && error.to_string().contains("refused"), "{error}");
    held.pop();
    let (mut dialed, mut accepted) =
        tokio::join!(async { dial(&endpoint, &options).await.unwrap() }, accept(&listener));
    dialed.io.write_all(b"here").await.unwrap();
    let mut received = [0; 4];
    accepted.io.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"here");
}
