//! `longshore forward`: forwards local TCP connections to a port on a worker.

use super::Remote;
use crate::args::file::{Forward, Ports};
use crate::error::{Exit, Failed};
use crate::output::{self, Stdio};
use longshore_api::{Client, nodes};
use longshore_transport::{AuthenticatedLink, RefuseAll, Session, SessionOptions, Stream, failure_of, join};
use longshore_wire::client::UPGRADE;
use longshore_wire::{Failure, NodeId, Role, class, encode, worker};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The delay after a failed `accept`, for example when the process has run out of file descriptors.
const PAUSE: Duration = Duration::from_millis(500);

pub(crate) async fn forward(remote: &Remote, args: &Forward) -> anyhow::Result<()> {
    let Ports { local, remote: port } = args.ports;
    let session = worker_streams(&remote.api, &args.node).await?;
    if args.stdio {
        let stream = open(&session, port, false).await?;
        return join(stream, &mut Stdio::new()).await.map_err(|failure| explain(&session, &failure).into());
    }
    // Check now that the worker allows the port, rather than failing at the first connection.
    let allowed = open(&session, port, true).await?.chunk().await;
    allowed.map_err(|error| lost(&session, &error))?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await.map_err(|error| {
        let node = &args.node;
        let why =
            format!("cannot listen on 127.0.0.1:{local}: {error}; use another port: longshore forward {node} 0:{port}");
        Failed::new(Exit::Failed, why)
    })?;
    let address = listener.local_addr()?;
    // Scripts read the address from the first word of this line.
    output::say(&format!("{address} forwards to port {port} of {}; press Ctrl-C to stop", output::plain(&args.node)));
    accept(&listener, session, &remote.api, args).await
}

/// Opens a session whose streams are relayed to the worker. It closes when the connection to the control node is lost.
pub(super) async fn worker_streams(client: &Client, node: &str) -> Result<Session, Failed> {
    let call = client.call(nodes::STREAMS, [node]).header("connection", "upgrade").header("upgrade", UPGRADE);
    let io = call.send().await?.upgrade().await?;
    // Any control node may respond, and nothing here depends on its id.
    let link = AuthenticatedLink::over_http(io, NodeId::default(), Role::Control);
    Ok(Session::start(link, SessionOptions::default(), Arc::new(RefuseAll)))
}

/// Accepts and forwards connections until the process is stopped. Reopens the session if it has closed.
async fn accept(listener: &TcpListener, mut session: Session, client: &Client, args: &Forward) -> anyhow::Result<()> {
    let mut running = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            Some(_) = running.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        let Ok((connection, _)) = accepted else {
            sleep(PAUSE).await;
            continue;
        };
        if session.is_closed() {
            match worker_streams(client, &args.node).await {
                Ok(next) => session = next,
                Err(error) => {
                    output::say(&error.to_string());
                    cut(&connection);
                    continue;
                }
            }
        }
        running.spawn(pass_on(session.clone(), args.ports.remote, connection));
    }
}

async fn pass_on(session: Session, port: u16, mut connection: TcpStream) {
    // Disable Nagle's algorithm, so that interactive input is not delayed.
    let _ = connection.set_nodelay(true);
    let ended = match open(&session, port, false).await {
        Ok(stream) => join(stream, &mut connection).await.map_err(|failure| explain(&session, &failure)),
        Err(failed) => Err(failed),
    };
    if let Err(failed) = ended {
        output::say(&failed.to_string());
        cut(&connection);
    }
}

/// Makes the connection close with a TCP reset, so that the client cannot mistake truncated data for a clean EOF.
fn cut(connection: &TcpStream) {
    let _ = connection.set_zero_linger();
}

async fn open(session: &Session, port: u16, only_check: bool) -> Result<Stream, Failed> {
    let wish = worker::Forward { caller: String::new(), port, only_check };
    let opened = session.open(class::FORWARD, encode(&wish)).await;
    opened.map_err(|failure| explain(session, &failure))
}

/// Converts a stream failure to an error for the operator.
pub(super) fn explain(session: &Session, failure: &Failure) -> Failed {
    if session.is_closed() {
        Failed::new(Exit::Unreachable, "the connection to the control node was lost")
    } else {
        Failed::new(failure.code.into(), failure.message.clone())
    }
}

/// Like [`explain`], for an IO error from reading a stream.
pub(super) fn lost(session: &Session, error: &io::Error) -> Failed {
    match failure_of(error) {
        Some(failure) => explain(session, failure),
        None => Failed::new(Exit::Unreachable, format!("the connection was lost: {error}")),
    }
}
