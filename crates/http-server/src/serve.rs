//! Serves HTTP/1.1 on a socket. Nobody who connects can fill or stop this process: see [`Caller`].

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

/// Longest head of a request, and most bytes that are read ahead or wait to be written.
const BUFFER: usize = 16 * 1024;
/// What a connection costs: the socket, TLS, and both buffers.
const COST: usize = 32 * 1024;
/// Pause before a connection for which there is no room asks again. Further ones wait in the backlog.
const PAUSE: Duration = Duration::from_millis(10);
/// Pause after a failed accept, for example when there are too many open files.
const RETRY: Duration = Duration::from_millis(200);
/// When the server stops, requests in flight have this long to finish.
const GRACE: Duration = Duration::from_secs(2);

/// A listening socket.
#[derive(Debug)]
pub enum Socket {
    /// A Unix socket.
    Unix(UnixListener),
    /// TCP.
    Tcp(TcpListener),
    /// TLS over TCP.
    Tls(TcpListener, ServerTls),
}

/// A server of one socket.
#[derive(Debug)]
pub struct Server {
    /// Where callers connect.
    pub socket: Socket,
    /// What answers them.
    pub router: Router,
    /// What may be kept for them.
    pub budget: Budget,
    /// Most connections.
    pub connections: usize,
    /// Who all callers are, where the socket's file mode says it. Others must show it: [`Caller::known_as`].
    pub caller_name: Option<String>,
}

impl Server {
    /// Serves until `stop` is cancelled and the requests in flight are answered.
    pub async fn serve(self, stop: CancellationToken) {
        let Self { socket, router, budget, connections, caller_name } = self;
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
                    tracing::warn!(%error, "a connection cannot be accepted");
                    sleep(RETRY).await;
                }
            }
        }
        // What is left then is dropped, and so disconnected.
        let _ = timeout(GRACE, async { while running.join_next().await.is_some() {} }).await;
    }
}

impl Socket {
    async fn accept(&self) -> io::Result<Box<dyn Io>> {
        match self {
            Self::Unix(listener) => Ok(Box::new(listener.accept().await?.0)),
            Self::Tcp(listener) | Self::Tls(listener, _) => {
                let (stream, _) = listener.accept().await?;
                // If this fails, so does the first read.
                let _ = set_tcp_options(&stream);
                Ok(Box::new(stream))
            }
        }
    }
}

/// What answers one connection.
#[derive(Clone)]
struct Responder {
    tls: Option<ServerTls>,
    router: Router,
    stop: CancellationToken,
}

impl Responder {
    /// Serves until the connection ends, or must end.
    async fn run(self, stream: Box<dyn Io>, caller: Caller) {
        caller.waits();
        tokio::select! {
            biased;
            ended = self.converse(stream, &caller) => if let Err(error) = ended {
                tracing::debug!(%error, "a connection ended with an error");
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
            let answering = router.call(caller.request(request));
            async move { answering.await.map(|response| caller.response(response)) }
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
