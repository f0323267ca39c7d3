//! Verification of server certificates.

use crate::harness::{accept, client_tls, endpoint, listen, listen_with};
use longshore_transport::{ClientTls, ClientTlsOptions, DialError, DialOptions, Link, ServerTls, TlsError, dial};
use longshore_wire::uri::TlsVerify;
use longshore_wire::{Endpoint, Transport};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// A CA and a certificate that it issued for `localhost`, stored in a temporary directory.
pub(crate) struct Ca {
    dir: TempDir,
}

impl Ca {
    pub(crate) fn new() -> Self {
        Self::with_params(|_| ())
    }

    /// Like [`Self::new`], but applies `change` to the parameters of the `localhost` certificate.
    fn with_params(change: fn(&mut rcgen::CertificateParams)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let issuer = rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().unwrap()).unwrap();
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        change(&mut params);
        let cert = params.signed_by(&key, &issuer).unwrap();
        std::fs::write(dir.path().join("ca.pem"), issuer.pem()).unwrap();
        std::fs::write(dir.path().join("cert.pem"), cert.pem()).unwrap();
        std::fs::write(dir.path().join("key.pem"), key.serialize_pem()).unwrap();
        Self { dir }
    }

    /// Returns the path of `ca.pem`, `cert.pem`, `key.pem` or another file in the CA's directory.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns server settings that present the `localhost` certificate.
    pub(crate) fn server(&self) -> ServerTls {
        ServerTls::from_files(self.file("cert.pem"), self.file("key.pem")).unwrap()
    }
}

/// Returns client settings that trust only the CAs in `file`.
pub(crate) fn with_ca(file: &Path) -> ClientTls {
    let ca_file = Some(file.to_owned());
    ClientTls::new(ClientTlsOptions { verify: TlsVerify::Ca, ca_file, pin_file: None }).unwrap()
}

/// Returns client settings that accept only the exact certificates in `file`.
pub(crate) fn with_pin(file: &Path) -> ClientTls {
    let pin_file = Some(file.to_owned());
    ClientTls::new(ClientTlsOptions { verify: TlsVerify::Pin, ca_file: None, pin_file }).unwrap()
}

/// Dials a server with the given TLS settings, after applying `change` to the endpoint.
async fn try_dial(server: ServerTls, client: ClientTls, change: fn(&mut Endpoint)) -> Result<Link, DialError> {
    let listener = listen_with(Transport::Tls, server).await;
    let mut endpoint = endpoint(Transport::Tls, listener.local_addr());
    change(&mut endpoint);
    let options = DialOptions::new(client);
    let (dialed, _) =
        tokio::join!(dial(&endpoint, &options), async { listener.accept().await.unwrap().upgrade().await });
    dialed
}

#[tokio::test]
async fn a_ca_verifies_name_and_certificate() {
    let ca = Ca::new();
    let link = try_dial(ca.server(), with_ca(&ca.file("ca.pem")), |_| ()).await.unwrap();
    assert!(link.info.cert_verified);
    let other =
        try_dial(ca.server(), with_ca(&ca.file("ca.pem")), |endpoint| endpoint.host = "example.com".to_owned()).await;
    assert!(matches!(other, Err(DialError::Tls { .. })), "another name");
    let other_ca = try_dial(ca.server(), with_ca(&Ca::new().file("ca.pem")), |_| ()).await;
    assert!(matches!(other_ca, Err(DialError::Tls { .. })), "another CA");
}

#[tokio::test]
async fn every_certificate_error_includes_advice() {
    let good = Ca::new();
    let expired = Ca::with_params(|params| params.not_after = rcgen::date_time_ymd(2001, 1, 1));
    let not_yet_valid = Ca::with_params(|params| params.not_before = rcgen::date_time_ymd(2999, 1, 1));
    let unchanged: fn(&mut Endpoint) = |_| ();
    let renamed: fn(&mut Endpoint) = |endpoint| endpoint.host = "other.example".to_owned();
    let ca = with_ca(&good.file("ca.pem"));
    let pin = with_pin(&Ca::new().file("cert.pem"));
    /// A modification that a test case applies to the endpoint before dialing it.
    type Change = fn(&mut Endpoint);
    let cases: [(&Ca, ClientTls, Change, &[&str]); 5] = [
        (&expired, with_ca(&expired.file("ca.pem")), unchanged, &["has expired", "renew it, or", "clock"]),
        (&not_yet_valid, with_ca(&not_yet_valid.file("ca.pem")), unchanged, &["not valid yet", "clock"]),
        (&good, ca.clone(), renamed, &["is for localhost, not for 'other.example'", "dial a name"]),
        (&Ca::new(), ca, unchanged, &["not signed by any CA in tls.ca_file", "ca.pem", "the firewall's own CA"]),
        (&good, pin, unchanged, &["does not match any in tls.pin_file", "cert.pem", "renewed"]),
    ];
    for (server, client, change, parts) in cases {
        let text = try_dial(server.server(), client, change).await.unwrap_err().to_string();
        assert!(parts.iter().all(|part| text.contains(part)), "{parts:?}: {text}");
    }
    // Pinning and channel binding ignore validity periods and names.
    let pinned = try_dial(expired.server(), with_pin(&expired.file("cert.pem")), renamed).await.unwrap();
    let bound = try_dial(expired.server(), client_tls(), renamed).await.unwrap();
    assert!(pinned.info.cert_verified && !bound.info.cert_verified);
}

#[tokio::test]
async fn the_systems_roots_do_not_verify_an_unknown_ca() {
    let result =
        try_dial(Ca::new().server(), client_tls(), |endpoint| endpoint.tls_verify = Some(TlsVerify::System)).await;
    assert!(matches!(result, Err(DialError::Tls { .. } | DialError::TlsSettings { .. })), "{result:?}");
}

#[tokio::test]
async fn a_pin_matches_only_the_exact_certificate() {
    let ca = Ca::new();
    let other = Ca::new();
    let change: fn(&mut Endpoint) = |endpoint| endpoint.host = "10.0.0.1".to_owned();
    let link = try_dial(ca.server(), with_pin(&ca.file("cert.pem")), change).await.unwrap();
    assert!(link.info.cert_verified);
    let wrong = try_dial(ca.server(), with_pin(&other.file("cert.pem")), change).await;
    assert!(matches!(wrong, Err(DialError::Tls { .. })), "{wrong:?}");
    let issuer = try_dial(ca.server(), with_pin(&ca.file("ca.pem")), change).await;
    assert!(matches!(issuer, Err(DialError::Tls { .. })), "a pinned certificate is not trusted as a CA: {issuer:?}");
}

#[tokio::test]
async fn a_verification_mode_without_its_file_is_an_error() {
    let dialed =
        try_dial(Ca::new().server(), client_tls(), |endpoint| endpoint.tls_verify = Some(TlsVerify::Pin)).await;
    let message = dialed.unwrap_err().to_string();
    assert!(message.contains("tls.pin_file"), "{message}");
    let options = ClientTlsOptions { verify: TlsVerify::Ca, ..ClientTlsOptions::default() };
    assert!(matches!(ClientTls::new(options), Err(TlsError::NoCaFile)));
}

/// Dials a plain rustls server. Returns the dial result and the server's exporter.
async fn dial_bare(config: rustls::ServerConfig) -> (Result<Link, DialError>, Option<[u8; 32]>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = endpoint(Transport::Tls, listener.local_addr().unwrap());
    let options = DialOptions::new(client_tls());
    tokio::join!(dial(&endpoint, &options), async {
        let (tcp, _) = listener.accept().await.unwrap();
        let stream = TlsAcceptor::from(Arc::new(config)).accept(tcp).await.ok()?;
        stream.get_ref().1.export_keying_material([0; 32], b"EXPORTER-Channel-Binding", Some(b"")).ok()
    })
}

#[expect(deprecated, reason = "the provider with post-quantum key exchange needs aws-lc")]
pub(crate) fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    // With one group, no handshake needs a second round trip.
    let kx_groups = vec![rustls::crypto::ring::kx_group::X25519];
    Arc::new(rustls::crypto::CryptoProvider { kx_groups, ..rustls::crypto::ring::default_provider() })
}

#[tokio::test]
async fn the_exporter_matches_in_tls_1_2_and_1_3() {
    let generated = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let config = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![generated.cert.der().clone()], key.clone_key().into())
            .unwrap();
        let (link, server_exporter) = dial_bare(config).await;
        assert_eq!(link.unwrap().info.exporter, Some(server_exporter.unwrap()));
    }
}

/// Presents another server's certificate, but signs with its own key.
#[derive(Debug)]
struct MismatchedKeyResolver(Arc<CertifiedKey>);

impl ResolvesServerCert for MismatchedKeyResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }
}

#[tokio::test]
async fn a_certificate_without_its_key_is_rejected_even_in_binding_mode() {
    let generate = || rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let server = generate();
    let attacker = generate();
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(attacker.signing_key.serialize_der()));
    let signer = provider().key_provider.load_private_key(key).unwrap();
    let presented = CertifiedKey::new(vec![server.cert.der().clone()], signer);
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let config = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(MismatchedKeyResolver(Arc::new(presented.clone()))));
        let (link, _) = dial_bare(config).await;
        assert!(matches!(link, Err(DialError::Tls { .. })), "{link:?}");
    }
}

#[tokio::test]
async fn a_mismatch_between_plaintext_and_tls_fails() {
    let tls = listen(Transport::Tls).await;
    let options = DialOptions::new(client_tls());
    let ws = endpoint(Transport::Ws, tls.local_addr());
    let (dialed, _) = tokio::join!(dial(&ws, &options), async { tls.accept().await.unwrap().upgrade().await });
    assert!(matches!(dialed, Err(DialError::WebSocket { .. })), "{dialed:?}");

    let plain = listen(Transport::Ws).await;
    let wss = endpoint(Transport::Wss, plain.local_addr());
    let (dialed, _) = tokio::join!(dial(&wss, &options), async { plain.accept().await.unwrap().upgrade().await });
    assert!(matches!(dialed, Err(DialError::Tls { .. })), "{dialed:?}");
}

#[tokio::test]
async fn a_refused_connection_names_the_address() {
    let address: SocketAddr = {
        let listener = listen(Transport::Tcp).await;
        let (_, _) = tokio::join!(
            async {
                dial(&endpoint(Transport::Tcp, listener.local_addr()), &DialOptions::new(client_tls())).await.unwrap()
            },
            accept(&listener)
        );
        listener.local_addr()
    };
    let error = dial(&endpoint(Transport::Tcp, address), &DialOptions::new(client_tls())).await.unwrap_err();
    assert!(error.to_string().contains(&address.to_string()), "{error}");
}
