//! HTTP/1.1 connections, and one attempt of a request.

use super::address::{Address, Tls};
use super::call::{Body, Request};
use super::response::Incoming;
use super::{Client, lock};
use crate::{Error, ErrorKind, Outcome};
use http::header::{AUTHORIZATION, HOST, HeaderValue, USER_AGENT};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// An older idle connection is not reused: the server may close it after 5 s, and a write would race with that.
const MAX_IDLE_TIME: Duration = Duration::from_secs(2);
/// Idle connections count against the server's limit.
const MAX_IDLE: usize = 64;

/// The idle connections to one address.
#[derive(Debug)]
pub(super) struct Pool {
    pub(super) address: Address,
    tls: OnceLock<Tls>,
    idle: Mutex<Vec<(Connection, Instant)>>,
}

/// Closed when dropped.
#[derive(Debug)]
pub(super) struct Connection {
    sender: SendRequest<Body>,
    _driver: JoinSet<()>,
}

impl Pool {
    pub(super) fn new(address: Address, tls: Option<Tls>) -> Self {
        Self { address, tls: tls.map(OnceLock::from).unwrap_or_default(), idle: Mutex::default() }
    }

    pub(super) fn put(&self, connection: Connection) {
        let mut idle = lock(&self.idle);
        if idle.len() < MAX_IDLE {
            idle.push((connection, Instant::now()));
        }
    }

    async fn take(&self) -> std::io::Result<Connection> {
        let pop = || lock(&self.idle).pop();
        while let Some((mut connection, since)) = pop() {
            if since.elapsed() < MAX_IDLE_TIME && connection.sender.ready().await.is_ok() {
                return Ok(connection);
            }
        }
        // Boxed, since the state of a TLS handshake would make every call's future large.
        let stream = Box::pin(self.address.connect(&self.tls)).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(std::io::Error::other)?;
        let mut driver = JoinSet::new();
        // Its errors reach the requests too.
        driver.spawn(async move { drop(connection.with_upgrades().await) });
        Ok(Connection { sender, _driver: driver })
    }
}

/// Sends a request once and reads the head of the response. The client's timeout counts from `start`.
pub(super) async fn exchange(client: &Client, request: &mut Request, start: Instant) -> Result<Incoming, Error> {
    let address = &client.pool.address;
    let mut request = request.build()?;
    let headers = request.headers_mut();
    headers.insert(HOST, address.authority().try_into().map_err(Error::usage)?);
    headers.insert(USER_AGENT, HeaderValue::from_static(concat!("longshore/", env!("CARGO_PKG_VERSION"))));
    headers.extend(client.token.clone().map(|token| (AUTHORIZATION, token)));

    let left = || client.timeout.saturating_sub(start.elapsed());
    let connection = timeout(left(), client.pool.take()).await.map_err(|_| Error::timeout(client.timeout))?;
    let mut connection =
        connection.map_err(|error| Error::new(ErrorKind::Connect, format!("cannot connect to {address}: {error}")))?;

    let if_lost = if request.method().is_safe() { Outcome::NotDone } else { Outcome::Unknown };
    let response = match timeout(left(), connection.sender.send_request(request)).await {
        Ok(response) => response.map_err(|error| no_response(&error)),
        Err(_) => Err(Error::timeout(client.timeout)),
    };
    let response = response.map_err(|error| error.with_outcome(if_lost))?;
    Incoming::new(response, connection, client.clone(), if_lost).check().await
}

fn no_response(error: &hyper::Error) -> Error {
    let message = match std::error::Error::source(error) {
        Some(cause) if error.is_user() => format!("cannot send the request: {cause}"),
        _ if error.is_parse() => format!("this is not the address of an API ({error}); its port is normally 8138"),
        _ => format!("the API closed the connection without an answer ({error})"),
    };
    Error::new(ErrorKind::Transport, message)
}
