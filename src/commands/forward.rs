//! `longshore forward`: TCP connections to a port of a worker.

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

/// Pause when no more connections can be accepted, for example since too many files are open.
const PAUSE: Duration = Duration::from_millis(500);

pub(crate) async fn forward(remote: &Remote, args: &Forward) -> anyhow::Result<()> {
    let Ports { local, remote: port } = args.ports;
    let session = worker_streams(&remote.api, &args.node).await?;
    if args.stdio {
        let stream = open(&session, port, false).await?;
        return join(stream, &mut Stdio::new()).await.map_err(|failure| explain(&session, &failure).into());
    }
    // A port that the worker does not allow is said now, not at the first connection.
    let allowed = open(&session, port, true).await?.chunk().await;
    allowed.map_err(|error| lost(&session, &error))?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await.map_err(|error| {
        let node = &args.node;
        let why = format!(
            "cannot listen on 127.0.0.1:{local}: {error}; take another port: longshore forward {node} 0:{port}"
        );
        Failed::new(Exit::Failed, why)
    })?;
    let address = listener.local_addr()?;
    output::say(&format!("{address} leads to port {port} of {}; Ctrl-C ends it", output::plain(&args.node)));
    accept(&listener, session, &remote.api, args).await
}

/// A session whose streams lead to this worker. It ends when the control node is lost.
pub(super) async fn worker_streams(client: &Client, node: &str) -> Result<Session, Failed> {
    let call = client.call(nodes::STREAMS, [node]).header("connection", "upgrade").header("upgrade", UPGRADE);
    let io = call.send().await?.upgrade().await?;
    // Any control node may answer; nothing here depends on which one.
    let link = AuthenticatedLink::over_http(io, NodeId::default(), Role::Control);
    Ok(Session::start(link, SessionOptions::default(), Arc::new(RefuseAll)))
}

/// Passes on connections until the command is stopped.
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
    // Keys that somebody types must not wait for more.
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

/// Ends a connection so that its program notices: it must not take a part of the data for all of it.
fn cut(connection: &TcpStream) {
    let _ = connection.set_zero_linger();
}

async fn open(session: &Session, port: u16, only_check: bool) -> Result<Stream, Failed> {
    let wish = worker::Forward { caller: String::new(), port, only_check };
    let opened = session.open(class::FORWARD, encode(&wish)).await;
    opened.map_err(|failure| explain(session, &failure))
}

/// Why a stream has ended early.
pub(super) fn explain(session: &Session, failure: &Failure) -> Failed {
    match session.is_closed() {
        true => Failed::new(Exit::Unreachable, "the connection to the control node was lost"),
        false => Failed::new(failure.code.into(), failure.message.clone()),
    }
}

/// The same for an error of a read.
pub(super) fn lost(session: &Session, error: &io::Error) -> Failed {
    match failure_of(error) {
        Some(failure) => explain(session, failure),
        None => Failed::new(Exit::Unreachable, format!("the connection broke: {error}")),
    }
}
