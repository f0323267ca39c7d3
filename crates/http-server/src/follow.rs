//! Streams to callers: position, resume, gap, keep-alive and shutdown.
//!
//! A reader is only a position in a [`Feed`]. The next chunk is read when the caller has taken the last one, so nothing is
//! queued for a slow reader. When the feed no longer has its position, the reader gets an item that names the gap.

mod encode;

pub use encode::{event, line};

use crate::Problem;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use longshore_wire::{Code, Failure};
use serde::Serialize;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Longest silence of a stream with keep-alives. Proxies commonly close a connection after 30 or 60 s.
pub const KEEP_ALIVE: Duration = Duration::from_secs(10);
const SSE: &str = "text/event-stream";

/// A sequence that callers can follow.
pub trait Feed: Send + 'static {
    /// How far a reader has come.
    type Position: Send + Sync + 'static;

    /// Encodes a bounded number of items after a position. It may wait: keep-alives do not cancel it.
    fn read(&mut self, position: &Self::Position)
    -> impl Future<Output = Result<Step<Self::Position>, Failure>> + Send;

    /// Waits after [`Step::CaughtUp`] until there may be more. `false` ends the stream.
    fn changed(&mut self) -> impl Future<Output = bool> + Send {
        async { false }
    }
}

/// The result of one read.
#[derive(Debug)]
pub enum Step<P> {
    /// Items or a gap, and the position after them. Empty if all were filtered out.
    Next(Bytes, P),
    /// The reader has everything.
    CaughtUp,
    /// The last items of the stream.
    Last(Bytes),
}

/// Builds a streaming response.
#[derive(Debug)]
#[must_use]
pub struct Follower {
    media_type: &'static str,
    stop: CancellationToken,
    first: Bytes,
    keep_alive: &'static str,
    /// [`KEEP_ALIVE`], except in tests.
    interval: Duration,
}

impl Follower {
    /// Server-sent events. On a failure or `stop` the body ends normally, and the client resumes with `Last-Event-ID`.
    pub fn events(stop: &CancellationToken) -> Self {
        Self { media_type: SSE, ..Self::raw(stop) }.keep_alive(": keep-alive\n\n")
    }

    /// JSON lines. On a failure or `stop` the body is aborted, so that the client cannot take it for complete.
    pub fn lines(stop: &CancellationToken) -> Self {
        Self { media_type: "application/x-ndjson", ..Self::raw(stop) }
    }

    /// Plain bytes, aborted like [`Follower::lines`].
    pub fn raw(stop: &CancellationToken) -> Self {
        Self {
            media_type: "application/octet-stream",
            stop: stop.clone(),
            first: Bytes::new(),
            keep_alive: "",
            interval: KEEP_ALIVE,
        }
    }

    /// Sends this before anything else.
    pub fn first(self, chunk: impl Into<Bytes>) -> Self {
        Self { first: chunk.into(), ..self }
    }

    /// Sends this after each [`KEEP_ALIVE`] of silence. For JSON lines use a space, which every parser skips.
    pub fn keep_alive(self, filler: &'static str) -> Self {
        Self { keep_alive: filler, ..self }
    }

    /// Streams a feed from a position on.
    pub fn follow<F: Feed>(self, feed: F, position: F::Position) -> Response {
        self.respond(stream::try_unfold(Some((feed, position)), |reader| async move {
            let Some((mut feed, mut position)) = reader else { return Ok(None) };
            loop {
                match feed.read(&position).await? {
                    Step::Next(chunk, next) if chunk.is_empty() => {
                        position = next;
                        tokio::task::yield_now().await;
                    }
                    Step::Next(chunk, next) => return Ok(Some((chunk, Some((feed, next))))),
                    Step::Last(chunk) => return Ok(Some((chunk, None))),
                    Step::CaughtUp if feed.changed().await => {}
                    Step::CaughtUp => return Ok(None),
                }
            }
        }))
    }

    /// Streams chunks that have no position, such as the replies of workers.
    pub fn stream(self, chunks: impl Stream<Item = Bytes> + Send + 'static) -> Response {
        self.respond(chunks.map(Ok))
    }

    /// Sends a value as an event without id, now and after each change. A slow reader skips to the newest.
    pub fn latest<T, D>(self, name: &'static str, mut value: watch::Receiver<T>, describe: fn(&T) -> D) -> Response
    where
        T: Send + Sync + 'static,
        D: Serialize + 'static,
    {
        value.mark_changed();
        self.keep_alive(":\n\n").stream(stream::unfold(value, move |mut value| async move {
            value.changed().await.ok()?;
            let mut out = Vec::new();
            encode::frame(&mut out, name, None, &describe(&value.borrow_and_update()));
            Some((out.into(), value))
        }))
    }

    fn respond(self, chunks: impl Stream<Item = Result<Bytes, Failure>> + Send + 'static) -> Response {
        let Self { media_type, stop, first, keep_alive, interval } = self;
        let sources = (Box::pin(chunks), Box::pin(stop.cancelled_owned()));
        let rest = stream::try_unfold(sources, move |(mut chunks, mut stopped)| async move {
            let next = tokio::select! {
                biased;
                () = &mut stopped => Err(Failure::new(Code::Unavailable, "this node is stopping")),
                next = chunks.next() => next.transpose(),
                () = sleep(interval), if !keep_alive.is_empty() => Ok(Some(keep_alive.into())),
            };
            match next {
                Err(_) if media_type == SSE => Ok(None),
                next => next.map(|next| next.map(|chunk| (chunk, (chunks, stopped)))),
            }
        });
        let headers = [
            (header::CONTENT_TYPE, media_type),
            (header::CACHE_CONTROL, "no-store"),
            // Keeps nginx from buffering the stream.
            (HeaderName::from_static("x-accel-buffering"), "no"),
        ];
        let first = stream::iter((!first.is_empty()).then_some(Ok(first)));
        (headers, Body::from_stream(first.chain(rest))).into_response()
    }
}

/// The id after which a reconnecting client resumes.
///
/// # Errors
/// When `Last-Event-ID` is not text.
pub fn last_event_id(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let id = headers.get("last-event-id").map(|value| value.to_str().map(str::trim));
    id.transpose().map_err(|_| Problem::invalid("Last-Event-ID is not the id of an event"))
}

#[cfg(test)]
mod tests;
