//! TLS server name indication, and TLS 1.2 peers without the extended master secret.

use crate::harness::{client_tls, endpoint, listen, with_timeout};
use crate::trust::{Ca, provider, with_ca};
use longshore_transport::{ClientTls, DialOptions, dial};
use longshore_wire::Transport;
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

/// The TLS record content type of an alert.
const ALERT: u8 = 21;
/// The TLS record content type of a handshake message.
const HANDSHAKE: u8 = 22;
/// TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256.
const CIPHER_SUITE: [u8; 2] = [0xc0, 0x2b];

/// Records the requested server name, and provides no certificate.
#[derive(Debug, Default)]
struct SniRecorder(Mutex<Option<String>>);

impl ResolvesServerCert for SniRecorder {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        *self.0.lock().unwrap() = hello.server_name().map(str::to_owned);
        None
    }
}

/// Returns the server name that a client sends when it dials `host`.
async fn requested_name(client: ClientTls, host: &str) -> Option<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let recorder = Arc::new(SniRecorder::default());
    let resolver: Arc<dyn ResolvesServerCert> = Arc::<SniRecorder>::clone(&recorder);
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(resolver);
    let mut target = endpoint(Transport::Tls, listener.local_addr().unwrap());
    target.host = host.to_owned();
    let options = DialOptions::new(client);
    let accept = async { TlsAcceptor::from(Arc::new(config)).accept(listener.accept().await.unwrap().0).await };
    let (dialed, accepted) = with_timeout(async { tokio::join!(dial(&target, &options), accept) }).await;
    assert!(dialed.is_err() && accepted.is_err(), "the server has no certificate");
    recorder.0.lock().unwrap().clone()
}

#[tokio::test]
async fn a_client_requests_the_servers_name() {
    for client in [client_tls, || with_ca(&Ca::new().file("ca.pem"))] {
        assert_eq!(requested_name(client(), "edge.example").await.as_deref(), Some("edge.example"));
        assert_eq!(requested_name(client(), "127.0.0.1").await, None, "an IP address is not sent as SNI (RFC 6066)");
    }
}

/// Prefixes `content` with its length, as a big-endian integer of `length_bytes` bytes.
fn length_prefixed(length_bytes: usize, content: &[u8]) -> Vec<u8> {
    let length = (content.len() as u32).to_be_bytes();
    [&length[4 - length_bytes..], content].concat()
}

/// Wraps `body` in a TLS handshake message of type `kind`, and that message in a TLS 1.2 record.
fn record(kind: u8, body: &[u8]) -> Vec<u8> {
    let message = [&[kind][..], &length_prefixed(3, body)].concat();
    [&[HANDSHAKE, 3, 3][..], &length_prefixed(2, &message)].concat()
}

/// Builds a TLS 1.2 ClientHello or ServerHello with an empty session id, which is followed by `rest`.
fn hello_record(kind: u8, rest: &[&[u8]]) -> Vec<u8> {
    record(kind, &[&[3, 3][..], &[7; 32], &[0], &rest.concat()].concat())
}

#[tokio::test]
async fn a_listener_rejects_tls_1_2_without_extended_master_secret() {
    let extension = |kind: u8, content: &[u8]| [&[0, kind][..], &length_prefixed(2, content)].concat();
    let groups = extension(10, &length_prefixed(2, &[0, 0x17, 0, 0x1d]));
    let signatures = extension(13, &length_prefixed(2, &[4, 3, 8, 4]));
    let secret = extension(23, &[]);
    for (extensions, expected) in
        [(vec![&groups, &signatures, &secret], HANDSHAKE), (vec![&groups, &signatures], ALERT)]
    {
        let listener = listen(Transport::Tls).await;
        let all: Vec<u8> = extensions.into_iter().flatten().copied().collect();
        let hello = hello_record(1, &[&length_prefixed(2, &CIPHER_SUITE), &[1, 0], &length_prefixed(2, &all)]);
        let legacy_peer = async {
            let mut tcp = TcpStream::connect(listener.local_addr()).await.unwrap();
            tcp.write_all(&hello).await.unwrap();
            tcp.read_u8().await.unwrap()
        };
        let accept = async { listener.accept().await.unwrap().upgrade().await };
        let (response, accepted) = with_timeout(async { tokio::join!(legacy_peer, accept) }).await;
        assert_eq!(response, expected);
        assert!(accepted.is_err());
    }
}

/// Returns what a client sends in response to the ServerHello of a TLS 1.2 server that then closes.
async fn client_response(client: ClientTls, extensions: &[u8]) -> Vec<u8> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address: SocketAddr = listener.local_addr().unwrap();
    let hello = hello_record(2, &[&CIPHER_SUITE, &[0], &length_prefixed(2, extensions)]);
    let legacy_peer = async {
        let (mut tcp, _) = listener.accept().await.unwrap();
        let mut head = [0; 5];
        tcp.read_exact(&mut head).await.unwrap();
        let mut client_hello = vec![0; u16::from_be_bytes([head[3], head[4]]).into()];
        tcp.read_exact(&mut client_hello).await.unwrap();
        tcp.write_all(&hello).await.unwrap();
        tcp.shutdown().await.unwrap();
        let mut rest = Vec::new();
        tcp.read_to_end(&mut rest).await.unwrap();
        rest
    };
    let target = endpoint(Transport::Tls, address);
    let options = DialOptions::new(client);
    let (dialed, rest) = with_timeout(async { tokio::join!(dial(&target, &options), legacy_peer) }).await;
    assert!(dialed.is_err());
    rest
}

#[tokio::test]
async fn a_client_rejects_tls_1_2_without_extended_master_secret() {
    for client in [client_tls, || with_ca(&Ca::new().file("ca.pem"))] {
        assert_eq!(client_response(client(), &[0, 23, 0, 0]).await, [0; 0], "the client waits for the certificate");
        assert_eq!(client_response(client(), &[]).await.first(), Some(&ALERT));
    }
}
