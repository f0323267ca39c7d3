//! TLS versions below 1.2 are rejected, and SNI is never an IP address.

use crate::harness::{client_tls, endpoint, listen, with_timeout};
use longshore_transport::{DialError, DialOptions, dial};
use longshore_wire::{Endpoint, Transport};
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::LazyConfigAcceptor;

/// A fatal `protocol_version` alert, which an old server may send instead of a TLS 1.1 ServerHello.
const PROTOCOL_VERSION_ALERT: &[u8] = &[21, 3, 2, 0, 2, 2, 70];

fn tls_1_1_server_hello() -> Vec<u8> {
    // ServerHello of TLS 1.1: version, random, no session, TLS_RSA_WITH_AES_128_CBC_SHA, no compression.
    let mut body = vec![3, 2];
    body.extend([7; 32]);
    body.extend([0, 0, 0x2f, 0]);
    let mut message = vec![2, 0, 0, u8::try_from(body.len()).unwrap()];
    message.extend(body);
    let mut record = vec![22, 3, 2, 0, u8::try_from(message.len()).unwrap()];
    record.extend(message);
    record
}

#[tokio::test]
async fn a_server_with_old_tls_is_rejected() {
    for response in [PROTOCOL_VERSION_ALERT.to_vec(), tls_1_1_server_hello()] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = endpoint(Transport::Tls, listener.local_addr().unwrap());
        let options = DialOptions::new(client_tls());
        let (dialed, ()) = with_timeout(async {
            tokio::join!(dial(&target, &options), async {
                let (mut tcp, _) = listener.accept().await.unwrap();
                let mut hello = [0; 4096];
                assert!(tcp.read(&mut hello).await.unwrap() > 0);
                tcp.write_all(&response).await.unwrap();
                // Keep the connection open until the dialer closes it.
                let _eof = tcp.read_to_end(&mut Vec::new()).await;
            })
        })
        .await;
        let text = dialed.unwrap_err().to_string();
        assert!(text.contains("TLS 1.1 or older") && text.contains("1.2 or 1.3"), "{text}");
    }
}

#[tokio::test]
async fn a_client_with_old_tls_is_rejected() {
    let listener = listen(Transport::Tls).await;
    // ClientHello of TLS 1.1 with one cipher suite and no extensions.
    let mut body = vec![3, 2];
    body.extend([7; 32]);
    body.extend([0, 0, 2, 0, 0x2f, 1, 0]);
    let mut message = vec![1, 0, 0, u8::try_from(body.len()).unwrap()];
    message.extend(body);
    let mut record = vec![22, 3, 1, 0, u8::try_from(message.len()).unwrap()];
    record.extend(message);
    let mut tcp = TcpStream::connect(listener.local_addr()).await.unwrap();
    tcp.write_all(&record).await.unwrap();
    let error = with_timeout(async { listener.accept().await.unwrap().upgrade().await }).await.unwrap_err();
    let text = error.to_string();
    assert!(text.contains("TLS 1.1 or older"), "{text}");
    let mut response = Vec::new();
    let _eof = with_timeout(tcp.read_to_end(&mut response)).await;
    assert_eq!(response.first(), Some(&21), "expected an alert instead of a ServerHello: {response:?}");
}

/// Returns the server name in the ClientHello of a dial to `host`.
async fn sni(host: &str) -> Option<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = Endpoint { host: host.to_owned(), ..endpoint(Transport::Wss, listener.local_addr().unwrap()) };
    let options = DialOptions::new(client_tls());
    let (dialed, name) = with_timeout(async {
        tokio::join!(dial(&target, &options), async {
            let (tcp, _) = listener.accept().await.unwrap();
            let start = LazyConfigAcceptor::new(Acceptor::default(), tcp).await.unwrap();
            start.client_hello().server_name().map(str::to_owned)
        })
    })
    .await;
    let error = dialed.unwrap_err();
    assert!(
        matches!(&error, DialError::Tls { source, .. } if source.to_string().contains("closed the connection")),
        "{error}"
    );
    name
}

#[tokio::test]
async fn sni_is_the_name_and_never_an_address() {
    assert_eq!(sni("node.example").await.as_deref(), Some("node.example"));
    assert_eq!(sni("node.example.").await.as_deref(), Some("node.example"));
    assert_eq!(sni("10.0.0.1").await, None);
    assert_eq!(sni("fd00::1").await, None);
}
