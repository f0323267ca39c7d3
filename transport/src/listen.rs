//! Accepts connections on one address and upgrades them to links.
//!
//! ```text
//! Listener::accept ─▶ PendingConnection ─ waits for admission ─▶ TLS? ─▶ WebSocket? ─▶ Link
//! ```
//!
//! [`Listener::accept`] never waits for data from a client. That happens in [`PendingConnection::upgrade`], which
//! callers run in one task per connection. [`Admission`] limits the number of these connections.

mod rejection;

use crate::admission::{Admission, AdmissionPermit};
use crate::descriptors;
use crate::link::{Carrier, Io, Link, LinkInfo, STEP_TIMEOUT};
use crate::log_limit::LogLimit;
use crate::quic;
use crate::tls::ServerTls;
use crate::ws;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use longshore_wire::Transport;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{Instant, timeout, timeout_at};

/// Delay after a failed accept, which gives the process time to free file descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Length of the kernel's accept queue, capped by `net.core.somaxconn`. It is large because a whole fleet may connect
/// at once, and clients fall back to TCP's slow retransmissions when the queue is full.
const LISTEN_BACKLOG: u32 = 4096;

static ACCEPT_LOG_LIMIT: LogLimit = LogLimit::new("connections that could not be accepted");

/// Settings of a listener.
#[derive(Debug, Clone)]
pub struct ListenOptions {
    pub transport: Transport,
    /// The address to bind. With port 0, the operating system chooses a port.
    pub bind: SocketAddr,
    /// The URL path at which WebSockets are accepted.
    pub path: String,
    /// The certificate and key. Required for TLS, WSS and QUIC.
    pub tls: Option<ServerTls>,
    /// Limits unauthenticated connections. Listeners that use clones of it share the limits.
    pub admission: Admission,
}

/// An error from starting a listener.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("cannot listen on {bind}: {source}")]
    Bind { bind: SocketAddr, source: io::Error },
    #[error("cannot listen on {bind} with {transport}: no certificate is configured")]
    NoCertificate { bind: SocketAddr, transport: Transport },
}

/// An error from upgrading an accepted connection to a link.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    #[error("{remote} did not complete {stage} within {after:?}")]
    Timeout {
        remote: SocketAddr,
        /// The stage that was in progress.
        stage: &'static str,
        /// The time limit that was exceeded.
        after: Duration,
    },
    /// The connection was not admitted in time, because too many others were ahead of it.
    #[error(
        "{remote} was not admitted within {after:?} to start its handshake: this node is busy with other handshakes"
    )]
    Busy { remote: SocketAddr, after: Duration },
    #[error("{remote} closed the connection while queued for its handshake")]
    ClientClosed { remote: SocketAddr },
    #[error("TLS handshake with {remote} failed: {source}")]
    Tls { remote: SocketAddr, source: io::Error },
    #[error("QUIC handshake with {remote} failed: {source}")]
    Quic { remote: SocketAddr, source: io::Error },
    #[error("WebSocket handshake with {remote} failed: {message}")]
    WebSocket { remote: SocketAddr, message: String },
}

/// A TCP or QUIC listener with admission control.
#[derive(Debug)]
pub struct Listener {
    socket: Socket,
    local: SocketAddr,
    admission: Admission,
    /// The lowest file descriptor number that connections may not use.
    descriptor_limit: Option<u64>,
    upgrader: Arc<Upgrader>,
}

#[derive(Debug)]
enum Socket {
    Tcp(TcpListener),
    Quic(quic::Server),
}

/// An accepted connection before any handshake.
#[derive(Debug)]
enum RawConnection {
    Tcp(TcpStream),
    Quic(Box<quic::IncomingConnection>),
}

impl Socket {
    /// Accepts the next connection. Under load, QUIC clients must first validate their address.
    async fn accept(&self, admission: &Admission) -> io::Result<(RawConnection, SocketAddr)> {
        match self {
            Self::Tcp(tcp) => tcp.accept().await.map(|(tcp, remote)| (RawConnection::Tcp(tcp), remote)),
            Self::Quic(server) => {
                let incoming = server.accept(|| admission.is_under_load()).await?;
                let remote = incoming.remote_addr();
                Ok((RawConnection::Quic(Box::new(incoming)), remote))
            }
        }
    }
}

impl RawConnection {
    /// Whether the client has closed the connection. Only detected for TCP.
    fn is_closed(&self) -> bool {
        match self {
            Self::Tcp(tcp) => {
                let ready = tcp.ready(Interest::READABLE).now_or_never();
                ready.is_some_and(|ready| ready.is_ok_and(|ready| ready.is_read_closed()))
            }
            Self::Quic(_) => false,
        }
    }

    /// Returns the file descriptor number. QUIC connections share the listener's socket and have none.
    fn descriptor(&self) -> Option<u64> {
        match self {
            Self::Tcp(tcp) => Some(u64::try_from(tcp.as_raw_fd()).unwrap_or(u64::MAX)),
            Self::Quic(_) => None,
        }
    }
}

/// Establishes the layers (TLS, WebSocket or QUIC) that a listener's connections use.
#[derive(Debug)]
struct Upgrader {
    carrier: Carrier,
    tls: Option<ServerTls>,
    /// The URL path of the WebSocket, or `None` if the transport uses no WebSocket.
    path: Option<String>,
    /// The timeout for each layer.
    timeout: Duration,
}

impl Listener {
    /// Starts listening.
    ///
    /// # Errors
    /// Fails if the address cannot be bound, or if the transport needs a certificate and none is configured.
    pub fn bind(options: ListenOptions) -> BoxFuture<'static, Result<Self, ListenError>> {
        Box::pin(async move {
            let ListenOptions { transport, bind, path, tls, admission } = options;
            if transport.is_encrypted() && tls.is_none() {
                return Err(ListenError::NoCertificate { bind, transport });
            }
            let bind_error = |source| ListenError::Bind { bind, source };
            let (socket, local) = match (transport, &tls) {
                (Transport::Quic, Some(tls)) => {
                    let server = quic::Server::bind(bind, tls).map_err(bind_error)?;
                    let local = server.local_addr().map_err(bind_error)?;
                    (Socket::Quic(server), local)
                }
                _ => {
                    let tcp = listen(bind).map_err(bind_error)?;
                    let local = tcp.local_addr().map_err(bind_error)?;
                    (Socket::Tcp(tcp), local)
                }
            };
            let upgrader = Upgrader {
                carrier: Carrier::from(transport),
                tls: if transport.is_encrypted() { tls } else { None },
                path: transport.is_websocket().then_some(path),
                timeout: STEP_TIMEOUT,
            };
            Ok(Self {
                socket,
                local,
                admission,
                descriptor_limit: descriptors::session_fd_limit(),
                upgrader: Arc::new(upgrader),
            })
        })
    }

    /// Returns the bound address, including a port chosen by the operating system.
    pub const fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Returns the admission control, which other listeners may share.
    pub const fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Accepts the next connection. Connections over the limits are rejected here and not returned. Cancel safe.
    ///
    /// # Errors
    /// Fails only if the listening socket itself is unusable.
    pub async fn accept(&self) -> io::Result<PendingConnection> {
        loop {
            match self.socket.accept(&self.admission).await {
                Ok((connection, remote)) => {
                    if let Some(pending) = self.admit(connection, remote) {
                        return Ok(pending);
                    }
                }
                Err(error) if is_fatal(&error) => return Err(error),
                Err(error) => {
                    if ACCEPT_LOG_LIMIT.allow() {
                        tracing::warn!(local = %self.local, %error, "failed to accept a connection");
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Applies the file descriptor and admission limits. Closes the connection and returns `None` if it exceeds them.
    fn admit(&self, connection: RawConnection, remote: SocketAddr) -> Option<PendingConnection> {
        if let Some(descriptor) = connection.descriptor()
            && let Some(max_descriptor) = self.descriptor_limit
            && descriptor >= max_descriptor
        {
            if ACCEPT_LOG_LIMIT.allow() {
                tracing::warn!(%remote, "rejecting a connection: too few file descriptors are left; raise the open file limit of this process (ulimit -n, LimitNOFILE)");
            }
            return None;
        }
        let Some(permit) = self.admission.try_admit(remote.ip()) else {
            self.upgrader.reject(connection);
            return None;
        };
        Some(PendingConnection {
            remote,
            connection,
            permit,
            accepted_at: Instant::now(),
            upgrader: Arc::clone(&self.upgrader),
        })
    }
}

/// Like [`TcpListener::bind`], but with a longer backlog.
fn listen(bind: SocketAddr) -> io::Result<TcpListener> {
    let socket = if bind.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(bind)?;
    socket.listen(LISTEN_BACKLOG)
}

/// Whether an accept error is permanent. Other errors affect only one connection or are transient, such as EMFILE,
/// ENFILE and ENOMEM (see accept(2)).
fn is_fatal(error: &io::Error) -> bool {
    const EBADF: i32 = 9;
    const ENOTSOCK: i32 = 88;
    matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported)
        || matches!(error.raw_os_error(), Some(EBADF | ENOTSOCK))
}

/// An accepted connection that has not been upgraded to a link yet.
#[derive(Debug)]
pub struct PendingConnection {
    /// The client's address.
    pub remote: SocketAddr,
    connection: RawConnection,
    permit: AdmissionPermit,
    accepted_at: Instant,
    upgrader: Arc<Upgrader>,
}

impl PendingConnection {
    /// Waits for admission, then establishes TLS and the WebSocket if the listener uses them.
    ///
    /// # Errors
    /// Fails if a handshake fails or times out, the client disconnects, or the connection is not admitted in time.
    pub fn upgrade(mut self) -> BoxFuture<'static, Result<Link, UpgradeError>> {
        Box::pin(async move {
            let remote = self.remote;
            // Later admission would leave too little time for the handshakes, so ask the client to retry instead.
            let admission_timeout = self.upgrader.timeout / 2;
            if timeout_at(self.accepted_at + admission_timeout, self.permit.wait_until_active()).await.is_err() {
                self.upgrader.reject(self.connection);
                return Err(UpgradeError::Busy { remote, after: admission_timeout });
            }
            // After a long wait, many clients have disconnected. Handshakes for them would delay the remaining ones.
            if self.connection.is_closed() {
                return Err(UpgradeError::ClientClosed { remote });
            }
            let Self { connection, mut permit, upgrader, .. } = self;
            // Boxed to keep the future of a waiting connection small.
            let mut link = permit.open(Box::pin(upgrader.open(connection, remote))).await?;
            link.admission = Some(permit);
            Ok(link)
        })
    }
}

impl Upgrader {
    /// Establishes TLS and the WebSocket, or QUIC.
    async fn open(&self, connection: RawConnection, remote: SocketAddr) -> Result<Link, UpgradeError> {
        let timed_out = |stage| UpgradeError::Timeout { remote, stage, after: self.timeout };
        let tcp = match connection {
            RawConnection::Tcp(tcp) => tcp,
            RawConnection::Quic(incoming) => {
                let mut stage = "QUIC";
                let opened = timeout(self.timeout, incoming.open(&mut stage)).await;
                return opened.map_err(|_| timed_out(stage))?.map_err(|source| UpgradeError::Quic { remote, source });
            }
        };
        // An error here also makes the first read fail, so it can be ignored.
        let _ = crate::tcp::set_options(&tcp);
        let mut info = LinkInfo { carrier: self.carrier, remote: Some(remote), exporter: None, cert_verified: false };
        let mut io: Box<dyn Io> = Box::new(tcp);
        if let Some(tls) = &self.tls {
            let accepted = timeout(self.timeout, tls.accept(io)).await.map_err(|_| timed_out("TLS"))?;
            let (stream, exporter) = accepted.map_err(|source| UpgradeError::Tls { remote, source })?;
            info.exporter = Some(exporter);
            io = stream;
        }
        if let Some(path) = &self.path {
            let failed = |error: ws::WsError| UpgradeError::WebSocket { remote, message: error.to_string() };
            let accepted = timeout(self.timeout, ws::accept(path, io)).await;
            io = accepted.map_err(|_| timed_out("the WebSocket handshake"))?.map_err(failed)?;
        }
        Ok(Link::boxed(io, info))
    }
}

#[cfg(test)]
mod tests;
