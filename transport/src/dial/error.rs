//! Dial errors, with advice for the operator.

use crate::proxy::ProxyError;
use crate::tls::TlsError;
use longshore_wire::Endpoint;
use std::time::Duration;

/// The reason why dialing an endpoint failed.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The TCP or QUIC connection failed.
    #[error("cannot connect to {endpoint}: {source}")]
    Connect { endpoint: Endpoint, source: std::io::Error },
    /// The host name does not resolve locally, and no proxy that could resolve it is configured for this host.
    #[error(
        "cannot connect to {endpoint}: DNS has no address for the host, and no proxy is configured for it; check DNS, or the proxy.url and proxy.no_proxy settings"
    )]
    NoAddress { endpoint: Endpoint },
    /// The proxy rejected the request or failed.
    #[error("cannot reach {endpoint} through the proxy {proxy}: {source}")]
    Proxy {
        endpoint: Endpoint,
        /// The proxy's URL, without its credentials.
        proxy: String,
        source: Box<ProxyError>,
    },
    /// QUIC cannot use the configured proxy.
    #[error(
        "cannot reach {endpoint}: QUIC cannot use the proxy {proxy}; use wss for this cluster, or add the host to proxy.no_proxy"
    )]
    NoUdpProxy {
        endpoint: Endpoint,
        /// The proxy's URL, without its credentials.
        proxy: String,
    },
    #[error("{endpoint} did not respond within {after:?} ({stage})")]
    Timeout {
        endpoint: Endpoint,
        /// The stage that was in progress.
        stage: &'static str,
        /// The stage's timeout.
        after: Duration,
    },
    #[error("TLS handshake with {endpoint} failed: {source}")]
    Tls { endpoint: Endpoint, source: std::io::Error },
    /// This node's TLS settings are invalid for the endpoint.
    #[error("cannot use TLS with {endpoint}: {source}")]
    TlsSettings { endpoint: Endpoint, source: Box<TlsError> },
    /// The server responded to the WebSocket upgrade with another HTTP status than 101.
    #[error(
        "{endpoint} responded with HTTP {status} instead of a WebSocket; check the path, and any proxy or load balancer in front of it"
    )]
    Status { endpoint: Endpoint, status: u16 },
    /// The WebSocket handshake failed for any other reason.
    #[error("WebSocket handshake with {endpoint} failed: {message}")]
    WebSocket { endpoint: Endpoint, message: String },
}

impl DialError {
    /// Like [`Self::reason`], but without the TLS advice, which applies only to links between nodes.
    pub fn reason_without_advice(&self) -> String {
        self.handshake_error().map_or_else(|| self.reason(), |error| error.problem.to_string())
    }

    /// Whether the CA that signed the server's certificate is not configured or not trusted.
    pub fn is_missing_ca(&self) -> bool {
        match self {
            Self::TlsSettings { source, .. } => matches!(**source, TlsError::NoCaFile),
            _ => self.handshake_error().is_some_and(|error| error.is_unknown_issuer),
        }
    }

    /// Whether this node has rejected the server's certificate.
    pub fn is_rejected_certificate(&self) -> bool {
        self.handshake_error().is_some_and(|error| error.is_certificate)
    }

    /// Returns the underlying TLS handshake error, if the dial failed with one.
    fn handshake_error(&self) -> Option<&crate::tls::TlsHandshakeError> {
        let Self::Tls { source, .. } = self else { return None };
        source.get_ref()?.downcast_ref()
    }

    /// Returns the cause of the failure without the endpoint.
    pub fn reason(&self) -> String {
        match self {
            Self::Connect { source, .. } | Self::Tls { source, .. } => {
                let text = source.to_string();
                // Strip the OS error number, which adds nothing to the description.
                text.split_once(" (os error").map_or(text.clone(), |(description, _)| description.to_owned())
            }
            Self::NoAddress { .. } => "DNS has no address for the host, and no proxy is configured for it".to_owned(),
            Self::Proxy { source, .. } => source.to_string(),
            Self::Timeout { after, .. } => format!("no response within {after:?}"),
            Self::TlsSettings { source, .. } => source.to_string(),
            Self::Status { status, .. } => format!("HTTP {status} instead of a WebSocket"),
            Self::WebSocket { message, .. } => message.clone(),
            Self::NoUdpProxy { .. } => "QUIC cannot use the proxy, which carries only TCP".to_owned(),
        }
    }
}
