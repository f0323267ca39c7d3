//! One client connection: accounts for the memory that it uses, and closes it if the client is too slow.
//!
//! ```text
//! headers ── body ── handler ── response ──▶ next headers
//!  idle      idle    active     idle
//! ```
//!
//! A connection is *idle* while this process waits for the client. Idle connections can time out or be evicted.

use crate::Problem;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use longshore_transport::{Account, Budget};
use longshore_wire::{Code, Failure, Outcome};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::sleep;

/// Idle timeout for a client that has not authenticated.
const UNAUTHENTICATED_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle timeout for an authenticated client. Within it, the client must send the next request's headers, send
/// [`CHUNK_BYTES`] bytes of a body, or read as many bytes of a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the idle timeouts are checked.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Transferring this many bytes of a request or response body resets the idle time.
const CHUNK_BYTES: usize = 16 * 1024;
/// Maximum number of bytes of a rejected body that are read and discarded.
const MAX_DRAIN_BYTES: usize = 8 * 1024 * 1024;

/// A client connection with its memory account. Added to every request as an extension. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ClientConnection(Arc<Inner>);

/// The state that all clones of a `ClientConnection` share.
#[derive(Debug)]
struct Inner {
    /// The connection's share of the memory budget. It also tracks the idle time.
    account: Account,
    /// The bytes that the connection is charged without request and response bodies.
    base_bytes: usize,
    is_authenticated: AtomicBool,
}

impl ClientConnection {
    /// Opens an account for a new connection. Returns `None` if the budget is exhausted. `name` is set if the socket
    /// itself authenticates its clients.
    pub(crate) fn open(budget: &Budget, base_bytes: usize, name: Option<&str>) -> Option<Self> {
        let account = budget.open(name.unwrap_or_default(), base_bytes)?;
        // Start as active: a busy process may be slow to read data that has already arrived, which is not the client's
        // fault.
        account.mark_active();
        Some(Self(Arc::new(Inner { account, base_bytes, is_authenticated: name.is_some().into() })))
    }

    /// Starts the idle timer, because the server is now waiting for the client.
    pub(crate) fn mark_idle(&self) {
        self.0.account.mark_idle();
    }

    /// Marks the client as authenticated. It gets the longer idle timeout, and its memory is charged to the share of
    /// `name`. Has no effect if that share is exhausted.
    pub fn mark_authenticated(&self, name: &str) {
        if !self.0.is_authenticated.load(Ordering::Relaxed) && self.0.account.try_transfer(name) {
            self.0.is_authenticated.store(true, Ordering::Relaxed);
        }
    }

    /// Sets the memory charged for the current request. Up to `CHUNK_BYTES` bytes are covered by the connection's base
    /// cost.
    ///
    /// # Errors
    /// [`Code::Busy`] if the budget is exhausted.
    pub fn reserve(&self, bytes: usize) -> Result<(), Failure> {
        let extra_bytes = if bytes > CHUNK_BYTES { bytes } else { 0 };
        if self.0.account.try_resize(self.0.base_bytes + extra_bytes) {
            return Ok(());
        }
        let message =
            "this node's memory for requests and responses is exhausted; try again later, or use another node";
        Err(Failure::new(Code::Busy, message))
    }

    /// Exempts the connection from the idle timeout after a protocol upgrade. The new protocol detects dead peers
    /// itself.
    pub(crate) fn mark_upgraded(&self) {
        self.0.account.mark_active();
    }

    /// Resolves when the connection must be closed: it has timed out, or was evicted to free memory.
    pub(crate) async fn timed_out_or_evicted(&self) {
        let timed_out = async {
            loop {
                sleep(IDLE_CHECK_INTERVAL).await;
                let timeout = if self.0.is_authenticated.load(Ordering::Relaxed) {
                    IDLE_TIMEOUT
                } else {
                    UNAUTHENTICATED_IDLE_TIMEOUT
                };
                if self.0.account.idle_time() >= timeout {
                    return;
                }
            }
        };
        tokio::select! {
            () = self.0.account.evicted() => tracing::debug!("closing a connection: evicted to free memory"),
            () = timed_out => tracing::debug!("closing a connection: idle timeout"),
        }
    }

    /// Marks the connection as active, and wraps the request body so that its progress is tracked.
    pub(crate) fn wrap_request(&self, request: Request<Incoming>) -> Request {
        self.0.account.mark_active();
        let mut request = request.map(|body| {
            if body.is_end_stream() {
                Body::empty()
            } else {
                Body::new(RequestBody { body, connection: self.clone(), received: 0 })
            }
        });
        request.extensions_mut().insert(self.clone());
        request
    }

    /// Wraps the response body so that its memory and progress are tracked. Memory for a body of known length is
    /// reserved before the headers are sent, because afterwards the client could no longer be sent an error.
    pub(crate) fn wrap_response(&self, response: Response) -> Response {
        let length = response.body().size_hint().exact().unwrap_or_default();
        let response = match self.reserve(usize::try_from(length).unwrap_or(usize::MAX)) {
            Ok(()) => response,
            Err(failure) => {
                let problem = Problem::from(Failure { outcome: Outcome::Done, ..failure });
                // Close the connection, so that further requests on it do not compete with other clients.
                ([(header::CONNECTION, "close")], problem).into_response()
            }
        };
        response.map(|body| Body::new(ResponseBody { body, connection: self.clone(), unsent: Bytes::new() }))
    }

    /// Reads a whole body of at most `max_bytes`.
    async fn read(&self, body: &mut Body, max_bytes: usize) -> Result<Bytes, Failure> {
        let too_large =
            || Failure::new(Code::TooLarge, format!("the request body exceeds the limit of {max_bytes} bytes"));
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if announced > max_bytes {
            return Err(too_large());
        }
        // Reserve memory for the whole body first, because a partial body is useless.
        self.reserve(announced)?;
        let mut bytes = BytesMut::with_capacity(announced);
        while let Some(frame) = body.frame().await {
            let incomplete = |error| Failure::new(Code::Invalid, format!("the request body is incomplete: {error}"));
            let Ok(data) = frame.map_err(incomplete)?.into_data() else { continue };
            if bytes.len() + data.len() > max_bytes {
                return Err(too_large());
            }
            if bytes.len() + data.len() > announced {
                self.reserve(bytes.len() + data.len())?;
            }
            bytes.extend_from_slice(&data);
        }
        Ok(bytes.freeze())
    }
}

/// Reads a request's whole body, of at most `limit` bytes, and charges it to the client's account.
pub(crate) async fn read_body(request: &mut Request, limit: usize) -> Result<Bytes, Failure> {
    let mut body = std::mem::take(request.body_mut());
    let connection =
        request.extensions().get::<ClientConnection>().expect("the server adds the connection to every request");
    let result = connection.read(&mut body, limit).await;
    if result.is_err() {
        drain_body(body).await;
    }
    result
}

/// Discards the rest of a rejected body. Many clients read the response only after they have sent the whole request.
async fn drain_body(mut body: Body) {
    let mut drained = 0;
    while drained < MAX_DRAIN_BYTES
        && let Some(Ok(frame)) = body.frame().await
    {
        drained += frame.data_ref().map_or(0, Bytes::len);
    }
}

/// A request body that updates the connection's idle state as data arrives.
struct RequestBody {
    body: Incoming,
    connection: ClientConnection,
    /// Bytes received since the idle time was last reset.
    received: usize,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let account = &self.connection.0.account;
        match &polled {
            Poll::Pending => account.mark_idle(),
            Poll::Ready(Some(Ok(frame))) => {
                let received = self.received + frame.data_ref().map_or(0, Bytes::len);
                if received >= CHUNK_BYTES {
                    account.mark_active();
                }
                self.received = received % CHUNK_BYTES;
            }
            Poll::Ready(_) => account.mark_active(),
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that is sent in small chunks, so that its memory use is known and a client that stops reading is
/// detected.
struct ResponseBody {
    body: Body,
    connection: ClientConnection,
    /// The part of the current data frame that has not been sent yet.
    unsent: Bytes,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // Being polled means that the client has consumed the previous chunk.
        self.connection.0.account.mark_active();
        while self.unsent.is_empty() {
            let Poll::Ready(next) = Pin::new(&mut self.body).poll_frame(cx) else {
                let _ = self.connection.reserve(0);
                return Poll::Pending;
            };
            match next {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.unsent = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end_or_error => return Poll::Ready(end_or_error),
            }
            if let Err(failure) = self.connection.reserve(self.unsent.len()) {
                return Poll::Ready(Some(Err(axum::Error::new(failure))));
            }
        }
        self.connection.0.account.mark_idle();
        let length = self.unsent.len().min(CHUNK_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.unsent.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        // hyper calls this before the first chunk, to determine the length of the response.
        if self.unsent.is_empty() { self.body.size_hint() } else { SizeHint::default() }
    }
}

impl Drop for ResponseBody {
    /// Releases the response's memory, and marks the connection as idle until the next request.
    fn drop(&mut self) {
        let _ = self.connection.reserve(0);
        self.connection.0.account.mark_idle();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_over_the_budget_is_replaced_by_busy() {
        let budget = Budget::new("test", 10 * CHUNK_BYTES);
        let connection = ClientConnection::open(&budget, 1, Some("a")).unwrap();
        let status = |chunks: usize| {
            connection.wrap_response(vec![0_u8; chunks * CHUNK_BYTES].into_response()).status().as_u16()
        };
        assert_eq!(status(4), 200);
        assert_eq!(status(6), 503, "one client may use at most half of the budget");
        assert_eq!(budget.used(), 1, "a response that was not sent must not stay charged");
    }
}
