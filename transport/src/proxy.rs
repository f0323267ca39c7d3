//! Outbound connections through an HTTP CONNECT or SOCKS 5 proxy.
//!
//! This module requests a tunnel to an endpoint over an open stream, and never consumes bytes that belong to the peer.
//! The size of the proxy's response is limited here, and its duration by the dial timeout. The password is sent only to
//! the proxy and never appears in logs, errors or `Debug` output.

mod error;
mod http;
mod no_proxy;
mod socks;

pub use error::ProxyError;

use crate::link::Io;
use crate::tls::ClientTls;
use ::http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use longshore_wire::Endpoint;
use no_proxy::NoProxy;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// A proxy and the rules for when to use it. Cheap to clone. `Debug` and `Display` omit the password.
#[derive(Clone)]
pub struct Proxy(Arc<Inner>);

/// The address, credentials and `no_proxy` rules of a proxy.
struct Inner {
    scheme: Scheme,
    /// The host name or IP address. An IPv6 address has no brackets.
    host: String,
    port: u16,
    /// The parsed proxy URL, including the username and password.
    intercept: Intercept,
    /// The destinations that are dialed directly.
    no_proxy: NoProxy,
}

/// The protocol of a proxy, from its URL scheme.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scheme {
    /// HTTP CONNECT (RFC 9110 §9.3.6). The proxy resolves names.
    Http,
    /// HTTP CONNECT over a TLS connection to the proxy.
    Https,
    /// SOCKS version 5 (RFC 1928). This node resolves names.
    Socks5,
    /// SOCKS version 5. The proxy resolves names.
    Socks5h,
}

impl Proxy {
    /// Parses a proxy URL of the form `http://user:password@host:port`, where the scheme may also be `https`, `socks5`
    /// or `socks5h`. `no_proxy` lists exceptions in the format of the `NO_PROXY` environment variable. Returns `None`
    /// if `url` is not such a URL.
    pub fn new(url: &str, no_proxy: &str) -> Option<Self> {
        let intercept =
            Matcher::builder().all(url).build_lossy().intercept(&Uri::from_static("https://any.example"))?;
        let (scheme, default_port) = match intercept.uri().scheme_str()? {
            "http" => (Scheme::Http, 3128),
            "https" => (Scheme::Https, 443),
            "socks5" => (Scheme::Socks5, 1080),
            "socks5h" => (Scheme::Socks5h, 1080),
            _ => return None,
        };
        let host = intercept.uri().host()?.trim_matches(['[', ']']).to_owned();
        let port = intercept.uri().port_u16().unwrap_or(default_port);
        let no_proxy = NoProxy::parse(no_proxy);
        Some(Self(Arc::new(Inner { scheme, host, port, intercept, no_proxy })))
    }

    /// Whether connections to `endpoint` use the proxy. `no_proxy` is matched against both the host name and its
    /// resolved address.
    pub fn applies_to(&self, endpoint: &Endpoint) -> bool {
        let is_exempt = |host: &str| self.0.no_proxy.matches(host, endpoint.address.port());
        !is_exempt(&endpoint.host) && (endpoint.is_unresolved() || !is_exempt(&endpoint.address.ip().to_string()))
    }

    /// Whether the proxy resolves host names, which makes names usable that do not resolve locally.
    pub fn resolves_names(&self) -> bool {
        self.0.scheme != Scheme::Socks5
    }

    /// Whether the connection to the proxy itself uses TLS.
    pub(crate) fn uses_tls(&self) -> bool {
        self.0.scheme == Scheme::Https
    }

    /// Resolves the proxy's host name with the system resolver, like any other program on this machine.
    pub(crate) async fn resolve(&self) -> Result<Vec<SocketAddr>, ProxyError> {
        let addresses = tokio::net::lookup_host((self.0.host.as_str(), self.0.port)).await;
        addresses.map(Iterator::collect).map_err(ProxyError::Resolve)
    }

    /// Opens TLS to the proxy itself. The certificate is verified against `tls.ca_file` if that is set, and otherwise
    /// against the system trust store.
    pub(crate) async fn connect_tls(&self, tls: &ClientTls, stream: Box<dyn Io>) -> Result<Box<dyn Io>, ProxyError> {
        let connector = tls.proxy_connector(&self.0.host).map_err(ProxyError::TlsSettings)?;
        Ok(Box::new(connector.connect(stream).await.map_err(ProxyError::Tls)?.stream))
    }

    /// Requests a tunnel to `endpoint`. On success, the returned stream is connected to the endpoint.
    pub(crate) async fn open_tunnel(
        &self,
        endpoint: &Endpoint,
        mut stream: Box<dyn Io>,
    ) -> Result<Box<dyn Io>, ProxyError> {
        if endpoint.is_unresolved() && !self.resolves_names() {
            return Err(ProxyError::Unresolved(endpoint.host.clone()));
        }
        let target = Target::new(endpoint, self.resolves_names());
        match self.0.scheme {
            Scheme::Http | Scheme::Https => http::connect(&mut stream, &target, self.0.intercept.basic_auth()).await?,
            Scheme::Socks5 | Scheme::Socks5h => {
                socks::connect(&mut stream, &target, self.0.intercept.raw_auth()).await?
            }
        }
        Ok(stream)
    }
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Inner { intercept, host, port, .. } = &*self.0;
        write!(f, "{}://{}", intercept.uri().scheme_str().unwrap_or_default(), Authority(host, *port))
    }
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The destination requested from the proxy.
enum Target {
    /// A host name that the proxy resolves, and a port.
    Name(String, u16),
    Address(SocketAddr),
}

impl Target {
    /// Prefers the host name if the proxy resolves names: the proxy's access rules refer to names, and a name may
    /// resolve differently in its network.
    fn new(endpoint: &Endpoint, proxy_resolves: bool) -> Self {
        let host = endpoint.host.strip_suffix('.').unwrap_or(&endpoint.host);
        match host.parse::<IpAddr>() {
            Err(_) if proxy_resolves => Self::Name(host.to_owned(), endpoint.address.port()),
            _ => Self::Address(endpoint.address),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(host, port) => fmt::Display::fmt(&Authority(host, *port), f),
            Self::Address(address) => fmt::Display::fmt(address, f),
        }
    }
}

/// Formats as `host:port`, with an IPv6 address in brackets.
struct Authority<'a>(&'a str, u16);

impl fmt::Display for Authority<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(host, port) = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}
