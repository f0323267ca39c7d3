//! Dials one endpoint, either over QUIC or over TCP with an optional proxy, TLS and WebSocket.
//!
//! ```text
//! TCP to the endpoint ────────────────────┐
//!                                         ├─▶ TLS? ─▶ WebSocket? ─▶ Link
//! TCP to the proxy ─ TLS? ─ CONNECT/SOCKS ┘
//! QUIC to the endpoint ─────────────────────────────────▶ Link
//! ```
//!
//! This module does not resolve node names and does not retry. Each layer has its own timeout.

mod error;

pub use error::DialError;

use crate::link::{Carrier, Io, Link, LinkInfo};
use crate::proxy::{Proxy, ProxyError};
use crate::quic;
use crate::tcp;
use crate::tls::{self, ClientTls, Connector, TlsError};
use crate::trace::{self, Stage};
use crate::ws;
use futures_util::future::BoxFuture;
use longshore_wire::{Endpoint, Transport};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;

/// The default for the longest round trip, which a line reaches when a transfer has filled it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a preferred direct connection may take before the proxy is tried in parallel. It covers TCP, TLS and the
/// WebSocket between continents.
const DIRECT_HEAD_START: Duration = Duration::from_secs(1);

/// Settings for outbound connections.
#[derive(Debug, Clone)]
pub struct DialOptions {
    /// The longest round trip that TCP, the proxy, TLS and the WebSocket each wait for.
    pub connect_timeout: Duration,
    /// How server certificates are verified.
    pub tls: ClientTls,
    pub proxy: Option<Proxy>,
    /// Whether the proxy is used only for endpoints that cannot be reached directly.
    pub prefers_direct: bool,
    /// Source address of direct TCP connections. If `None`, the operating system chooses it.
    pub source: Option<IpAddr>,
}

impl DialOptions {
    /// Creates options with the default timeout, no proxy and no fixed source address.
    pub const fn new(tls: ClientTls) -> Self {
        Self { connect_timeout: CONNECT_TIMEOUT, tls, proxy: None, prefers_direct: false, source: None }
    }

    /// Makes the proxy a fallback. A control node may have a proxy only for its webhooks, and its connections to other
    /// nodes must then not depend on it.
    #[must_use]
    pub fn preferring_direct(self) -> Self {
        Self { prefers_direct: true, ..self }
    }

    /// Returns the options for the route that `link` did not take, if `endpoint` has both a direct and a proxied one.
    /// Dial it if the handshake on `link` fails: a firewall that intercepts TLS, or another machine with the same
    /// private address, also accepts connections.
    pub fn other_route(&self, endpoint: &Endpoint, link: &Link) -> Option<Self> {
        let proxy = self.fallback_proxy(endpoint)?;
        if endpoint.transport == Transport::Quic {
            return None;
        }
        let is_direct = link.info.remote == Some(endpoint.address);
        if !is_direct && endpoint.is_unresolved() {
            return None;
        }
        Some(Self { proxy: is_direct.then(|| proxy.clone()), prefers_direct: false, ..self.clone() })
    }

    /// The proxy to try if `endpoint` cannot be reached directly.
    fn fallback_proxy(&self, endpoint: &Endpoint) -> Option<&Proxy> {
        self.proxy.as_ref().filter(|proxy| self.prefers_direct && proxy.applies_to(endpoint))
    }
}

/// Dials an endpoint.
///
/// # Errors
/// Fails if TCP, the proxy, TLS or the WebSocket fails, or if the connect timeout expires.
pub fn dial<'a>(endpoint: &'a Endpoint, options: &'a DialOptions) -> BoxFuture<'a, Result<Link, DialError>> {
    Box::pin(async move {
        match options.fallback_proxy(endpoint) {
            Some(proxy) => dial_with_fallback(endpoint, options, proxy).await,
            None => dial_route(endpoint, options, options.proxy.as_ref()).await,
        }
    })
}

/// Dials directly, and also through `proxy` once that has failed or used up its head start.
async fn dial_with_fallback(endpoint: &Endpoint, options: &DialOptions, proxy: &Proxy) -> Result<Link, DialError> {
    let mut direct = pin!(dial_route(endpoint, options, None));
    let mut proxied = pin!(dial_route(endpoint, options, Some(proxy)));
    let direct_result = match tokio::time::timeout(DIRECT_HEAD_START, &mut direct).await {
        Ok(result) => result,
        Err(_) => tokio::select! {
            result = &mut direct => result,
            result = &mut proxied => return match result {
                Ok(link) => Ok(link),
                Err(proxy_error) => direct.await.map_err(|direct_error| decisive_error(direct_error, proxy_error)),
            },
        },
    };
    match direct_result {
        Ok(link) => Ok(link),
        Err(direct_error) => proxied.await.map_err(|proxy_error| decisive_error(direct_error, proxy_error)),
    }
}

/// Chooses the error to report after both routes have failed.
fn decisive_error(direct: DialError, proxied: DialError) -> DialError {
    if is_direct_decisive(&direct, &proxied) { direct } else { proxied }
}

/// Whether the direct route's error counts. It does only if the proxy is no route to the endpoint: `--bootstrap` takes
/// a refused connection as proof that no control node is there, and a firewall may refuse it while the proxy is down.
fn is_direct_decisive(direct: &DialError, proxied: &DialError) -> bool {
    match (direct, proxied) {
        (DialError::NoAddress { .. }, _) => false,
        (_, DialError::NoUdpProxy { .. }) => true,
        (_, DialError::Proxy { source, .. }) => matches!(**source, ProxyError::Forbidden { .. }),
        _ => false,
    }
}

/// Dials an endpoint, through `proxy` if it applies.
async fn dial_route(endpoint: &Endpoint, options: &DialOptions, proxy: Option<&Proxy>) -> Result<Link, DialError> {
    let (stage, mut stages) = watch::channel(("", 1));
    let dial = Dial { endpoint, tls: &options.tls, source: options.source, stage };
    let stalled = async {
        loop {
            let (stage, round_trips) = *stages.borrow_and_update();
            // A fifth more leaves the peer time to respond.
            let after = options.connect_timeout * round_trips * 6 / 5;
            if tokio::time::timeout(after, stages.changed()).await.is_err() {
                return DialError::Timeout { endpoint: endpoint.clone(), stage, after };
            }
        }
    };
    tokio::select! {
        biased;
        // Boxed, because the future holds the state of every layer. Copies of it in the callers' frames can overflow
        // the stack of a debug build.
        result = Box::pin(dial.open(proxy)) => result.inspect_err(|error| {
            if matches!(error, DialError::Tls { .. } | DialError::Proxy { .. }) {
                options.tls.forget_system_roots();
            }
        }),
        error = stalled => Err(error),
    }
}

/// Dials an endpoint and also returns the stages it went through. On failure, the last stage is the one that failed.
pub async fn dial_traced(endpoint: &Endpoint, options: &DialOptions) -> (Result<Link, DialError>, Vec<Stage>) {
    let Some(proxy) = options.fallback_proxy(endpoint) else {
        return trace::record(dial(endpoint, options)).await;
    };
    // One route after the other, so that their stages are not mixed.
    let (direct, stages) = trace::record(dial_route(endpoint, options, None)).await;
    let Err(direct_error) = direct else { return (direct, stages) };
    let (proxied, proxy_stages) = trace::record(dial_route(endpoint, options, Some(proxy))).await;
    match proxied {
        Err(proxy_error) if is_direct_decisive(&direct_error, &proxy_error) => (Err(direct_error), stages),
        result => (result, proxy_stages),
    }
}

/// A dial in progress.
struct Dial<'a> {
    endpoint: &'a Endpoint,
    tls: &'a ClientTls,
    source: Option<IpAddr>,
    /// The current stage, which is named in a timeout error, and the round trips that it may take.
    stage: watch::Sender<(&'static str, u32)>,
}

impl Dial<'_> {
    /// Establishes all layers of the link, through `proxy` if it applies to the endpoint.
    async fn open(&self, proxy: Option<&Proxy>) -> Result<Link, DialError> {
        let is_quic = self.endpoint.transport == Transport::Quic;
        match proxy.filter(|proxy| proxy.applies_to(self.endpoint)) {
            Some(proxy) if is_quic => {
                Err(DialError::NoUdpProxy { endpoint: self.endpoint.clone(), proxy: proxy.to_string() })
            }
            Some(proxy) => self.dial_via_proxy(proxy).await,
            None if self.endpoint.is_unresolved() => Err(DialError::NoAddress { endpoint: self.endpoint.clone() }),
            None if is_quic => self.dial_quic().await,
            None => {
                let address = self.endpoint.address;
                self.start_stage("TCP", 1);
                let tcp = connect(address, self.source).await.map_err(|source| self.connect_error(source))?;
                self.upgrade(Box::new(tcp), address).await
            }
        }
    }

    /// Records that the dial has entered `stage`, for the timeout and the trace.
    fn start_stage(&self, stage: &'static str, round_trips: u32) {
        self.stage.send_replace((stage, round_trips));
        trace::start_stage(stage);
    }

    fn connect_error(&self, source: std::io::Error) -> DialError {
        DialError::Connect { endpoint: self.endpoint.clone(), source }
    }

    async fn dial_quic(&self) -> Result<Link, DialError> {
        self.start_stage("QUIC; a firewall may drop UDP", 2);
        let connector = self.connector().map_err(|source| self.tls_settings_error(source))?;
        quic::dial(self.endpoint.address, connector).await.map_err(|error| match error {
            quic::QuicError::Connect(source) => self.connect_error(source),
            quic::QuicError::Tls(source) => DialError::Tls { endpoint: self.endpoint.clone(), source },
        })
    }

    /// Returns the TLS connector for the endpoint.
    fn connector(&self) -> Result<Connector, TlsError> {
        self.tls.connector(self.endpoint)
    }

    fn tls_settings_error(&self, source: TlsError) -> DialError {
        DialError::TlsSettings { endpoint: self.endpoint.clone(), source: Box::new(source) }
    }

    /// Connects through a proxy. The link's remote address is that of the proxy.
    async fn dial_via_proxy(&self, proxy: &Proxy) -> Result<Link, DialError> {
        let endpoint = self.endpoint;
        let proxy_error = |source| DialError::Proxy {
            endpoint: endpoint.clone(),
            proxy: proxy.to_string(),
            source: Box::new(source),
        };
        self.start_stage("TCP to the proxy", 1);
        let (tcp, remote) = connect_to_proxy(proxy).await.map_err(proxy_error)?;
        let mut io: Box<dyn Io> = Box::new(tcp);
        if proxy.uses_tls() {
            self.start_stage("TLS with the proxy", 2);
            io = proxy.connect_tls(self.tls, io).await.map_err(proxy_error)?;
        }
        self.start_stage("the proxy's answer", 3);
        trace::set_detail(|| proxy.to_string());
        let tunnel = proxy.open_tunnel(endpoint, io).await.map_err(proxy_error)?;
        self.upgrade(tunnel, remote).await
    }

    /// Layers TLS and a WebSocket, as the transport requires, on a stream that is connected to the endpoint.
    async fn upgrade(&self, mut io: Box<dyn Io>, remote: SocketAddr) -> Result<Link, DialError> {
        let endpoint = self.endpoint;
        let carrier = Carrier::from(endpoint.transport);
        let mut info = LinkInfo { carrier, remote: Some(remote), exporter: None, cert_verified: false };
        if endpoint.transport.is_encrypted() {
            self.start_stage("TLS", 2);
            let connector = self.connector().map_err(|source| self.tls_settings_error(source))?;
            let tls =
                connector.connect(io).await.map_err(|source| DialError::Tls { endpoint: endpoint.clone(), source })?;
            trace::set_detail(|| tls::describe(tls.stream.get_ref().1, self.tls.verify_mode(endpoint)));
            info.exporter = Some(tls.exporter);
            info.cert_verified = tls.cert_verified;
            io = Box::new(tls.stream);
        }
        if endpoint.transport.is_websocket() {
            self.start_stage("WebSocket", 1);
            io = ws::connect(endpoint, io).await.map_err(|error| match error {
                ws::WsError::Status(status) => DialError::Status { endpoint: endpoint.clone(), status },
                ws::WsError::Other(message) => DialError::WebSocket { endpoint: endpoint.clone(), message },
            })?;
            trace::set_detail(|| format!("HTTP 101 at {}", endpoint.path));
        }
        Ok(Link::boxed(io, info))
    }
}

async fn connect(address: SocketAddr, source: Option<IpAddr>) -> std::io::Result<TcpStream> {
    let tcp = match source {
        None => TcpStream::connect(address).await?,
        Some(source) => {
            let socket = if source.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
            socket.bind((source, 0).into())?;
            socket.connect(address).await?
        }
    };
    tcp::set_options(&tcp)?;
    Ok(tcp)
}

/// Tries the proxy's addresses in order and returns the first connection that succeeds.
async fn connect_to_proxy(proxy: &Proxy) -> Result<(TcpStream, SocketAddr), ProxyError> {
    let mut last_error = ProxyError::NoAddress;
    for address in proxy.resolve().await? {
        match connect(address, None).await {
            Ok(tcp) => return Ok((tcp, address)),
            Err(source) => last_error = ProxyError::Connect { address, source },
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_dial_uses_the_given_source_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let source: IpAddr = "127.9.8.7".parse().unwrap();
        let connecting = connect(listener.local_addr().unwrap(), Some(source));
        let (tcp, accepted) = tokio::join!(connecting, listener.accept());
        assert_eq!((tcp.unwrap().local_addr().unwrap().ip(), accepted.unwrap().1.ip()), (source, source));
    }
}
