//! `longshore forward`: forwards local TCP connections to a service, or to a port on a worker.

use super::Remote;
use crate::args::file::{ForwardRoute, ForwardTarget};
use crate::descriptors::raise_soft_limit;
use crate::error::{CliError, Exit};
use crate::output;
use longshore_api::services::{self, ServiceStreamsQuery};
use longshore_api::{Client, nodes};
use longshore_spawn::JoinSet;
use longshore_transport::{
    AuthenticatedLink, Io, ProbedTcp, RejectAll, Session, SessionOptions, Stream, StreamBudget, set_tcp_options,
    splice_connection, splice_local, stream_failure,
};
use longshore_wire::client::UPGRADE_PROTOCOL;
use longshore_wire::{Failure, NodeId, Role, class, encode, worker};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

/// The delay after a failed `accept`, for example when the process has run out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The class and the body with which a stream is opened.
type StreamRequest = (&'static str, Vec<u8>);

/// Runs `longshore forward`: relays a local port, or standard input and output, to the target.
pub(crate) async fn forward(remote: &Remote, route: &ForwardRoute<'_>) -> anyhow::Result<()> {
    let target = route.target;
    let session = open_session(&remote.api, target).await?;
    let Some(local) = route.local else {
        let stream = open_stream(&session, stream_request(target)).await?;
        return splice_local(stream, &mut output::stdio())
            .await
            .map_err(|failure| stream_error(&session, &failure).into());
    };
    if let ForwardTarget::Port { port, .. } = target {
        // Check now that the worker allows the port, rather than failing at the first connection.
        let check = worker::Forward { caller: String::new(), port, only_check: true };
        let allowed = open_stream(&session, (class::FORWARD, encode(&check))).await?.chunk().await;
        allowed.map_err(|error| stream_read_error(&session, &error))?;
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await.map_err(|error| {
        let advice = match target {
            ForwardTarget::Port { node, port } => format!("use another port: longshore forward {node} 0:{port}"),
            ForwardTarget::Service { .. } => "use another port, or 0 for any free one".to_owned(),
        };
        CliError::new(Exit::Failed, format!("cannot listen on 127.0.0.1:{local}: {error}; {advice}"))
    })?;
    // Each connection needs a descriptor, and the usual soft limit is 1,024.
    raise_soft_limit();
    let address = listener.local_addr()?;
    let description = match target {
        ForwardTarget::Port { node, port } => format!("port {port} of {node}"),
        ForwardTarget::Service { service, node: Some(node) } => format!("the service {service} on {node}"),
        ForwardTarget::Service { service, node: None } => format!("the service {service}"),
    };
    // Scripts read the address from the first word of this line.
    output::message(&format!("{address} forwards to {}; press Ctrl-C to stop", output::sanitize(&description)));
    accept_loop(&listener, session, &remote.api, target).await
}

/// Opens a session whose streams are relayed to the target.
async fn open_session(client: &Client, target: ForwardTarget<'_>) -> Result<Session, CliError> {
    match target {
        ForwardTarget::Port { node, .. } => open_worker_session(client, node).await,
        ForwardTarget::Service { service, node } => {
            let query = ServiceStreamsQuery { node: node.map(str::to_owned) };
            let call = client.call(services::STREAMS, [&service.app, &service.name]).query(&query);
            let call = call.header("connection", "upgrade").header("upgrade", UPGRADE_PROTOCOL);
            Ok(start_session(call.send().await?.upgrade().await?))
        }
    }
}

/// Opens a session whose streams are relayed to the worker. It closes when the connection to the control node is lost.
pub(super) async fn open_worker_session(client: &Client, node: &str) -> Result<Session, CliError> {
    let call = client.call(nodes::STREAMS, [node]).header("connection", "upgrade").header("upgrade", UPGRADE_PROTOCOL);
    Ok(start_session(call.send().await?.upgrade().await?))
}

/// Starts a session on an upgraded HTTP connection.
pub(super) fn start_session(io: impl Io) -> Session {
    // Any control node may respond, and nothing here depends on its id.
    let link = AuthenticatedLink::over_http(io, NodeId::default(), Role::Control);
    // The worker and the control nodes decide how many connections there may be.
    let streams = StreamBudget::for_connections(longshore_config::Worker::MAX_CONNECTIONS);
    Session::start(link, SessionOptions { streams, ..SessionOptions::default() }, Arc::new(RejectAll))
}

/// Accepts and forwards connections until the process is stopped. Reopens the session if it has closed.
async fn accept_loop(
    listener: &TcpListener,
    mut session: Session,
    client: &Client,
    target: ForwardTarget<'_>,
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
        // Until the copy has finished, closing the socket resets the connection, even if this process is killed. The
        // client then cannot mistake truncated data for a clean EOF.
        let _ = connection.set_zero_linger();
        if session.is_closed() {
            match open_session(client, target).await {
                Ok(next) => session = next,
                Err(error) => {
                    output::message(&error.to_string());
                    continue;
                }
            }
        }
        connections.spawn(forward_connection(session.clone(), stream_request(target), connection));
    }
}

async fn forward_connection(session: Session, request: StreamRequest, mut connection: TcpStream) {
    // Interactive input is not delayed, and the kernel buffers little for a client that does not read.
    let _ = set_tcp_options(&connection);
    let result = match open_stream(&session, request).await {
        Ok(stream) => {
            let probed = ProbedTcp::new(&mut connection);
            splice_connection(stream, &probed, Some(&probed)).await.map_err(|failure| stream_error(&session, &failure))
        }
        Err(error) => Err(error),
    };
    match result {
        Ok(()) => drop(rustix::net::sockopt::set_socket_linger(&connection, None)),
        Err(error) => output::message(&error.to_string()),
    }
}

/// Returns the request that opens one connection to the target.
fn stream_request(target: ForwardTarget<'_>) -> StreamRequest {
    match target {
        ForwardTarget::Port { port, .. } => {
            (class::FORWARD, encode(&worker::Forward { caller: String::new(), port, only_check: false }))
        }
        // The request that opened the session has named the service.
        ForwardTarget::Service { .. } => (class::SERVICE, Vec::new()),
    }
}

async fn open_stream(session: &Session, (class, body): StreamRequest) -> Result<Stream, CliError> {
    session.open(class, body).await.map_err(|failure| stream_error(session, &failure))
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
