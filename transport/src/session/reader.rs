//! The reader task: splits the link's bytes into frames and dispatches them.
//!
//! The reader never waits for anything but the link.

use super::keeper::Ended;
use super::shared::{Farewell, Shared};
use super::{Head, Request, Service, Session};
use crate::link::Io;
use bytes::{Buf, Bytes, BytesMut};
use longshore_wire::frame::{Goodbye, HEADER, Header, Kind};
use longshore_wire::{Code, Failure, Outcome, decode, encode};
use serde::de::DeserializeOwned;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::ReadHalf;
use tokio::time::Instant;
use tokio_util::io::poll_read_buf;

/// Read size while only small messages arrive.
const SMALL: usize = 16 * 1024;
/// Read size under heavier traffic.
const LARGE: usize = 112 * 1024;
/// Payloads above this size are slices of the read buffer. Smaller ones are copied, so that a small message does not
/// keep a large buffer alive.
const SHARE_ABOVE: usize = LARGE / 4;

/// Reads and dispatches frames until the link reaches EOF or fails.
pub(super) async fn run(shared: Arc<Shared>, mut io: ReadHalf<Box<dyn Io>>, service: Arc<dyn Service>) -> Ended {
    let mut buffer = BytesMut::new();
    let mut size = SMALL;
    loop {
        let read = match missing(&buffer) {
            0..=LARGE => poll_fn(|cx| poll_fill(&mut io, cx, &mut buffer, size)).await,
            // Boxed to keep the future of an idle session small.
            _ => Box::pin(read_large(&shared, &mut io, &mut buffer)).await,
        };
        match read {
            Ok(0) => return Ended::Reader(Ok(())),
            Err(error) => return Ended::Reader(Err(error)),
            Ok(count) => size = if count < SMALL { SMALL } else { LARGE },
        }
        if let Err(what) = take_frames(&shared, &mut buffer, service.as_ref()) {
            tracing::warn!(peer = %shared, what, "protocol violation");
            let message = format!("protocol violation by {shared}: {what}");
            shared.end(Failure::new(Code::Invalid, message).into(), Farewell::Say);
        }
    }
}

/// Reads the rest of a large frame. If the memory budget is exhausted, discards the frame and reports `busy`.
async fn read_large(shared: &Shared, io: &mut ReadHalf<Box<dyn Io>>, buffer: &mut BytesMut) -> io::Result<usize> {
    let size = missing(buffer);
    let Some(account) = shared.options.memory.open(&shared.peer.node.to_string(), size) else {
        return drop_large(shared, io, buffer).await;
    };
    let reading = async {
        while missing(buffer) > 0 {
            if fill(shared, io, buffer).await? == 0 {
                return Ok(0);
            }
        }
        Ok::<_, io::Error>(size)
    };
    tokio::select! {
        read = reading => read,
        // The frame arrived too slowly, and its account was evicted.
        () = account.closed() => drop_large(shared, io, buffer).await,
    }
}

/// Discards a partly received large frame and reports `busy` for it. The session stays open.
async fn drop_large(shared: &Shared, io: &mut ReadHalf<Box<dyn Io>>, buffer: &mut BytesMut) -> io::Result<usize> {
    let header = header(buffer);
    let mut remaining = missing(buffer);
    *buffer = BytesMut::new();
    while remaining > 0 {
        if fill(shared, io, buffer).await? == 0 {
            return Ok(0);
        }
        let count = remaining.min(buffer.len());
        buffer.advance(count);
        remaining -= count;
    }
    if let Some(header) = header {
        shared.refuse(header).map_err(io::Error::other)?;
    }
    Ok(LARGE)
}

/// Reads the next part of a large frame and records the activity.
async fn fill(shared: &Shared, io: &mut ReadHalf<Box<dyn Io>>, buffer: &mut BytesMut) -> io::Result<usize> {
    let count = poll_fn(|cx| poll_fill(io, cx, buffer, LARGE)).await?;
    shared.with(|state| state.last_received = Instant::now());
    Ok(count)
}

impl Shared {
    /// Fails the request, stream or call whose frame was discarded for lack of memory.
    fn refuse(&self, Header { kind, id, .. }: Header) -> Result<(), String> {
        let failure = Failure::new(Code::Busy, "this node's memory budget is exhausted; try again later");
        match kind {
            Kind::Request | Kind::Open => self.with(|state| {
                if state.ending.is_some() {
                    return Ok(());
                }
                state.introduce(id)?;
                let refusal = if kind == Kind::Request { Kind::Failed } else { Kind::Reset };
                state.push(refusal, id, &encode(&failure));
                Ok(())
            }),
            Kind::Reply => self.on_reply(id, Err(Failure { outcome: Outcome::Done, ..failure })),
            _ => Ok(()),
        }
    }
}

/// Reads once into the buffer. Frees the buffer if it is empty and no data is available.
fn poll_fill(
    io: &mut ReadHalf<Box<dyn Io>>,
    cx: &mut Context<'_>,
    buffer: &mut BytesMut,
    size: usize,
) -> Poll<io::Result<usize>> {
    let needed = missing(buffer);
    if buffer.capacity() - buffer.len() < needed.max(SMALL) {
        buffer.reserve(needed.max(size));
    }
    let read = poll_read_buf(Pin::new(io), cx, buffer);
    if read.is_pending() && buffer.is_empty() {
        *buffer = BytesMut::new();
    }
    Poll::Ready(ready!(read))
}

/// Returns the number of bytes needed to complete the first frame. Decoding the header has checked its length.
fn missing(buffer: &[u8]) -> usize {
    header(buffer).map_or(0, |header| (HEADER + header.length as usize).saturating_sub(buffer.len()))
}

fn header(buffer: &[u8]) -> Option<Header> {
    buffer.first_chunk().and_then(|header| Header::decode(*header).ok())
}

/// Dispatches all complete frames in the buffer.
fn take_frames(shared: &Arc<Shared>, buffer: &mut BytesMut, service: &dyn Service) -> Result<(), String> {
    let now = Instant::now();
    let mut control = 0;
    let mut bulk = 0;
    let ended = shared.with(|state| {
        state.last_received = now;
        state.ending.is_some()
    });
    while !ended && let Some(header) = buffer.first_chunk::<HEADER>() {
        let header = Header::decode(*header).map_err(|error| error.to_string())?;
        let length = header.length as usize;
        if buffer.len() < HEADER + length {
            break;
        }
        buffer.advance(HEADER);
        control += HEADER;
        if header.kind == Kind::Data {
            bulk += length;
        } else {
            control += length;
        }
        take_frame(shared, service, now, header, take_payload(buffer, length))?;
    }
    if ended {
        // The session is closing, so discard all input until EOF.
        buffer.clear();
    }
    shared.options.traffic.received(control, bulk);
    Ok(())
}

fn take_payload(buffer: &mut BytesMut, length: usize) -> Bytes {
    if length > SHARE_ABOVE {
        return buffer.split_to(length).freeze();
    }
    let payload = Bytes::copy_from_slice(&buffer[..length]);
    buffer.advance(length);
    payload
}

fn take_frame(
    shared: &Arc<Shared>,
    service: &dyn Service,
    now: Instant,
    Header { kind, id, .. }: Header,
    mut payload: Bytes,
) -> Result<(), String> {
    match kind {
        Kind::Request => {
            let timeout = payload.try_get_u32().map_err(|_| "request frame without a timeout")?;
            let head = Head::decode(&payload).map_err(|error| error.to_string())?;
            let head_length = head.length();
            let class = head.class.to_owned();
            let Head { worker, id: request_id, .. } = head;
            payload.advance(head_length);
            if let Some(answer) = shared.on_request(id, payload.len())? {
                let deadline = now + Duration::from_millis(timeout.into());
                let request = Request { class, worker, id: request_id, body: payload, deadline, answer };
                service.request(&Session::new(shared), request);
            }
        }
        Kind::Reply => shared.on_reply(id, Ok(payload))?,
        Kind::Failed => shared.on_reply(id, Err(message(&payload)?))?,
        Kind::Cancel => shared.on_cancel(id)?,
        Kind::Notify => {
            let head = Head::decode(&payload).map_err(|error| error.to_string())?;
            service.notify(&Session::new(shared), head, payload.slice(head.length()..));
        }
        Kind::Open => {
            let head = Head::decode(&payload).map_err(|error| error.to_string())?;
            if let Some(stream) = shared.on_open(id)? {
                service.open(&Session::new(shared), head, payload.slice(head.length()..), stream);
            }
        }
        Kind::Data => shared.with(|state| state.on_data(id, payload))?,
        Kind::Credit => {
            let bytes = payload.try_get_u32().map_err(|_| "credit frame without a byte count")?;
            shared.with(|state| state.on_credit(id, bytes))?;
        }
        Kind::Finish => shared.with(|state| state.on_finish(id))?,
        Kind::Reset => {
            let reason = message(&payload)?;
            shared.with(|state| state.on_reset(id, reason))?;
        }
        Kind::Ping => shared.with(|state| state.push(Kind::Pong, 0, &payload)),
        Kind::Pong => shared.on_pong(&payload, now),
        Kind::Goodbye => {
            let last = payload.try_get_u32().map_err(|_| "goodbye frame without the last request id")?;
            let goodbye: Goodbye = message(&payload)?;
            shared.end(goodbye.into(), Farewell::Heard(last));
        }
    }
    Ok(())
}

fn message<T: DeserializeOwned>(payload: &[u8]) -> Result<T, String> {
    decode(payload).map_err(|error| error.to_string())
}
