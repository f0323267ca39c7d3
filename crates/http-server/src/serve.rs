//! Serves HTTP/1.1 on a socket. Memory and idle time are limited per connection, so that no client can exhaust or stall
//! this process: see [`ClientConnection`].

use crate::connection::ClientConnection;
use axum::Router;
use futures_util::future::BoxFuture;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use longshore_spawn::JoinSet;
use longshore_transport::{Budget, Io, ServerTls, set_tcp_options};
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Size of a connection's read and write buffers, which is also the maximum size of a request head.
const BUFFER_BYTES: usize = 16 * 1024;
/// The minimum memory charged for a connection: the socket, the TLS state, and both buffers.
const CONNECTION_BYTES: usize = 32 * 1024;
/// Retry delay for an accepted connection while the budget is exhausted. Later connections wait in the backlog.
const BUDGET_RETRY_DELAY: Duration = Duration::from_millis(10);
/// Delay after a failed accept, for example when there are too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// On shutdown, requests in flight have this long to finish.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// A listening socket.
#[derive(Debug)]
pub enum Socket {
    Unix(UnixListener),
    Tcp(TcpListener),
    Tls(TcpListener, ServerTls),
    /// Connections that other nodes have accepted.
    Relayed(mpsc::Receiver<RelayedConnection>),
}

/// A connection that another node has accepted.
pub type RelayedConnection = (Box<dyn Io>, RelayedBy);

/// The name of the node that relays a connection. Added to each of its requests as an extension.
#[derive(Debug, Clone)]
pub struct RelayedBy(pub String);

/// An HTTP server on one socket.
#[derive(Debug)]
pub struct Server {
    pub socket: Socket,
    pub router: Router,
    /// The memory budget for all connections.
    pub budget: Budget,
    /// Maximum number of concurrent connections.
    pub max_connections: usize,
    /// The name of all clients, if the socket's file mode authenticates them. Otherwise each client must authenticate:
    /// see [`ClientConnection::mark_authenticated`].
    pub caller_name: Option<String>,
}

impl Server {
    /// Serves until `stop` is cancelled, and then gives the requests in flight a grace period to finish.
    pub fn serve(self, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Self { mut socket, router, budget, max_connections, caller_name } = self;
            // Charging each connection an equal share of the budget also enforces the connection limit.
            let connection_bytes = CONNECTION_BYTES.max(budget.limit() / max_connections.max(1));
            let tls = if let Socket::Tls(_, tls) = &socket { Some(tls.clone()) } else { None };
            // Builds the routes once. Otherwise axum does it for every request.
            let router = router.with_state(());
            let handler = ConnectionHandler { tls, router, stop: stop.clone(), relayed_by: None };
            let mut tasks = JoinSet::new();
            loop {
                let accepted = tokio::select! {
                    biased;
                    () = stop.cancelled() => break,
                    Some(_) = tasks.join_next() => continue,
                    accepted = socket.accept() => accepted,
                };
                match accepted {
                    Ok((stream, relayed_by)) => {
                        let client = loop {
                            match ClientConnection::open(&budget, connection_bytes, caller_name.as_deref()) {
                                None if !stop.is_cancelled() => sleep(BUDGET_RETRY_DELAY).await,
                                client => break client,
                            }
                        };
                        if let Some(client) = client {
                            tasks.spawn(ConnectionHandler { relayed_by, ..handler.clone() }.run(stream, client));
                        }
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept a connection");
                        sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
            // Connections that are still open after the grace period are dropped, which closes them.
            let _ = timeout(SHUTDOWN_GRACE_PERIOD, async { while tasks.join_next().await.is_some() {} }).await;
        })
    }
}

impl Socket {
    async fn accept(&mut self) -> io::Result<(Box<dyn Io>, Option<RelayedBy>)> {
        match self {
            Self::Unix(listener) => Ok((Box::new(listener.accept().await?.0), None)),
            Self::Tcp(listener) | Self::Tls(listener, _) => {
                let (stream, _) = listener.accept().await?;
                // If this fails, the first read fails too.
                let _ = set_tcp_options(&stream);
                Ok((Box::new(stream), None))
            }
            Self::Relayed(connections) => match connections.recv().await {
                Some((stream, relayed_by)) => Ok((stream, Some(relayed_by))),
                None => std::future::pending().await,
            },
        }
    }
}

/// Serves one connection.
#[derive(Clone)]
struct ConnectionHandler {
    tls: Option<ServerTls>,
    router: Router,
    stop: CancellationToken,
    relayed_by: Option<RelayedBy>,
}

impl ConnectionHandler {
    /// Serves until the connection closes, times out or is evicted.
    async fn run(self, stream: Box<dyn Io>, client: ClientConnection) {
        client.mark_idle();
        tokio::select! {
            biased;
            result = self.serve_http(stream, &client) => if let Err(error) = result {
                tracing::debug!(%error, "connection closed with an error");
            },
            () = client.timed_out_or_evicted() => {}
        }
    }

    async fn serve_http(self, stream: Box<dyn Io>, client: &ClientConnection) -> io::Result<()> {
        let stream = match self.tls {
            Some(tls) => tls.open(stream).await?,
            None => stream,
        };
        let router = TowerToHyperService::new(self.router);
        let relayed_by = self.relayed_by;
        let service = service_fn(move |request| {
            let client = client.clone();
            let mut request = client.wrap_request(request);
            if let Some(relayed_by) = &relayed_by {
                request.extensions_mut().insert(relayed_by.clone());
            }
            let response_future = router.call(request);
            async move { response_future.await.map(|response| client.wrap_response(response)) }
        });
        let mut builder = http1::Builder::new();
        let serving = builder.max_buf_size(BUFFER_BYTES).serve_connection(TokioIo::new(stream), service);
        let mut connection = pin!(serving.with_upgrades());
        let result = tokio::select! {
            result = connection.as_mut() => result,
            () = self.stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        result.map_err(io::Error::other)
    }
}
