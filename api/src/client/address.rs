//! Parses API addresses and connects to them over Unix sockets, TCP or TLS.

use super::connect_error::EmptyTrustStoreError;
use crate::Error;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, pem::PemObject as _};
use tokio_rustls::rustls::{ClientConfig, NamedGroup, RootCertStore, crypto};

/// The default port of `api.listen`.
const DEFAULT_PORT: u16 = 8138;

/// A shared rustls client configuration.
pub(super) type Tls = Arc<ClientConfig>;

/// A byte stream to the API: a Unix socket, TCP or TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A parsed API address.
#[derive(Debug, Clone)]
pub(super) enum Address {
    Unix(std::path::PathBuf),
    Tcp { host: String, port: u16, is_tls: bool },
}

impl Address {
    pub(super) fn parse(text: &str) -> Result<Self, Error> {
        let tcp = |rest: &str, default_port, is_tls| {
            let authority: http::uri::Authority = rest.trim_end_matches('/').parse().ok()?;
            let port = match authority.as_str().strip_prefix(authority.host())? {
                "" => default_port,
                port => port.strip_prefix(':')?.parse().ok()?,
            };
            let host = authority.host().trim_matches(['[', ']']).to_ascii_lowercase();
            (!host.is_empty()).then_some(Self::Tcp { host, port, is_tls })
        };
        let address = match text.split_once("://") {
            Some(("unix", path)) if path.starts_with('/') => Some(Self::Unix(path.into())),
            Some(("http", rest)) => tcp(rest.trim_end(), DEFAULT_PORT, false),
            Some(("https", rest)) => tcp(rest.trim_end(), 443, true),
            _ => None,
        };
        let forms = "unix:///PATH, http://HOST:PORT or https://HOST:PORT";
        address.ok_or_else(|| Error::usage(format!("invalid API address '{text}'; expected {forms}")))
    }

    /// Whether traffic to this address is safe from eavesdropping: it is encrypted or stays on this machine.
    pub(super) fn is_confidential(&self) -> bool {
        let Self::Tcp { host, is_tls: false, .. } = self else { return true };
        host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    /// The value of the `Host` header.
    pub(super) fn authority(&self) -> String {
        match self {
            Self::Unix(_) => "localhost".to_owned(),
            Self::Tcp { host, port, .. } if host.contains(':') => format!("[{host}]:{port}"),
            Self::Tcp { host, port, .. } => format!("{host}:{port}"),
        }
    }

    /// Opens a connection. If `tls` is empty, it is initialized from the system's trust store.
    pub(super) async fn connect(&self, tls: &OnceLock<Tls>) -> io::Result<Box<dyn Stream>> {
        let (host, port, is_tls) = match self {
            Self::Unix(path) => return Ok(Box::new(UnixStream::connect(path).await?)),
            Self::Tcp { host, port, is_tls } => (host, *port, *is_tls),
        };
        let stream = TcpStream::connect((host.as_str(), port)).await?;
        stream.set_nodelay(true)?;
        if !is_tls {
            return Ok(Box::new(stream));
        }
        let config =
            tls.get().cloned().map_or_else(|| tls_config(rustls_native_certs::load_native_certs().certs), Ok)?;
        let connector = TlsConnector::from(Arc::clone(tls.get_or_init(|| config)));
        let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
        Ok(Box::new(connector.connect(name, stream).await?))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp { is_tls: true, .. } => write!(f, "https://{}", self.authority()),
            Self::Tcp { .. } => write!(f, "http://{}", self.authority()),
        }
    }
}

/// Builds a TLS configuration that trusts only the certificates in `pem`.
pub(super) fn tls_config_from_pem(pem: &[u8]) -> io::Result<Tls> {
    let pem = pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(pem);
    tls_config(CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().map_err(io::Error::other)?)
}

/// Builds a TLS configuration that trusts only these root certificates.
fn tls_config(certificates: Vec<CertificateDer<'static>>) -> io::Result<Tls> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        return Err(io::Error::other(EmptyTrustStoreError));
    }
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
}

pub(super) fn provider() -> Arc<crypto::CryptoProvider> {
    #[expect(deprecated, reason = "the provider with post-quantum key exchange needs aws-lc")]
    let mut provider = crypto::ring::default_provider();
    // A control node answers a key share of P-384 by asking for a faster one, which costs a round trip.
    provider.kx_groups.sort_by_key(|group| group.name() == NamedGroup::secp384r1);
    Arc::new(provider)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_strictly() {
        for text in ["unix:///run/l.sock", "http://127.0.0.1:8138", "http://[::1]:80", "https://api.example.com:443"] {
            assert_eq!(Address::parse(text).unwrap().to_string(), text);
        }
        assert_eq!(Address::parse("http://host/").unwrap().to_string(), "http://host:8138");
        for invalid in
            ["", "host:80", "unix://relative", "ftp://a", "http://", "http://a/b", "http://a:99999", "http://a@a"]
        {
            assert!(Address::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_first_key_share_is_one_that_control_nodes_prefer() {
        assert_eq!(provider().kx_groups[0].name(), NamedGroup::X25519);
    }

    #[test]
    fn plain_http_is_confidential_only_on_loopback() {
        let is_safe = |text| Address::parse(text).unwrap().is_confidential();
        assert!(is_safe("http://127.0.0.1:1") && is_safe("https://a") && is_safe("unix:///a"));
        assert!(!is_safe("http://10.0.0.1"));
    }
}
