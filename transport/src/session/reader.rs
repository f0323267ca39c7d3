//! The reader task: splits the link's bytes into frames and dispatches them.
//!
//! The reader never waits for anything but the link.

use super::driver::TaskExit;
use super::negotiation::Negotiation;
use super::request::Responder;
use super::shared::{CloseMode, Shared};
use super::violation::Violation;
use super::{Head, Request, Session, SessionHandler};
use crate::link::Io;
use bytes::{Buf, BufMut as _, Bytes, BytesMut};
use longshore_wire::frame::{Goodbye, HEADER_BYTES, Header, Kind};
use longshore_wire::{Code, Failure, Outcome, decode, encode};
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead as _, ReadBuf, ReadHalf};
use tokio::time::Instant;
use tokio_util::io::poll_read_buf;

/// Read size while only small messages arrive.
const SMALL_READ_BYTES: usize = 16 * 1024;
/// Read size under heavier traffic.
const LARGE_READ_BYTES: usize = 112 * 1024;
/// Payloads above this size are slices of the read buffer. Smaller ones are copied, so that a small message does not
/// keep a large buffer alive.
pub(super) const ZERO_COPY_THRESHOLD: usize = LARGE_READ_BYTES / 4;
/// The reader yields after this many frames. The writers then send what these have caused, so the next node works on
/// one part of a burst while this one reads the rest.
const FRAMES_PER_TURN: usize = 32;

/// Reads and dispatches frames until the link reaches EOF or fails.
pub(super) async fn run(
    shared: Arc<Shared>,
    mut io: ReadHalf<Box<dyn Io>>,
    handler: Arc<dyn SessionHandler>,
) -> TaskExit {
    let mut buffer = BytesMut::new();
    let mut size = SMALL_READ_BYTES;
    loop {
        let read = match missing_bytes(&buffer) {
            0..=LARGE_READ_BYTES => poll_fn(|cx| poll_fill(&mut io, cx, &mut buffer, size))
                .await
                .inspect(|count| shared.count_link_bytes(*count)),
            // Boxed to keep the future of an idle session small.
            _ => Box::pin(read_large_frame(&shared, &mut io, &mut buffer)).await,
        };
        match read {
            Ok(0) => return TaskExit::Reader(Ok(())),
            Err(error) => return TaskExit::Reader(Err(error)),
            Ok(count) => size = if count < SMALL_READ_BYTES { SMALL_READ_BYTES } else { LARGE_READ_BYTES },
        }
        while dispatch_or_close(&shared, &mut buffer, handler.as_ref()) {
            tokio::task::yield_now().await;
        }
    }
}

/// Reads the rest of a large frame. If the memory budget is exhausted, discards the frame and reports `busy`.
async fn read_large_frame(shared: &Shared, io: &mut ReadHalf<Box<dyn Io>>, buffer: &mut BytesMut) -> io::Result<usize> {
    let size = missing_bytes(buffer);
    let Some(account) = shared.options.memory.open(&shared.peer.node.to_string(), size) else {
        return discard_large_frame(shared, io, buffer).await;
    };
    let read_rest = async {
        while missing_bytes(buffer) > 0 {
            if read_frame_chunk(shared, io, buffer).await? == 0 {
                return Ok(0);
            }
        }
        Ok::<_, io::Error>(size)
    };
    tokio::select! {
        read = read_rest => read,
        // The frame arrived too slowly, and its account was evicted.
        () = account.evicted() => discard_large_frame(shared, io, buffer).await,
    }
}

/// Discards a partly received large frame and reports `busy` for it. The session stays open.
async fn discard_large_frame(
    shared: &Shared,
    io: &mut ReadHalf<Box<dyn Io>>,
    buffer: &mut BytesMut,
) -> io::Result<usize> {
    let header = peek_header(buffer);
    let mut remaining = missing_bytes(buffer);
    *buffer = BytesMut::new();
    while remaining > 0 {
        if read_frame_chunk(shared, io, buffer).await? == 0 {
            return Ok(0);
        }
        let count = remaining.min(buffer.len());
        buffer.advance(count);
        remaining -= count;
    }
    if let Some(header) = header {
        shared.reject_discarded(header).map_err(io::Error::other)?;
    }
    Ok(LARGE_READ_BYTES)
}

/// Reads the next part of a large frame and records the activity.
async fn read_frame_chunk(shared: &Shared, io: &mut ReadHalf<Box<dyn Io>>, buffer: &mut BytesMut) -> io::Result<usize> {
    let count = poll_fn(|cx| poll_fill(io, cx, buffer, LARGE_READ_BYTES)).await?;
    shared.with_state(|state| state.last_received = Instant::now());
    shared.count_link_bytes(count);
    Ok(count)
}

impl Shared {
    /// Fails the request, stream or call whose frame was discarded for lack of memory.
    fn reject_discarded(&self, Header { kind, id, .. }: Header) -> Result<(), Violation> {
        let failure = Failure::new(Code::Busy, "this node's memory budget is exhausted; try again later");
        match kind {
            Kind::Request | Kind::Open => self.with_state(|state| {
                if state.close_info.is_some() {
                    return Ok(());
                }
                state.register_peer_id(id)?;
                let rejection = if kind == Kind::Request { Kind::Failed } else { Kind::Reset };
                state.push(rejection, id, &encode(&failure));
                Ok(())
            }),
            Kind::Reply => self.on_reply(id, Err(Failure { outcome: Outcome::Done, ..failure })),
            _ => Ok(()),
        }
    }
}

/// Reads once into the buffer. An idle session holds no buffer.
fn poll_fill(
    io: &mut ReadHalf<Box<dyn Io>>,
    cx: &mut Context<'_>,
    buffer: &mut BytesMut,
    size: usize,
) -> Poll<io::Result<usize>> {
    if buffer.is_empty() && size == SMALL_READ_BYTES {
        // Allocating the whole read size for each short message would keep the allocator's garbage collection busy.
        let mut stack = [MaybeUninit::uninit(); SMALL_READ_BYTES];
        let mut read = ReadBuf::uninit(&mut stack);
        let result = Pin::new(io).poll_read(cx, &mut read);
        *buffer = read.filled().into();
        return result.map_ok(|()| buffer.len());
    }
    let needed = missing_bytes(buffer);
    if peek_header(buffer).is_some_and(|header| header.length as usize > ZERO_COPY_THRESHOLD) {
        // This frame will keep the buffer, so whatever follows it must be copied. The next header is enough.
        let limit = needed + HEADER_BYTES;
        buffer.reserve(limit);
        return poll_read_buf(Pin::new(io), cx, &mut buffer.limit(limit));
    }
    if buffer.capacity() - buffer.len() < needed.max(SMALL_READ_BYTES) {
        buffer.reserve(needed.max(size));
    }
    let read = poll_read_buf(Pin::new(io), cx, buffer);
    if read.is_pending() && buffer.is_empty() {
        *buffer = BytesMut::new();
    }
    Poll::Ready(ready!(read))
}

/// Returns the number of bytes needed to complete the first frame. Decoding the header has checked its length.
fn missing_bytes(buffer: &[u8]) -> usize {
    peek_header(buffer).map_or(0, |header| (HEADER_BYTES + header.length as usize).saturating_sub(buffer.len()))
}

fn peek_header(buffer: &[u8]) -> Option<Header> {
    buffer.first_chunk().and_then(|header| Header::decode(*header).ok())
}

/// Runs [`dispatch_frames`], and closes the session if the peer has violated the protocol.
fn dispatch_or_close(shared: &Arc<Shared>, buffer: &mut BytesMut, handler: &dyn SessionHandler) -> bool {
    dispatch_frames(shared, buffer, handler).unwrap_or_else(|violation| {
        tracing::warn!(peer = %shared, violation = violation.to_string(), "protocol violation");
        let message = format!("protocol violation by {shared}: {violation}");
        shared.close(Failure::new(Code::Invalid, message).into(), CloseMode::Graceful);
        false
    })
}

/// Dispatches the complete frames in the buffer, up to [`FRAMES_PER_TURN`]. Returns whether more are waiting.
fn dispatch_frames(
    shared: &Arc<Shared>,
    buffer: &mut BytesMut,
    handler: &dyn SessionHandler,
) -> Result<bool, Violation> {
    let now = Instant::now();
    let mut frames = 0;
    let mut control = 0;
    let mut bulk = 0;
    let (is_closing, mut is_first_frame) = shared.with_state(|state| {
        state.last_received = now;
        (state.close_info.is_some(), state.negotiation == Negotiation::Pending)
    });
    while !is_closing && let Some(header) = buffer.first_chunk::<HEADER_BYTES>() {
        let header = Header::decode(*header)?;
        let length = header.length as usize;
        if buffer.len() < HEADER_BYTES + length {
            break;
        }
        frames += 1;
        if frames > FRAMES_PER_TURN {
            break;
        }
        buffer.advance(HEADER_BYTES);
        control += HEADER_BYTES;
        if header.kind == Kind::Data {
            bulk += length;
        } else {
            control += length;
        }
        let payload = take_payload(buffer, length);
        if std::mem::take(&mut is_first_frame) && shared.negotiate(header.kind, &payload)? == Negotiation::Agreed {
            continue;
        }
        dispatch_frame(shared, handler, now, header, payload)?;
    }
    if is_closing {
        // The session is closing, so discard all input until EOF.
        buffer.clear();
    }
    shared.options.traffic.record_received(control, bulk);
    Ok(frames > FRAMES_PER_TURN)
}

/// Removes a frame's payload from the buffer. A small payload is copied, and a large one shares the buffer.
fn take_payload(buffer: &mut BytesMut, length: usize) -> Bytes {
    if length > ZERO_COPY_THRESHOLD {
        return buffer.split_to(length).freeze();
    }
    let payload = Bytes::copy_from_slice(&buffer[..length]);
    buffer.advance(length);
    payload
}

fn dispatch_frame(
    shared: &Arc<Shared>,
    handler: &dyn SessionHandler,
    now: Instant,
    Header { kind, id, .. }: Header,
    mut payload: Bytes,
) -> Result<(), Violation> {
    match kind {
        Kind::Request => {
            let timeout = take_u32(&mut payload, "request", "a timeout")?;
            let head = Head::decode(&payload)?;
            let head_length = head.length();
            let class = head.class.to_owned();
            let Head { worker, id: request_id, .. } = head;
            payload.advance(head_length);
            if let Some(sequence) = shared.on_request(id, payload.len())? {
                let deadline = now + Duration::from_millis(timeout.into());
                let responder = Responder::new(shared, id, sequence);
                let request = Request { class, worker, id: request_id, body: payload, deadline, responder };
                handler.request(&Session::new(shared), request);
            }
        }
        Kind::Reply => shared.on_reply(id, Ok(payload))?,
        Kind::Failed => shared.on_reply(id, Err(decode(&payload)?))?,
        Kind::Cancel => shared.on_cancel(id)?,
        Kind::Notify => {
            let head = Head::decode(&payload)?;
            handler.notify(&Session::new(shared), head, payload.slice(head.length()..));
        }
        Kind::Open => {
            let head = Head::decode(&payload)?;
            if let Some(stream) = shared.on_open(id, head.class)? {
                handler.open(&Session::new(shared), head, payload.slice(head.length()..), stream);
            }
        }
        Kind::Data => shared.with_state(|state| state.on_data(id, payload))?,
        Kind::Credit => {
            let bytes = take_u32(&mut payload, "flow control credit", "a byte count")?;
            shared.with_state(|state| state.on_credit(id, bytes))?;
        }
        Kind::Finish => shared.with_state(|state| state.on_finish(id))?,
        Kind::Reset => {
            let reason = decode(&payload)?;
            shared.with_state(|state| state.on_reset(id, reason))?;
        }
        Kind::Ping => shared.on_ping(&payload, now),
        Kind::Pong => shared.on_pong(&payload, now),
        Kind::Goodbye => {
            let last = take_u32(&mut payload, "goodbye", "the last request id")?;
            let goodbye: Goodbye = decode(&payload)?;
            shared.close(goodbye.into(), CloseMode::ByPeer(last));
        }
    }
    Ok(())
}

/// Removes the number with which the payload of a `frame` starts.
fn take_u32(payload: &mut Bytes, frame: &'static str, field: &'static str) -> Result<u32, Violation> {
    payload.try_get_u32().map_err(|_| Violation::MissingField { frame, field })
}
