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
const STRANGER: Duration = Duration::from_secs(5);
/// Idle timeout for an authenticated client. Within it, the client must send the next request's headers, send [`PIECE`]
/// bytes of a body, or read as many bytes of a response.
const STEP: Duration = Duration::from_secs(30);
/// How often the idle timeouts are checked.
const CHECK: Duration = Duration::from_secs(5);
/// Transferring this many bytes of a request or response body resets the idle time.
const PIECE: usize = 16 * 1024;
/// Maximum number of bytes of a rejected body that are read and discarded.
const MAX_DROPPED: usize = 8 * 1024 * 1024;

/// A client connection with its memory account. Added to every request as an extension. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Caller(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    account: Account,
    /// The bytes that the connection is charged without request and response bodies.
    cost: usize,
    is_known: AtomicBool,
}

impl Caller {
    /// Opens an account for a new connection. Returns `None` if the budget is exhausted. `name` is set if the socket
    /// itself authenticates its clients.
    pub(crate) fn begin(budget: &Budget, cost: usize, name: Option<&str>) -> Option<Self> {
        let account = budget.open(name.unwrap_or_default(), cost)?;
        // Start as active: a busy process may be slow to read data that has already arrived, which is not the client's
        // fault.
        account.works();
        Some(Self(Arc::new(Inner { account, cost, is_known: name.is_some().into() })))
    }

    /// Starts the idle time: this process is now waiting for the client.
    pub(crate) fn waits(&self) {
        self.0.account.waits();
    }

    /// Marks the client as authenticated. It gets the longer idle timeout, and its memory is charged to the share of
    /// `name`. Has no effect if that share is exhausted.
    pub fn known_as(&self, name: &str) {
        if !self.0.is_known.load(Ordering::Relaxed) && self.0.account.belongs_to(name) {
            self.0.is_known.store(true, Ordering::Relaxed);
        }
    }

    /// Sets the memory charged for the current request. Up to [`PIECE`] bytes are covered by the connection's base
    /// cost.
    ///
    /// # Errors
    /// [`Code::Busy`] if the budget is exhausted.
    pub fn keep(&self, bytes: usize) -> Result<(), Failure> {
        let more = if bytes > PIECE { bytes } else { 0 };
        if self.0.account.hold(self.0.cost + more) {
            return Ok(());
        }
        let message =
            "this node's memory for requests and responses is exhausted; try again later, or use another node";
        Err(Failure::new(Code::Busy, message))
    }

    /// Exempts the connection from the idle timeout after a protocol upgrade. The new protocol detects dead peers
    /// itself.
    pub(crate) fn leave_http(&self) {
        self.0.account.works();
    }

    /// Resolves when the connection must be closed: it has timed out, or was evicted to free memory.
    pub(crate) async fn over(&self) {
        let late = async {
            loop {
                sleep(CHECK).await;
                let patience = if self.0.is_known.load(Ordering::Relaxed) { STEP } else { STRANGER };
                if self.0.account.waited() >= patience {
                    return;
                }
            }
        };
        tokio::select! {
            () = self.0.account.closed() => tracing::debug!("closing a connection: evicted to free memory"),
            () = late => tracing::debug!("closing a connection: idle timeout"),
        }
    }

    /// Marks the connection as active, and wraps the request body so that its progress is tracked.
    pub(crate) fn wrap_request(&self, request: Request<Incoming>) -> Request {
        self.0.account.works();
        let mut request = request.map(|body| {
            if body.is_end_stream() {
                Body::empty()
            } else {
                Body::new(RequestBody { body, caller: self.clone(), received: 0 })
            }
        });
        request.extensions_mut().insert(self.clone());
        request
    }

    /// Wraps the response body so that its memory and progress are tracked. Memory for a body of known length is
    /// reserved before the headers are sent, because afterwards the client could no longer be sent an error.
    pub(crate) fn wrap_response(&self, response: Response) -> Response {
        let length = response.body().size_hint().exact().unwrap_or_default();
        let response = match self.keep(usize::try_from(length).unwrap_or(usize::MAX)) {
            Ok(()) => response,
            Err(failure) => {
                let problem = Problem::from(Failure { outcome: Outcome::Done, ..failure });
                // Close the connection, so that further requests on it do not compete with other clients.
                ([(header::CONNECTION, "close")], problem).into_response()
            }
        };
        response.map(|body| Body::new(ReplyBody { body, caller: self.clone(), rest: Bytes::new() }))
    }

    /// Reads a whole body of at most `max_bytes`.
    async fn read(&self, body: &mut Body, most: usize) -> Result<Bytes, Failure> {
        let too_large = || Failure::new(Code::TooLarge, format!("the request body exceeds the limit of {most} bytes"));
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if announced > most {
            return Err(too_large());
        }
        // Reserve memory for the whole body first, because a partial body is useless.
        self.keep(announced)?;
        let mut bytes = BytesMut::with_capacity(announced);
        while let Some(frame) = body.frame().await {
            let broken = |error| Failure::new(Code::Invalid, format!("the body is incomplete: {error}"));
            let Ok(data) = frame.map_err(broken)?.into_data() else { continue };
            if bytes.len() + data.len() > most {
                return Err(too_large());
            }
            if bytes.len() + data.len() > announced {
                self.keep(bytes.len() + data.len())?;
            }
            bytes.extend_from_slice(&data);
        }
        Ok(bytes.freeze())
    }
}

/// Reads a request's whole body, of at most `limit` bytes, and charges it to the client's account.
pub(crate) async fn read_body(request: &mut Request, limit: usize) -> Result<Bytes, Failure> {
    let mut body = std::mem::take(request.body_mut());
    let caller = request.extensions().get::<Caller>().expect("the server adds the connection to every request");
    let result = caller.read(&mut body, limit).await;
    if result.is_err() {
        drop_rest(body).await;
    }
    result
}

/// Discards the rest of a rejected body. Many clients read the response only after they have sent the whole request.
async fn drop_rest(mut body: Body) {
    let mut dropped = 0;
    while dropped < MAX_DROPPED
        && let Some(Ok(frame)) = body.frame().await
    {
        dropped += frame.data_ref().map_or(0, Bytes::len);
    }
}

/// A request body that updates the connection's idle state as data arrives.
struct RequestBody {
    body: Incoming,
    caller: Caller,
    /// Bytes received since the idle time was last reset.
    received: usize,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let account = &self.caller.0.account;
        match &polled {
            Poll::Pending => account.waits(),
            Poll::Ready(Some(Ok(frame))) => {
                let received = self.received + frame.data_ref().map_or(0, Bytes::len);
                if received >= PIECE {
                    account.works();
                }
                self.received = received % PIECE;
            }
            Poll::Ready(_) => account.works(),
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
struct ReplyBody {
    body: Body,
    caller: Caller,
    rest: Bytes,
}

impl HttpBody for ReplyBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // Being polled means that the client has consumed the previous chunk.
        self.caller.0.account.works();
        while self.rest.is_empty() {
            let Poll::Ready(next) = Pin::new(&mut self.body).poll_frame(cx) else {
                let _ = self.caller.keep(0);
                return Poll::Pending;
            };
            match next {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.rest = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                ended => return Poll::Ready(ended),
            }
            if let Err(failure) = self.caller.keep(self.rest.len()) {
                return Poll::Ready(Some(Err(axum::Error::new(failure))));
            }
        }
        self.caller.0.account.waits();
        let length = self.rest.len().min(PIECE);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        // hyper calls this before the first chunk, to determine the length of the response.
        if self.rest.is_empty() { self.body.size_hint() } else { SizeHint::default() }
    }
}

impl Drop for ReplyBody {
    /// Releases the response's memory, and marks the connection as idle until the next request.
    fn drop(&mut self) {
        let _ = self.caller.keep(0);
        self.caller.0.account.waits();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_over_the_budget_is_replaced_by_busy() {
        let budget = Budget::new("test", 10 * PIECE);
        let caller = Caller::begin(&budget, 1, Some("a")).unwrap();
        let status = |chunks: usize| caller.wrap_response(vec![0_u8; chunks * PIECE].into_response()).status().as_u16();
        assert_eq!(status(4), 200);
        assert_eq!(status(6), 503, "one client may use at most half of the budget");
        assert_eq!(budget.used(), 1, "a response that was not sent must not stay charged");
    }
}
