//! The group of the TLS key exchange, which decides what a handshake costs when a whole fleet connects.

use crate::harness::{client_tls, endpoint, listen, with_timeout};
use crate::resumption::AcceptAnyCert;
use crate::trust::provider;
use longshore_transport::{DialOptions, dial};
use longshore_wire::Transport;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::pki_types::ServerName;
use rustls::server::Acceptor;
use rustls::{ClientConfig, HandshakeKind, NamedGroup};
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};

#[tokio::test]
async fn a_listener_uses_p384_only_for_a_client_that_has_no_faster_group() {
    for (groups, expected) in [
        (vec![X25519, SECP256R1, SECP384R1], NamedGroup::X25519),
        (vec![SECP256R1, SECP384R1], NamedGroup::secp256r1),
        (vec![SECP384R1], NamedGroup::secp384r1),
    ] {
        let listener = listen(Transport::Tls).await;
        let provider = CryptoProvider { kx_groups: groups, ..Arc::unwrap_or_clone(provider()) };
        let config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCert))
            .with_no_client_auth();
        let connect = async {
            let tcp = TcpStream::connect(listener.local_addr()).await.unwrap();
            TlsConnector::from(Arc::new(config)).connect(ServerName::try_from("localhost").unwrap(), tcp).await.unwrap()
        };
        let accept = async { listener.accept().await.unwrap().upgrade().await.unwrap() };
        let (stream, _link) = with_timeout(async { tokio::join!(connect, accept) }).await;
        let connection = stream.get_ref().1;
        assert_eq!(connection.negotiated_key_exchange_group().unwrap().name(), expected);
        assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full), "no second round trip");
    }
}

#[tokio::test]
async fn a_client_prefers_x25519_and_accepts_p384() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = endpoint(Transport::Tls, listener.local_addr().unwrap());
    let options = DialOptions::new(client_tls());
    let read_hello = async {
        let hello = LazyConfigAcceptor::new(Acceptor::default(), listener.accept().await.unwrap().0).await.unwrap();
        hello.client_hello().named_groups().unwrap().to_vec()
    };
    let (_, groups) = with_timeout(async { tokio::join!(dial(&target, &options), read_hello) }).await;
    assert_eq!(groups, [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1]);
}
