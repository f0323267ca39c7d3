//! Why an endpoint was not reached, and what to do.

use crate::proxy::ProxyError;
use crate::tls::TlsError;
use longshore_wire::Endpoint;
use std::time::Duration;

/// Why an endpoint was not reached.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// TCP failed.
    #[error("cannot connect to {endpoint}: {source}")]
    Connect {
        /// Where.
        endpoint: Endpoint,
        /// Why.
        source: std::io::Error,
    },
    /// DNS does not know the name here. A proxy might, but none is configured for this host.
    #[error(
        "cannot connect to {endpoint}: DNS has no address for it here, and no proxy is configured for this host; correct DNS, or proxy.url and proxy.no_proxy"
    )]
    NoAddress {
        /// Where.
        endpoint: Endpoint,
    },
    /// The proxy has refused or failed.
    #[error("cannot reach {endpoint} through the proxy {proxy}: {source}")]
    Proxy {
        /// Where.
        endpoint: Endpoint,
        /// The proxy, without its password.
        proxy: String,
        /// Why.
        source: Box<ProxyError>,
    },
    /// QUIC cannot use the configured proxy.
    #[error(
        "cannot reach {endpoint}: QUIC cannot use the proxy {proxy}; use wss for this cluster, or add the host to proxy.no_proxy"
    )]
    NoUdpProxy {
        /// Where.
        endpoint: Endpoint,
        /// The proxy, without its password.
        proxy: String,
    },
    /// No answer in time.
    #[error("{endpoint} did not answer within {after:?} ({stage})")]
    Timeout {
        /// Where.
        endpoint: Endpoint,
        /// What was being done.
        stage: &'static str,
        /// The deadline.
        after: Duration,
    },
    /// TLS failed.
    #[error("no TLS with {endpoint}: {source}")]
    Tls {
        /// Where.
        endpoint: Endpoint,
        /// Why.
        source: std::io::Error,
    },
    /// This node's TLS settings are wrong or do not allow it.
    #[error("no TLS with {endpoint}: {source}")]
    TlsSettings {
        /// Where.
        endpoint: Endpoint,
        /// What to correct.
        source: Box<TlsError>,
    },
    /// The server answered with HTTP instead of a WebSocket.
    #[error(
        "{endpoint} answered with HTTP {status} instead of a WebSocket; check the path, and the proxy or load balancer before it"
    )]
    Status {
        /// Where.
        endpoint: Endpoint,
        /// HTTP status.
        status: u16,
    },
    /// The server does not speak WebSocket.
    #[error("no WebSocket with {endpoint}: {message}")]
    WebSocket {
        /// Where.
        endpoint: Endpoint,
        /// Why.
        message: String,
    },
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

    fn handshake_error(&self) -> Option<&crate::tls::TlsHandshakeError> {
        let Self::Tls { source, .. } = self else { return None };
        source.get_ref()?.downcast_ref()
    }

    /// Why, without the endpoint.
    pub fn reason(&self) -> String {
        match self {
            Self::Connect { source, .. } | Self::Tls { source, .. } => {
                let text = source.to_string();
                // The system's error number adds nothing to its text.
                text.split_once(" (os error").map_or(text.clone(), |(words, _)| words.to_owned())
            }
            Self::NoAddress { .. } => {
                "DNS has no address for it here, and no proxy is configured for this host".to_owned()
            }
            Self::Proxy { source, .. } => source.to_string(),
            Self::Timeout { after, .. } => format!("no answer within {after:?}"),
            Self::TlsSettings { source, .. } => source.to_string(),
            Self::Status { status, .. } => format!("HTTP {status} instead of a WebSocket"),
            Self::WebSocket { message, .. } => message.clone(),
            Self::NoUdpProxy { .. } => "QUIC cannot use the proxy".to_owned(),
        }
    }
}
