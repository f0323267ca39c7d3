//! Addresses, and the loop that accepts the connections of a server.

use super::tls::ServerTls;
use crate::event::Event;
use crate::hub::{Context, Outlet, Phase, SendQueueGauge, attach_gauge};
use crate::prelude::*;
use anyhow::{Context as _, Result};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use reqwest::Url;
use serde::Deserialize;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

/// The timeout for establishing a connection, and for the TLS handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A peer that blocks a write for this long is disconnected.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of connections per server, below the usual limit of 1,024 open files. Further connections wait in
/// the listen backlog.
const MAX_CONNECTIONS: usize = 900;
const DEFAULT_BACKLOG: u32 = 128;
/// The delay after `accept` fails, which usually means that file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A connection with or without TLS.
pub(crate) type Stream = Box<dyn Io>;
/// A stream, and the gauge that measures how many of its written bytes have not reached the peer.
pub(crate) type GaugedStream = (Stream, SendQueueGauge);
pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Io for T {}

/// `HOST:PORT` or a URL.
#[derive(Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Address {
    pub(crate) scheme: String,
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parse = || {
            let url = parse_url(&text, "tcp").ok()?;
            let host = url.host_str()?.trim_matches(['[', ']']).to_owned();
            Some(Self { scheme: url.scheme().to_owned(), host, port: url.port_or_known_default()? })
        };
        parse().ok_or_else(|| format!("the URL '{text}' must have a host and a port, such as 127.0.0.1:4242"))
    }
}

/// Parses a URL, and prepends `scheme` if the text has none.
pub(crate) fn parse_url(text: &str, scheme: &str) -> Result<Url> {
    let full_url = if text.contains("://") { text.to_owned() } else { format!("{scheme}://{text}") };
    Url::parse(&full_url).context("invalid URL")
}

#[derive(Clone, Copy, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) struct SocketOptions {
    so_reuseport: bool,
    so_reuseaddr: bool,
    pub(crate) tcp_nodelay: bool,
}

impl Default for SocketOptions {
    fn default() -> Self {
        Self { so_reuseport: false, so_reuseaddr: true, tcp_nodelay: true }
    }
}

impl SocketOptions {
    pub(crate) fn socket(self, address: SocketAddr) -> std::io::Result<TcpSocket> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(self.so_reuseaddr)?;
        socket.set_reuseport(self.so_reuseport)?;
        socket.set_nodelay(self.tcp_nodelay)?;
        socket.set_keepalive(true)?;
        Ok(socket)
    }
}

/// Converts a peer address to the event metadata record `{"host", "port"}`.
pub(crate) fn peer_meta(peer: SocketAddr) -> Value<'static> {
    literal!({"host": peer.ip().to_string(), "port": peer.port()})
}

/// Parses the peer address in `$KIND.peer`.
pub(crate) fn peer_from_meta(event: &Event, kind: &str) -> Option<SocketAddr> {
    let peer = super::messages::meta_field(event, kind, "peer")?;
    Some(SocketAddr::new(peer.get_str("host")?.parse().ok()?, peer.get_u16("port")?))
}

/// The scheme in the origin URI of a connector type's events: `tcp_server` becomes `tremor-tcp-server`.
pub(super) fn origin_scheme(kind: &str) -> String {
    format!("tremor-{}", kind.replace('_', "-"))
}

/// The address, TLS and socket settings of a TCP listener.
pub(crate) struct ListenOptions<'a> {
    pub(crate) address: &'a Address,
    pub(crate) tls: Option<&'a ServerTls>,
    pub(crate) options: SocketOptions,
    pub(crate) backlog: Option<u32>,
}

impl ListenOptions<'_> {
    /// Accepts connections until the flow stops, and then waits for them to close.
    /// An error affects only its connection.
    pub(crate) async fn serve(
        &self,
        context: Context<'_>,
        serve: impl AsyncFn(GaugedStream, SocketAddr) -> Result<()>,
    ) -> Result<()> {
        let Address { host, port, .. } = self.address;
        let tls = self.tls.map(ServerTls::acceptor).transpose()?;
        let listener = context
            .open_with_retry(async || self.bind().await.with_context(|| format!("cannot listen on {host}:{port}")))
            .await?;
        let connection = async |(stream, peer): (TcpStream, SocketAddr)| {
            let Some(stream) = context.run_until(Phase::Draining, accept_tls(stream, tls.as_ref())).await else {
                return Ok(());
            };
            async { serve(stream?, peer).await }.await.with_context(|| format!("connection from {peer}"))
        };
        accept_loop(context, async move || listener.accept().await, connection).await
    }

    /// Creates the outlet for a connection. `kind` is the connector type, which appears in event origins and metadata.
    pub(crate) fn outlet<'a>(&self, context: Context<'a>, kind: &'static str, peer: SocketAddr) -> Outlet<'a> {
        let scheme = origin_scheme(kind);
        let path = vec![self.address.port.to_string()];
        let origin = EventOriginUri { scheme, host: peer.ip().to_string(), port: Some(peer.port()), path };
        let mut outlet = Outlet::new(context, origin);
        outlet.meta.try_insert(kind, literal!({"tls": self.tls.is_some(), "peer": peer_meta(peer)}));
        outlet
    }

    async fn bind(&self) -> Result<TcpListener> {
        let addresses = lookup_host((self.address.host.as_str(), self.address.port)).await?;
        let address = addresses.min_by_key(SocketAddr::is_ipv6).context("the host name resolved to no address")?;
        // Accepted connections inherit the options.
        let socket = self.options.socket(address)?;
        socket.bind(address)?;
        Ok(socket.listen(self.backlog.unwrap_or(DEFAULT_BACKLOG))?)
    }
}

/// Marks the connector as ready, and serves connections.
/// `accept` owns the listener, and is dropped when the flow stops.
pub(crate) async fn accept_loop<T>(
    context: Context<'_>,
    accept: impl AsyncFn() -> std::io::Result<T>,
    serve: impl AsyncFn(T) -> Result<()>,
) -> Result<()> {
    let busy = context.busy_guard();
    context.mark_ready();
    let connection = async |accepted| serve(accepted).await.unwrap_or_else(|error| context.log_error(&error));
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            () = context.wait_for_phase(Phase::Draining) => break,
            Some(()) = connections.next() => {}
            accepted = accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok(accepted) => connections.push(connection(accepted)),
                Err(error) => {
                    context.log_error(&anyhow::Error::new(error).context("cannot accept a connection"));
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
        }
    }
    drop((accept, busy));
    while connections.next().await.is_some() {}
    Ok(())
}

async fn accept_tls(stream: TcpStream, tls: Option<&TlsAcceptor>) -> Result<GaugedStream> {
    let (stream, gauge) = attach_gauge(stream);
    let stream: Stream = match tls {
        Some(tls) => {
            Box::new(timeout(CONNECT_TIMEOUT, tls.accept(stream)).await.context("the TLS handshake timed out")??)
        }
        None => Box::new(stream),
    };
    Ok((stream, gauge))
}
