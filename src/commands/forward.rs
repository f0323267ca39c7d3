//! `longshore forward`: forwards local TCP connections to a port on a worker.

use super::Remote;
use crate::args::file::{Forward, Ports};
use crate::error::{CliError, Exit};
use crate::output::{self, Stdio};
use crate::run::descriptors::raise_soft_limit;
use longshore_api::{Client, nodes};
use longshore_transport::{
    AuthenticatedLink, RejectAll, Session, SessionOptions, Stream, StreamBudget, set_tcp_options, splice_local,
    stream_failure,
};
use longshore_wire::client::UPGRADE_PROTOCOL;
use longshore_wire::{Failure, NodeId, Role, class, encode, worker};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The delay after a failed `accept`, for example when the process has run out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Runs `longshore forward`: relays a local port, or standard input and output, to a port on a worker.
pub(crate) async fn forward(remote: &Remote, args: &Forward) -> anyhow::Result<()> {
    let Ports { local, remote: port } = args.ports;
    let session = open_worker_session(&remote.api, &args.node).await?;
    if args.stdio {
        let stream = open_stream(&session, port, false).await?;
        return splice_local(stream, &mut Stdio::new())
            .await
            .map_err(|failure| stream_error(&session, &failure).into());
    }
    // Check now that the worker allows the port, rather than failing at the first connection.
    let allowed = open_stream(&session, port, true).await?.chunk().await;
    allowed.map_err(|error| stream_read_error(&session, &error))?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await.map_err(|error| {
        let node = &args.node;
        let message =
            format!("cannot listen on 127.0.0.1:{local}: {error}; use another port: longshore forward {node} 0:{port}");
        CliError::new(Exit::Failed, message)
    })?;
    // Each connection needs a descriptor, and the usual soft limit is 1,024.
    raise_soft_limit();
    let address = listener.local_addr()?;
    // Scripts read the address from the first word of this line.
    output::message(&format!(
        "{address} forwards to port {port} of {}; press Ctrl-C to stop",
        output::sanitize(&args.node)
    ));
    accept_loop(&listener, session, &remote.api, args).await
}

/// Opens a session whose streams are relayed to the worker. It closes when the connection to the control node is lost.
pub(super) async fn open_worker_session(client: &Client, node: &str) -> Result<Session, CliError> {
    let call = client.call(nodes::STREAMS, [node]).header("connection", "upgrade").header("upgrade", UPGRADE_PROTOCOL);
    let io = call.send().await?.upgrade().await?;
    // Any control node may respond, and nothing here depends on its id.
    let link = AuthenticatedLink::over_http(io, NodeId::default(), Role::Control);
    // The worker and the control nodes decide how many connections there may be.
    let streams = StreamBudget::for_connections(longshore_config::Worker::MAX_CONNECTIONS);
    Ok(Session::start(link, SessionOptions { streams, ..SessionOptions::default() }, Arc::new(RejectAll)))
}

/// Accepts and forwards connections until the process is stopped. Reopens the session if it has closed.
async fn accept_loop(
    listener: &TcpListener,
    mut session: Session,
    client: &Client,
    args: &Forward,
) -> anyhow::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        let Ok((connection, _)) = accepted else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        if session.is_closed() {
            match open_worker_session(client, &args.node).await {
                Ok(next) => session = next,
                Err(error) => {
                    output::message(&error.to_string());
                    reset_on_close(&connection);
                    continue;
                }
            }
        }
        connections.spawn(forward_connection(session.clone(), args.ports.remote, connection));
    }
}

async fn forward_connection(session: Session, port: u16, mut connection: TcpStream) {
    // Interactive input is not delayed, and the kernel buffers little for a client that does not read.
    let _ = set_tcp_options(&connection);
    let result = match open_stream(&session, port, false).await {
        Ok(stream) => splice_local(stream, &mut connection).await.map_err(|failure| stream_error(&session, &failure)),
        Err(error) => Err(error),
    };
    if let Err(error) = result {
        output::message(&error.to_string());
        reset_on_close(&connection);
    }
}

/// Makes the connection close with a TCP reset, so that the client cannot mistake truncated data for a clean EOF.
fn reset_on_close(connection: &TcpStream) {
    let _ = connection.set_zero_linger();
}

/// Opens a stream to a port on the worker. With `only_check`, the worker only verifies that the port is allowed.
async fn open_stream(session: &Session, port: u16, only_check: bool) -> Result<Stream, CliError> {
    let request = worker::Forward { caller: String::new(), port, only_check };
    let opened = session.open(class::FORWARD, encode(&request)).await;
    opened.map_err(|failure| stream_error(session, &failure))
}

/// Converts a stream failure to an error for the operator.
pub(super) fn stream_error(session: &Session, failure: &Failure) -> CliError {
    session_error(session).unwrap_or_else(|| CliError::new(failure.code.into(), failure.message.clone()))
}

/// Says why the session has closed, if it has.
fn session_error(session: &Session) -> Option<CliError> {
    let reason = session.close_info()?.reason;
    Some(match Exit::from(reason.code) {
        Exit::Unauthenticated => {
            CliError::new(Exit::Unauthenticated, format!("the control node closed the stream: {}", reason.message))
        }
        _ => CliError::new(Exit::Unreachable, "the connection to the control node was lost"),
    })
}

/// Like [`stream_error`], for an IO error from reading a stream.
pub(super) fn stream_read_error(session: &Session, error: &io::Error) -> CliError {
    match stream_failure(error) {
        Some(failure) => stream_error(session, failure),
        None => session_error(session).unwrap_or_else(|| {
            CliError::new(Exit::Unreachable, format!("the connection was lost while reading the stream: {error}"))
        }),
    }
}
