//! Tests of the listener's timeouts, limits and rejections.

use super::*;
use crate::admission::AdmissionLimits;
use longshore_wire::handshake::{Message, RejectCode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// Binds a loopback listener that allows 4 pending connections and `active` active ones.
async fn listen(transport: Transport, active: usize) -> Listener {
    let bind = "127.0.0.1:0".parse().unwrap();
    let tls = Some(ServerTls::self_signed(&["localhost".to_owned()], None).unwrap());
    let limits = AdmissionLimits { max_pending: 4, max_active: active, max_active_per_address: active };
    let admission = Admission::new(limits);
    Listener::bind(ListenOptions { transport, bind, path: "/x".to_owned(), tls, admission }).await.unwrap()
}

#[tokio::test]
async fn an_idle_client_is_closed_at_the_timeout() {
    for (transport, expected_stage) in [(Transport::Tls, "TLS"), (Transport::Ws, "the WebSocket handshake")] {
        let mut listener = listen(transport, 1).await;
        Arc::get_mut(&mut listener.upgrader).unwrap().timeout = Duration::from_millis(30);
        let mut client = TcpStream::connect(listener.local_addr()).await.unwrap();
        let error = listener.accept().await.unwrap().upgrade().await.unwrap_err();
        assert!(matches!(error, UpgradeError::Timeout { stage, .. } if stage == expected_stage), "{error}");
        assert_eq!(client.read(&mut [0; 16]).await.unwrap_or(0), 0, "the client sees EOF");
    }
}

async fn connect(listener: &Listener) -> TcpStream {
    TcpStream::connect(listener.local_addr()).await.unwrap()
}

#[tokio::test]
async fn unauthenticated_connections_are_limited() {
    let listener = listen(Transport::Tcp, 1).await;
    let _clients = [connect(&listener).await, connect(&listener).await];
    let first = listener.accept().await.unwrap().upgrade().await.unwrap();
    let mut second = listener.accept().await.unwrap().upgrade();
    assert!(tokio::time::timeout(Duration::from_millis(30), &mut second).await.is_err());
    drop(first);
    tokio::time::timeout(Duration::from_secs(5), second).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_connection_over_the_limit_is_rejected_immediately() {
    for transport in [Transport::Tcp, Transport::Ws, Transport::Tls] {
        let listener = listen(transport, 1).await;
        let _waiting = [connect(&listener).await, connect(&listener).await];
        let _held = [listener.accept().await.unwrap(), listener.accept().await.unwrap()];
        let mut third = connect(&listener).await;
        let accept = async { listener.accept().await.unwrap() };
        let mut response = Vec::new();
        tokio::select! {
            read = third.read_to_end(&mut response) => drop(read.unwrap()),
            _ = accept => panic!("a third connection from one address was admitted"),
        }
        match transport {
            Transport::Tcp => {
                let Message::Reject(reject) = longshore_wire::decode(&response[4..]).unwrap() else { panic!() };
                assert_eq!(reject.code, RejectCode::Busy);
                assert!(reject.retry_after_ms.is_some_and(|ms| ms >= 1000));
            }
            Transport::Ws => {
                let text = String::from_utf8(response).unwrap();
                assert!(text.starts_with("HTTP/1.1 503 ") && text.contains("\r\nRetry-After: "), "{text}");
            }
            _ => assert!(response.is_empty(), "no rejection is sent before TLS is established"),
        }
    }
}

#[tokio::test]
async fn the_last_file_descriptors_are_reserved() {
    let mut listener = listen(Transport::Tcp, 4).await;
    listener.descriptor_limit = Some(3);
    let mut client = connect(&listener).await;
    let mut byte = [0; 1];
    tokio::select! {
        read = client.read(&mut byte) => assert_eq!(read.unwrap_or(0), 0, "the connection is closed without a response"),
        _ = listener.accept() => panic!("a reserved file descriptor was used"),
    }
}

#[tokio::test]
async fn a_closed_connection_is_dropped_before_tls() {
    let listener = listen(Transport::Tls, 1).await;
    let _first_client = connect(&listener).await;
    let first = listener.accept().await.unwrap();
    let mut second = connect(&listener).await;
    second.write_all(b"a hello").await.unwrap();
    let waiting = listener.accept().await.unwrap();
    drop((second, first));
    let closed = async {
        while !waiting.connection.is_closed() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), closed).await.unwrap();
    let error = waiting.upgrade().await.unwrap_err();
    assert!(matches!(error, UpgradeError::ClientClosed { .. }), "{error}");
}

#[tokio::test]
async fn a_connection_that_is_not_admitted_in_time_is_rejected() {
    let mut listener = listen(Transport::Tcp, 1).await;
    Arc::get_mut(&mut listener.upgrader).unwrap().timeout = Duration::from_millis(30);
    let _first_client = connect(&listener).await;
    let mut other = connect(&listener).await;
    let _first = listener.accept().await.unwrap().upgrade().await.unwrap();
    let error = listener.accept().await.unwrap().upgrade().await.unwrap_err();
    assert!(matches!(error, UpgradeError::Busy { .. }), "{error}");
    let mut response = Vec::new();
    other.read_to_end(&mut response).await.unwrap();
    assert!(matches!(longshore_wire::decode(&response[4..]), Ok(Message::Reject(_))), "{response:?}");
}
