//! Proxy errors, each with a one-sentence message for the operator.

use crate::tls::TlsError;
use std::io;
use std::net::SocketAddr;

/// The reason why a connection through a proxy failed.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    #[error("cannot resolve the proxy's host name: {0}; check proxy.url (or HTTPS_PROXY)")]
    Resolve(io::Error),
    /// The proxy's host name exists but has no address records.
    #[error("the proxy's host name has no address; check proxy.url (or HTTPS_PROXY)")]
    NoAddress,
    /// The TCP connection to the proxy failed.
    #[error(
        "cannot connect to the proxy at {address}: {source}; check proxy.url (or HTTPS_PROXY), and that the proxy is running"
    )]
    Connect { address: SocketAddr, source: io::Error },
    /// The TLS handshake with the proxy itself failed.
    #[error("TLS handshake with the proxy failed: {0}")]
    Tls(io::Error),
    /// This node's TLS settings are invalid for the proxy.
    #[error("cannot use TLS with the proxy: {0}")]
    TlsSettings(TlsError),
    /// Reading from or writing to the proxy failed.
    #[error("the proxy closed the connection before the tunnel was open: {0}")]
    ConnectionClosed(io::Error),
    /// The proxy requires authentication, and none is configured. The field is the HTTP status text, or empty.
    #[error("the proxy requires a username and password{0}; add them to proxy.url: http://user:password@host:port")]
    AuthRequired(&'static str),
    /// The proxy rejected the configured username or password. The field is the HTTP status text, or empty.
    #[error("the proxy rejected the username or password{0}; correct them in proxy.url")]
    AuthRejected(&'static str),
    /// HTTP 407, and Basic is not among the offered authentication schemes.
    #[error(
        "the proxy requires {0} authentication (HTTP 407), but only Basic is supported; enable Basic on the proxy, or use a local proxy that authenticates to it"
    )]
    UnsupportedAuthScheme(String),
    /// HTTP 403, or SOCKS reply 2.
    #[error(
        "the proxy forbids connections to {target}{code}; allow that host and port at the proxy (many proxies allow only port 443)"
    )]
    Forbidden {
        /// The destination that was requested from the proxy, as `host:port`.
        target: String,
        /// The proxy's status code, formatted for the message.
        code: &'static str,
    },
    /// The proxy could not connect to `target`: it responded with HTTP 500 or 502 to 504, or with SOCKS reply 1 or 3 to
    /// 6.
    #[error("the proxy cannot reach {target} ({response}); check that this host and port are reachable from the proxy")]
    Unreachable { target: String, response: String },
    /// The proxy responded to CONNECT with this HTTP status, for which there is no more specific variant.
    #[error("the proxy returned HTTP {0} for CONNECT; check that proxy.url points to a forward proxy")]
    Status(u16),
    #[error("the proxy's response is not HTTP; check the scheme and the port in proxy.url")]
    NotHttp,
    /// The response headers exceed the limit, which is given in bytes.
    #[error("the proxy's response is longer than {0} bytes; check that proxy.url points to a forward proxy")]
    ResponseTooLong(usize),
    #[error("the proxy's response is not SOCKS 5; check the scheme and the port in proxy.url")]
    NotSocks,
    /// The SOCKS proxy supports none of the offered authentication methods.
    #[error("the proxy accepts neither anonymous nor username/password authentication (SOCKS 5 method 255)")]
    NoAcceptableMethod,
    /// The proxy responded to CONNECT with this SOCKS reply code, for which there is no more specific variant.
    #[error("the proxy returned SOCKS 5 reply {0} for CONNECT; check that it allows CONNECT")]
    SocksReply(u8),
    /// The endpoint's name does not resolve locally, and the proxy does not resolve names.
    #[error("cannot resolve {0} on this machine; use socks5h:// to let the proxy resolve names")]
    Unresolved(String),
    #[error("SOCKS 5 requires a username and password of 1 to 255 bytes; correct them in proxy.url")]
    InvalidCredentialLength,
}
