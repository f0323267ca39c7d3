//! Serves HTTP/1.1 on a socket. Memory and idle time are limited per connection, so that no client can exhaust or stall
//! this process: see [`Caller`].

use crate::caller::Caller;
use axum::Router;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use longshore_transport::{Budget, Io, ServerTls, set_tcp_options};
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::net::{TcpListener, UnixListener};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Size of a connection's read and write buffers, which is also the maximum size of a request head.
const BUFFER: usize = 16 * 1024;
/// The minimum memory charged for a connection: the socket, the TLS state, and both buffers.
const COST: usize = 32 * 1024;
/// Retry delay for an accepted connection while the budget is exhausted. Later connections wait in the backlog.
const PAUSE: Duration = Duration::from_millis(10);
/// Delay after a failed accept, for example when there are too many open files.
const RETRY: Duration = Duration::from_millis(200);
/// On shutdown, requests in flight have this long to finish.
const GRACE: Duration = Duration::from_secs(2);

/// A listening socket.
#[derive(Debug)]
pub enum Socket {
    Unix(UnixListener),
    Tcp(TcpListener),
    Tls(TcpListener, ServerTls),
}

/// An HTTP server on one socket.
#[derive(Debug)]
pub struct Server {
    pub socket: Socket,
    pub router: Router,
    /// The memory budget for all connections.
    pub budget: Budget,
    /// Maximum number of concurrent connections.
    pub connections: usize,
    /// The name of all clients, if the socket's file mode authenticates them. Otherwise each client must authenticate:
    /// see [`Caller::known_as`].
    pub caller_name: Option<String>,
}

impl Server {
    /// Serves until `stop` is cancelled, and then gives the requests in flight a grace period to finish.
    pub async fn serve(self, stop: CancellationToken) {
        let Self { socket, router, budget, connections, caller_name } = self;
        // Charging each connection an equal share of the budget also enforces the connection limit.
        let cost = COST.max(budget.limit() / connections.max(1));
        let tls = if let Socket::Tls(_, tls) = &socket { Some(tls.clone()) } else { None };
        // Builds the routes once. Otherwise axum does it for every request.
        let router = router.with_state(());
        let responder = Responder { tls, router, stop: stop.clone() };
        let mut running = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(_) = running.join_next() => continue,
                accepted = socket.accept() => accepted,
            };
            match accepted {
                Ok(stream) => {
                    let caller = loop {
                        match Caller::begin(&budget, cost, caller_name.as_deref()) {
                            None if !stop.is_cancelled() => sleep(PAUSE).await,
                            caller => break caller,
                        }
                    };
                    if let Some(caller) = caller {
                        running.spawn(responder.clone().run(stream, caller));
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    sleep(RETRY).await;
                }
            }
        }
        // Connections that are still open after the grace period are dropped, which closes them.
        let _ = timeout(GRACE, async { while running.join_next().await.is_some() {} }).await;
    }
}

impl Socket {
    async fn accept(&self) -> io::Result<Box<dyn Io>> {
        match self {
            Self::Unix(listener) => Ok(Box::new(listener.accept().await?.0)),
            Self::Tcp(listener) | Self::Tls(listener, _) => {
                let (stream, _) = listener.accept().await?;
                // If this fails, the first read fails too.
                let _ = set_tcp_options(&stream);
                Ok(Box::new(stream))
            }
        }
    }
}

/// Serves one connection.
#[derive(Clone)]
struct Responder {
    tls: Option<ServerTls>,
    router: Router,
    stop: CancellationToken,
}

impl Responder {
    /// Serves until the connection closes, times out or is evicted.
    async fn run(self, stream: Box<dyn Io>, caller: Caller) {
        caller.waits();
        tokio::select! {
            biased;
            ended = self.converse(stream, &caller) => if let Err(error) = ended {
                tracing::debug!(%error, "connection closed with an error");
            },
            () = caller.over() => {}
        }
    }

    async fn converse(self, stream: Box<dyn Io>, caller: &Caller) -> io::Result<()> {
        let stream = match self.tls {
            Some(tls) => tls.open(stream).await?,
            None => stream,
        };
        let router = TowerToHyperService::new(self.router);
        let service = service_fn(move |request| {
            let caller = caller.clone();
            let answering = router.call(caller.wrap_request(request));
            async move { answering.await.map(|response| caller.wrap_response(response)) }
        });
        let mut builder = http1::Builder::new();
        let serving = builder.max_buf_size(BUFFER).serve_connection(TokioIo::new(stream), service);
        let mut connection = pin!(serving.with_upgrades());
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = self.stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        ended.map_err(io::Error::other)
    }
}
