//! The HTTP/1.1 connection pool, and a single attempt of a request.

use super::address::{Address, Tls};
use super::call::{Body, Request};
use super::response::Incoming;
use super::{Client, ConnectError, failover, lock};
use crate::error::Cause;
use crate::{Error, ErrorKind, Outcome};
use http::header::{AUTHORIZATION, HOST, HeaderValue, USER_AGENT};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// Connections that have been idle for longer are not reused: the server may close them after 5 s, and a write would
/// race with the close.
const MAX_IDLE_TIME: Duration = Duration::from_secs(2);
/// The maximum size of the pool. Idle connections count against the server's connection limit.
const MAX_IDLE_CONNECTIONS: usize = 64;

/// The idle connections to one cluster.
#[derive(Debug)]
pub(super) struct Pool {
    /// The API addresses of the cluster; never empty.
    pub(super) addresses: Vec<Address>,
    /// The index of the address that is tried first.
    pub(super) preferred: AtomicUsize,
    tls: OnceLock<Tls>,
    /// The idle connections, each with the time at which it became idle.
    idle: Mutex<Vec<(Connection, Instant)>>,
}

/// An HTTP connection, which is closed on drop.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) sender: SendRequest<Body>,
    /// The index of the peer in `Pool::addresses`.
    pub(super) index: usize,
    /// The value of the `Host` header.
    pub(super) host: HeaderValue,
    /// Whether the connection came from the pool, in which case the server may already have closed it.
    is_reused: bool,
    /// The background task that performs the connection's I/O. Dropping it closes the connection.
    _driver: JoinSet<()>,
}

impl Pool {
    pub(super) fn new(addresses: Vec<Address>, tls: Option<Tls>) -> Self {
        let tls = tls.map(OnceLock::from).unwrap_or_default();
        Self { addresses, preferred: AtomicUsize::new(0), tls, idle: Mutex::default() }
    }

    /// Returns a connection to the pool, or closes it if the pool is full.
    pub(super) fn put(&self, connection: Connection) {
        let mut idle = lock(&self.idle);
        if idle.len() < MAX_IDLE_CONNECTIONS {
            idle.push((connection, Instant::now()));
        }
    }

    /// Takes a usable idle connection, or opens a new one.
    async fn take(&self) -> Result<Connection, Error> {
        let pop = || lock(&self.idle).pop();
        while let Some((mut connection, since)) = pop() {
            if since.elapsed() < MAX_IDLE_TIME && connection.sender.ready().await.is_ok() {
                return Ok(Connection { is_reused: true, ..connection });
            }
        }
        // Boxed, since the state of a TLS handshake would make every call's future large.
        let opened = match self.addresses.len() {
            1 => Box::pin(self.open(0)).await.map_err(|error| vec![error]),
            _ => Box::pin(failover::connect(self)).await,
        };
        opened.map_err(Error::connect)
    }

    /// Connects to one address.
    pub(super) async fn open(&self, index: usize) -> Result<Connection, ConnectError> {
        let address = &self.addresses[index];
        let host =
            HeaderValue::try_from(address.authority()).map_err(|error| ConnectError::from_http(address, &error))?;
        let stream = address.connect(&self.tls).await.map_err(|error| ConnectError::from_io(address, &error))?;
        let (sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| ConnectError::from_http(address, &error))?;
        let mut driver = JoinSet::new();
        // Connection errors are also reported to the pending request.
        driver.spawn(async move { drop(connection.with_upgrades().await) });
        Ok(Connection { sender, index, host, is_reused: false, _driver: driver })
    }

    /// Drops the idle connections to this address, and makes the next request try it last.
    fn avoid(&self, index: usize) {
        if self.addresses.len() > 1 {
            self.preferred.store((index + 1) % self.addresses.len(), Ordering::Relaxed);
            lock(&self.idle).retain(|(connection, _)| connection.index != index);
        }
    }
}

/// Sends a request once and reads the response headers. The client's timeout is measured from `start`.
pub(super) async fn send_once(client: &Client, request: &mut Request, start: Instant) -> Result<Incoming, Error> {
    let (busy_until, is_upload) = (request.busy_until.clone(), request.is_upload());
    let mut request = request.build()?;
    let headers = request.headers_mut();
    headers.insert(USER_AGENT, HeaderValue::from_static(concat!("longshore/", env!("CARGO_PKG_VERSION"))));
    if let Some(token) = &client.token {
        headers.append(AUTHORIZATION, token.clone());
    }
    let outcome_if_lost = if request.method().is_safe() { Outcome::NotDone } else { Outcome::Unknown };
    let time_left = || client.timeout.saturating_sub(lock(&busy_until).unwrap_or(start).elapsed());

    let (index, response) = loop {
        let mut connection =
            timeout(time_left(), client.pool.take()).await.map_err(|_| Error::timeout(client.timeout))??;
        let index = connection.index;
        request.headers_mut().insert(HOST, connection.host.clone());
        let mut sending = Box::pin(connection.sender.try_send_request(request));
        let sent = loop {
            let sent = timeout(time_left(), &mut sending).await;
            if sent.is_ok() || time_left().is_zero() {
                break sent;
            }
        };
        drop(sending);
        let response = match sent {
            Ok(Ok(response)) => {
                Incoming::new(response, connection, client.clone(), outcome_if_lost).error_for_status().await
            }
            Ok(Err(mut error)) => match error.take_message() {
                // A pooled connection closed before any byte was written, so even a write is safe to send on another.
                Some(unsent) if connection.is_reused => {
                    request = unsent;
                    continue;
                }
                _ => Err(no_response_error(&error.into_error()).with_outcome(outcome_if_lost)),
            },
            Err(_) => Err(Error::timeout(client.timeout).with_outcome(outcome_if_lost)),
        };
        break (index, response);
    };
    // Only the same node can resume an upload that was cut. If that node is down, the next connection notices.
    if response.as_ref().is_err_and(|error| error.is_temporary() && !(is_upload && error.status().is_none())) {
        client.pool.avoid(index);
    }
    response
}

/// Converts the HTTP error of a request that received no response to a transport error.
fn no_response_error(error: &hyper::Error) -> Error {
    let message = match std::error::Error::source(error) {
        Some(cause) if error.is_user() => format!("cannot send the request: {cause}"),
        _ if error.is_parse() => {
            format!("this address does not serve the API ({error}); the API port is normally 8138")
        }
        _ => format!("the API closed the connection without a response ({error})"),
    };
    let cause = if error.is_parse() { Cause::NotHttp } else { Cause::Unspecified };
    Error::new(ErrorKind::Transport, message).with_cause(cause)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_slow_upload_times_out_only_once_it_stalls() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::new(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let mut connection = client.pool.open(0).await.unwrap();
        connection.sender.ready().await.unwrap();
        client.pool.put(connection);
        tokio::time::pause();
        let ((mut writer, reader), start) = (tokio::io::duplex(64), Instant::now());
        let trickle = async {
            for _ in 0..10 {
                tokio::time::sleep(client.timeout / 2).await;
                writer.write_all(b"x").await.unwrap();
            }
        };
        let upload =
            async { client.call(crate::files::UPLOAD, []).upload(reader, 11).await.map_err(|_| start.elapsed()) };
        let waited = tokio::join!(upload, trickle).0.unwrap_err();
        assert_eq!(waited.as_secs(), 6 * client.timeout.as_secs());
    }

    #[tokio::test]
    async fn a_cut_upload_keeps_its_node_preferred() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let first = format!("http://{}", listener.local_addr().unwrap());
        let client = Client::with_failover([first.as_str(), "unix:///nonexistent"]).unwrap();
        let mut connection = client.pool.open(0).await.unwrap();
        connection.sender.ready().await.unwrap();
        client.pool.put(connection);
        let cut = async { BufReader::new(listener.accept().await.unwrap().0).read_line(&mut String::new()).await };
        let upload = client.call(crate::files::UPLOAD, []).upload(&b"content"[..], 7).send();
        assert_eq!(tokio::join!(upload, cut).0.err().map(|error| error.kind()), Some(ErrorKind::Transport));
        assert_eq!(client.address(), first);
    }

    #[tokio::test]
    async fn an_unsent_write_moves_from_a_closed_pooled_connection_to_a_new_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::new(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let mut stale = client.pool.open(0).await.unwrap();
        let _first = listener.accept().await.unwrap();
        stale.sender.ready().await.unwrap();
        // On this single-threaded runtime, the abort takes effect only after the request is queued.
        stale._driver.abort_all();
        client.pool.put(stale);

        let mut server = JoinSet::new();
        server.spawn(async move {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut request_line = String::new();
            stream.read_line(&mut request_line).await.unwrap();
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            (request_line, stream)
        });
        let mut request = Request::new(http::Method::PUT, "/v1/kv/a".to_owned());
        assert!(send_once(&client, &mut request, Instant::now()).await.is_ok());
        let (request_line, _stream) = server.join_next().await.unwrap().unwrap();
        assert_eq!(request_line, "PUT /v1/kv/a HTTP/1.1\r\n");
    }
}
