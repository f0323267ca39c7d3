//! Streaming responses, with resumption, gap reports, keep-alives and shutdown.
//!
//! A reader is only a position in a [`Feed`]. The next chunk is read once the client has consumed the previous one, so
//! nothing is queued for a slow reader. If the feed no longer has the reader's position, it sends an item that reports
//! the gap.

mod encode;

pub use encode::{write_event, write_line};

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

/// A silent stream sends a keep-alive at this interval. Proxies commonly close idle connections after 30 or 60 s.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const SSE_MEDIA_TYPE: &str = "text/event-stream";

/// A sequence of items that clients can stream from a position.
pub trait Feed: Send + 'static {
    /// A reader's position in the sequence.
    type Position: Send + Sync + 'static;

    /// Encodes a bounded number of items after `position`. It may wait, and is not cancelled by keep-alives.
    fn read(
        &mut self,
        position: &Self::Position,
    ) -> impl Future<Output = Result<ReadResult<Self::Position>, Failure>> + Send;

    /// Waits after [`ReadResult::CaughtUp`] until there may be more items. Returning `false` ends the stream.
    fn changed(&mut self) -> impl Future<Output = bool> + Send {
        async { false }
    }
}

/// The result of [`Feed::read`].
#[derive(Debug)]
pub enum ReadResult<P> {
    /// Encoded items or a gap, and the position after them. The bytes are empty if all items were filtered out.
    Next(Bytes, P),
    /// There are no more items at the moment.
    CaughtUp,
    /// The final items of the stream.
    Last(Bytes),
}

/// Builds a streaming response.
#[derive(Debug)]
#[must_use]
pub struct StreamBuilder {
    media_type: &'static str,
    /// Ends the stream when it is cancelled.
    stop: CancellationToken,
    /// A chunk to send before anything else. May be empty.
    first: Bytes,
    /// The text to send while the stream is silent. Empty to send nothing.
    keep_alive: &'static str,
    /// The keep-alive interval: [`KEEP_ALIVE_INTERVAL`], except in tests.
    interval: Duration,
}

impl StreamBuilder {
    /// Streams server-sent events. On an error or `stop`, the body ends normally and the client resumes with
    /// `Last-Event-ID`.
    pub fn events(stop: &CancellationToken) -> Self {
        Self { media_type: SSE_MEDIA_TYPE, ..Self::raw(stop) }.keep_alive(": keep-alive\n\n")
    }

    /// Streams JSON lines. On an error or `stop`, the body is aborted so that the client cannot mistake it for
    /// complete.
    pub fn lines(stop: &CancellationToken) -> Self {
        Self { media_type: "application/x-ndjson", ..Self::raw(stop) }
    }

    /// Streams raw bytes. The body is aborted as for [`StreamBuilder::lines`].
    pub fn raw(stop: &CancellationToken) -> Self {
        Self {
            media_type: "application/octet-stream",
            stop: stop.clone(),
            first: Bytes::new(),
            keep_alive: "",
            interval: KEEP_ALIVE_INTERVAL,
        }
    }

    /// Sets a chunk to send before anything else.
    pub fn first(self, chunk: impl Into<Bytes>) -> Self {
        Self { first: chunk.into(), ..self }
    }

    /// Sets the text to send after each [`KEEP_ALIVE_INTERVAL`] of silence. For JSON lines use a space, which every
    /// parser skips.
    pub fn keep_alive(self, filler: &'static str) -> Self {
        Self { keep_alive: filler, ..self }
    }

    /// Streams a feed, starting at `position`.
    pub fn follow<F: Feed>(self, feed: F, position: F::Position) -> Response {
        self.respond(stream::try_unfold(Some((feed, position)), |reader| async move {
            let Some((mut feed, mut position)) = reader else { return Ok(None) };
            loop {
                match feed.read(&position).await? {
                    ReadResult::Next(chunk, next) if chunk.is_empty() => {
                        position = next;
                        tokio::task::yield_now().await;
                    }
                    ReadResult::Next(chunk, next) => return Ok(Some((chunk, Some((feed, next))))),
                    ReadResult::Last(chunk) => return Ok(Some((chunk, None))),
                    ReadResult::CaughtUp if feed.changed().await => {}
                    ReadResult::CaughtUp => return Ok(None),
                }
            }
        }))
    }

    /// Streams chunks that have no position, such as the replies of workers.
    pub fn stream(self, chunks: impl Stream<Item = Bytes> + Send + 'static) -> Response {
        self.respond(chunks.map(Ok))
    }

    /// Streams a watched value as server-sent events called `name`, without ids: the current value first, then one
    /// event per change. `describe` converts the value to the event's data. A slow reader skips to the latest value.
    pub fn latest<T, D>(self, name: &'static str, mut value: watch::Receiver<T>, describe: fn(&T) -> D) -> Response
    where
        T: Send + Sync + 'static,
        D: Serialize + 'static,
    {
        value.mark_changed();
        self.keep_alive(":\n\n").stream(stream::unfold(value, move |mut value| async move {
            value.changed().await.ok()?;
            let mut out = Vec::new();
            encode::write_frame(&mut out, name, None, &describe(&value.borrow_and_update()));
            Some((out.into(), value))
        }))
    }

    /// Builds the response from a stream of chunks, and adds the first chunk, keep-alives and shutdown handling.
    fn respond(self, chunks: impl Stream<Item = Result<Bytes, Failure>> + Send + 'static) -> Response {
        let Self { media_type, stop, first, keep_alive, interval } = self;
        let sources = (Box::pin(chunks), Box::pin(stop.cancelled_owned()));
        let rest = stream::try_unfold(sources, move |(mut chunks, mut stopped)| async move {
            let next = tokio::select! {
                biased;
                () = &mut stopped => Err(Failure::new(Code::Unavailable, "the stream was closed because this node is stopping")),
                next = chunks.next() => next.transpose(),
                () = sleep(interval), if !keep_alive.is_empty() => Ok(Some(keep_alive.into())),
            };
            match next {
                Err(_) if media_type == SSE_MEDIA_TYPE => Ok(None),
                next => next.map(|next| next.map(|chunk| (chunk, (chunks, stopped)))),
            }
        });
        let headers = [
            (header::CONTENT_TYPE, media_type),
            (header::CACHE_CONTROL, "no-store"),
            // Prevents nginx from buffering the stream.
            (HeaderName::from_static("x-accel-buffering"), "no"),
        ];
        let first = stream::iter((!first.is_empty()).then_some(Ok(first)));
        (headers, Body::from_stream(first.chain(rest))).into_response()
    }
}

/// Returns the `Last-Event-ID` header: the id after which a reconnecting client resumes.
///
/// # Errors
/// Fails if the header is not valid text.
pub fn last_event_id(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let id = headers.get("last-event-id").map(|value| value.to_str().map(str::trim));
    id.transpose().map_err(|_| Problem::invalid("Last-Event-ID is not a valid event id"))
}

#[cfg(test)]
mod tests;
