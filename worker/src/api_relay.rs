//! Relays connections to the cluster's HTTP API over the worker's session. The control node checks each token.

use crate::background::Background;
use crate::socket::{CurrentSession, bind};
use axum::response::IntoResponse as _;
use longshore_http::Problem;
use longshore_spawn::JoinSet;
use longshore_transport::stream_failure;
use longshore_wire::{Code, Failure, class};
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy, copy_buf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Further connections wait in the backlog, because the session also needs streams for archives and services.
const MAX_CONNECTIONS: usize = 32;
/// How long a client may take to begin its first request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const FIRST_READ_BYTES: usize = 16 * 1024;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Listens on `api.sock` in the data directory, for the user that runs the worker.
pub(crate) fn start(data_dir: &Path, session: watch::Receiver<CurrentSession>, background: &Background) {
    let path = data_dir.join("api.sock");
    match bind(&path, None) {
        Ok(listener) => background.spawn("API relay", serve(listener, session)),
        Err(error) => tracing::info!(path = %path.display(), %error, "cannot listen for calls of the API"),
    }
}

async fn serve(listener: UnixListener, session: watch::Receiver<CurrentSession>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((client, _)) => drop(connections.spawn(serve_client(client, session.clone()))),
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
}

async fn serve_client(mut client: UnixStream, session: watch::Receiver<CurrentSession>) {
    // A client that is refused before it has sent its request would report a closed connection, and not the reason.
    let mut first = vec![0; FIRST_READ_BYTES];
    let Ok(Ok(length @ 1..)) = timeout(REQUEST_TIMEOUT, client.read(&mut first)).await else { return };
    let current = session.borrow().clone();
    if let Err(failure) = relay(&mut client, &first[..length], current).await {
        // The client may have disconnected.
        let _ = refuse(&mut client, failure).await;
    }
}

/// Copies in both directions until the control node closes the connection. Fails only before any response.
async fn relay(client: &mut UnixStream, first: &[u8], session: CurrentSession) -> Result<(), Failure> {
    let offline = |why| Failure::new(Code::Unavailable, format!("this worker has no link to the cluster: {why}"));
    let stream = session.map_err(offline)?.open(class::API, Vec::new()).await?;
    let ((from_client, mut to_client), (from_cluster, mut to_cluster)) = (client.split(), tokio::io::split(stream));
    let requests = async {
        // An error here also ends the responses.
        let _ = copy(&mut first.chain(from_client), &mut to_cluster).await;
        let _ = to_cluster.shutdown().await;
        std::future::pending().await
    };
    let responses = async {
        let mut from_cluster = BufReader::new(from_cluster);
        match from_cluster.fill_buf().await {
            Ok(_) => drop(copy_buf(&mut from_cluster, &mut to_client).await),
            // After any other error the request may have run, so the client only sees the connection close.
            Err(error) => match stream_failure(&error) {
                Some(refusal) if matches!(refusal.code, Code::Forbidden | Code::Unsupported | Code::Busy) => {
                    return Err(refusal.clone());
                }
                _ => {}
            },
        }
        Ok(())
    };
    tokio::select! {
        biased;
        result = responses => result,
        result = requests => result,
    }
}

async fn refuse(client: &mut UnixStream, failure: Failure) -> io::Result<()> {
    let response = Problem::from(failure).into_response();
    let status = response.status();
    let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.map_err(io::Error::other)?;
    let headers = format!("content-type: application/problem+json\r\ncontent-length: {}", body.len());
    let head = format!("HTTP/1.1 {status}\r\n{headers}\r\nconnection: close\r\n\r\n");
    client.write_all(&[head.as_bytes(), &body].concat()).await
}
