//! One connection of a caller: what is kept for it, and for how long it may keep this process waiting.
//!
//! ```text
//! head ── body ── handler ── reply ──▶ next head
//!  waits   waits   works      waits
//! ```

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

/// A caller that does not show who it is within this time is disconnected.
const STRANGER: Duration = Duration::from_secs(5);
/// A known caller must take each step within this time: the next head, [`PIECE`] bytes of a body, as many of a reply.
const STEP: Duration = Duration::from_secs(30);
/// How often that is checked.
const CHECK: Duration = Duration::from_secs(5);
/// Bytes of a body or a reply that make a step.
const PIECE: usize = 16 * 1024;
/// Most bytes of a refused body that are read and dropped.
const MAX_DROPPED: usize = 8 * 1024 * 1024;

/// A connection and what is kept for it. Every request has it as an extension. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Caller(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    account: Account,
    /// What a connection costs without bodies and replies.
    cost: usize,
    is_known: AtomicBool,
}

impl Caller {
    /// Begins a connection; `None`: there is no room. Callers are known where the socket says who they are.
    pub(crate) fn begin(budget: &Budget, cost: usize, name: Option<&str>) -> Option<Self> {
        let account = budget.open(name.unwrap_or_default(), cost)?;
        // A busy process may not read at once what has come already. That is no fault of the caller.
        account.works();
        Some(Self(Arc::new(Inner { account, cost, is_known: name.is_some().into() })))
    }

    /// This process reads from now on: the next step is the caller's.
    pub(crate) fn waits(&self) {
        self.0.account.waits();
    }

    /// The caller has shown who it is. Now it has more time, and the room of its own name.
    pub fn known_as(&self, name: &str) {
        if !self.0.is_known.load(Ordering::Relaxed) && self.0.account.belongs_to(name) {
            self.0.is_known.store(true, Ordering::Relaxed);
        }
    }

    /// Counts what is kept for the present request. Little is included in the cost of the connection.
    ///
    /// # Errors
    /// [`Code::Busy`] when there is no room.
    pub fn keep(&self, bytes: usize) -> Result<(), Failure> {
        let more = if bytes > PIECE { bytes } else { 0 };
        if self.0.account.hold(self.0.cost + more) {
            return Ok(());
        }
        let message = "too many requests and answers are in this node's memory; try again later, or use another node";
        Err(Failure::new(Code::Busy, message))
    }

    /// The connection goes on with another protocol, which notices by itself when the caller has gone.
    pub(crate) fn leave_http(&self) {
        self.0.account.works();
    }

    /// Resolves when the connection must end: the caller takes too long, or others need the room.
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
            () = self.0.account.closed() => tracing::debug!("a caller is disconnected: others need the room"),
            () = late => tracing::debug!("a caller is disconnected: it did nothing for too long"),
        }
    }

    /// A request has come.
    pub(crate) fn request(&self, request: Request<Incoming>) -> Request {
        self.0.account.works();
        let mut request = request.map(|body| match body.is_end_stream() {
            true => Body::empty(),
            false => Body::new(RequestBody { body, caller: self.clone(), received: 0 }),
        });
        request.extensions_mut().insert(self.clone());
        request
    }

    /// An answer leaves. If it is whole, its room is taken before its head: later the caller could not be told any more.
    pub(crate) fn response(&self, response: Response) -> Response {
        let length = response.body().size_hint().exact().unwrap_or_default();
        let response = match self.keep(usize::try_from(length).unwrap_or(usize::MAX)) {
            Ok(()) => response,
            Err(failure) => {
                let problem = Problem::from(Failure { outcome: Outcome::Done, ..failure });
                // Others need this process more than the requests that may follow here.
                ([(header::CONNECTION, "close")], problem).into_response()
            }
        };
        response.map(|body| Body::new(ReplyBody { body, caller: self.clone(), rest: Bytes::new() }))
    }

    /// Reads a whole body of at most `most` bytes.
    async fn read(&self, body: &mut Body, most: usize) -> Result<Bytes, Failure> {
        let too_large = || Failure::new(Code::TooLarge, format!("the body has more than {most} bytes"));
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if announced > most {
            return Err(too_large());
        }
        // Room for all of it first: half a body is of no use.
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

/// Reads a request's whole body, of at most `limit` bytes, and counts it against the caller's budget.
pub(crate) async fn read_body(request: &mut Request, limit: usize) -> Result<Bytes, Failure> {
    let mut body = std::mem::take(request.body_mut());
    let caller = request.extensions().get::<Caller>().expect("the server adds the caller to every request");
    let read = caller.read(&mut body, limit).await;
    if read.is_err() {
        drop_rest(body).await;
    }
    read
}

/// Reads what is left of a refused body. Many callers see the answer only when they have sent everything.
async fn drop_rest(mut body: Body) {
    let mut dropped = 0;
    while dropped < MAX_DROPPED
        && let Some(Ok(frame)) = body.frame().await
    {
        dropped += frame.data_ref().map_or(0, Bytes::len);
    }
}

/// The body of a request, as it arrives.
struct RequestBody {
    body: Incoming,
    caller: Caller,
    /// Bytes since the last step.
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

/// The body of an answer. It leaves in small pieces, so that what is kept is known, and who does not read is noticed.
struct ReplyBody {
    body: Body,
    caller: Caller,
    rest: Bytes,
}

impl HttpBody for ReplyBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        // The caller has taken the last piece.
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
        // Asked for before the first piece, as the length of the answer.
        if self.rest.is_empty() { self.body.size_hint() } else { SizeHint::default() }
    }
}

impl Drop for ReplyBody {
    /// The connection waits for its next request.
    fn drop(&mut self) {
        let _ = self.caller.keep(0);
        self.caller.0.account.waits();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_without_room_is_busy_from_its_head_on() {
        let budget = Budget::new("test", 10 * PIECE);
        let caller = Caller::begin(&budget, 1, Some("a")).unwrap();
        let answer = |pieces: usize| caller.response(vec![0_u8; pieces * PIECE].into_response()).status().as_u16();
        assert_eq!(answer(4), 200);
        assert_eq!(answer(6), 503, "one owner can have half");
        assert_eq!(budget.used(), 1, "what was not sent is not kept");
    }
}
