//! Reads and writes the frames of a [map](longshore_wire::map).
//!
//! ```text
//! length of the rest: u32 │ kind: u8 │ number: u32 │ payload             all big-endian
//! ```

use crate::session::stream_failure;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use longshore_wire::map::{Kind, MAX_PAYLOAD_BYTES};
use longshore_wire::{Code, Failure};
use std::io;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

/// The kind and the number.
const HEAD_BYTES: usize = 5;
/// A backlog may always be this large, so that other maps cannot stop its own.
const RESERVED_BACKLOG_BYTES: usize = 256 * 1024;
/// The limit of one backlog. A slow worker can fill about 2 MiB of it.
const MAX_BACKLOG_BYTES: usize = 16 * 1024 * 1024;
/// A backlog shrinks in steps of this size, so that a slow line shows progress.
const MAX_WRITE_BYTES: usize = 256 * 1024;
const MAX_TOTAL_BYTES: usize = 64 * 1024 * 1024;

/// The sum of all backlogs of this process.
static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    pub kind: Kind,
    /// The job that the frame is about, or a count.
    pub number: u32,
    pub payload: Bytes,
}

pub struct FrameReader<R>(FramedRead<R, LengthDelimitedCodec>);

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub fn new(reader: R) -> Self {
        Self(LengthDelimitedCodec::builder().max_frame_length(HEAD_BYTES + MAX_PAYLOAD_BYTES).new_read(reader))
    }

    /// Returns the next frame. Cancel safe.
    ///
    /// # Errors
    /// Fails if the connection has ended or broken, or the frame is invalid.
    pub async fn recv(&mut self) -> Result<Frame, Failure> {
        let frame = self.0.next().await.unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()));
        let mut payload = frame.map_err(|error| connection_failure(&error))?.freeze();
        let head = payload.try_get_u8().ok().and_then(Kind::from_byte).zip(payload.try_get_u32().ok());
        let (kind, number) = head.ok_or_else(|| Failure::unknown(Code::Invalid, "received an invalid frame"))?;
        Ok(Frame { kind, number, payload })
    }
}

/// Counts the unwritten bytes of one or more queues. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Backlog(Arc<(AtomicUsize, Notify)>);

impl Backlog {
    /// Waits until more may be queued. A producer must call this, because the queue itself is unbounded.
    pub async fn wait_for_room(&self) {
        while !self.has_room() {
            self.wait_for_progress().await;
        }
    }

    /// Waits until there is room, or some of the backlog has been written.
    pub async fn wait_for_progress(&self) {
        let shrunk = self.0.1.notified();
        if !self.has_room() {
            shrunk.await;
        }
    }

    pub fn has_room(&self) -> bool {
        let bytes = self.0.0.load(SeqCst);
        bytes < RESERVED_BACKLOG_BYTES || (bytes < MAX_BACKLOG_BYTES && TOTAL_BYTES.load(SeqCst) < MAX_TOTAL_BYTES)
    }
}

/// Encoded frames, which count toward a backlog until they are dropped.
#[derive(Debug)]
struct Batch {
    bytes: BytesMut,
    backlog: Backlog,
}

impl Drop for Batch {
    fn drop(&mut self) {
        TOTAL_BYTES.fetch_sub(self.bytes.len(), SeqCst);
        self.backlog.0.0.fetch_sub(self.bytes.len(), SeqCst);
        self.backlog.0.1.notify_waiters();
    }
}

/// The frames that wait for one connection. They are written together. Cheap to clone.
#[derive(Debug, Clone)]
pub struct FrameQueue(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The unwritten frames, and whether the writer returns after them.
    state: Mutex<(Batch, bool)>,
    changed: Notify,
    backlog: Backlog,
}

impl FrameQueue {
    pub fn new(backlog: Backlog) -> Self {
        let batch = Batch { bytes: BytesMut::new(), backlog: backlog.clone() };
        Self(Arc::new(Shared { state: Mutex::new((batch, false)), changed: Notify::new(), backlog }))
    }

    pub fn backlog(&self) -> &Backlog {
        &self.0.backlog
    }

    /// # Panics
    /// Panics if the payload exceeds [`MAX_PAYLOAD_BYTES`].
    pub fn push(&self, kind: Kind, number: u32, payload: &[u8]) {
        assert!(payload.len() <= MAX_PAYLOAD_BYTES, "a payload must fit into one frame");
        let length = HEAD_BYTES + payload.len();
        TOTAL_BYTES.fetch_add(size_of::<u32>() + length, SeqCst);
        self.0.backlog.0.0.fetch_add(size_of::<u32>() + length, SeqCst);
        let mut state = self.state();
        let bytes = &mut state.0.bytes;
        bytes.put_u32(u32::try_from(length).expect("a frame is short"));
        bytes.put_u8(kind as u8);
        bytes.put_u32(number);
        bytes.put_slice(payload);
        drop(state);
        self.0.changed.notify_one();
    }

    pub fn forward(&self, frame: &Frame) {
        self.push(frame.kind, frame.number, &frame.payload);
    }

    /// Makes [`Self::write_to`] return once it has written everything.
    pub fn finish(&self) {
        self.state().1 = true;
        self.0.changed.notify_one();
    }

    /// Writes frames as they are queued, until the queue is finished.
    ///
    /// # Errors
    /// Fails if the connection has broken.
    pub async fn write_to(&self, mut writer: impl AsyncWrite + Unpin) -> Result<(), Failure> {
        loop {
            let (bytes, is_finished) = {
                let mut state = self.state();
                (std::mem::take(&mut state.0.bytes), state.1)
            };
            if !bytes.is_empty() {
                let mut batch = Batch { bytes, backlog: self.0.backlog.clone() };
                while !batch.bytes.is_empty() {
                    let bytes = batch.bytes.split_to(batch.bytes.len().min(MAX_WRITE_BYTES));
                    let part = Batch { bytes, backlog: self.0.backlog.clone() };
                    writer.write_all(&part.bytes).await.map_err(|error| connection_failure(&error))?;
                }
                writer.flush().await.map_err(|error| connection_failure(&error))?;
            } else if is_finished {
                return Ok(());
            } else {
                self.0.changed.notified().await;
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, (Batch, bool)> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn connection_failure(error: &io::Error) -> Failure {
    let code = if error.kind() == io::ErrorKind::InvalidData { Code::Invalid } else { Code::Unavailable };
    stream_failure(error)
        .cloned()
        .unwrap_or_else(|| Failure::unknown(code, format!("the connection was lost: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[tokio::test]
    async fn frames_have_the_documented_bytes() {
        let (queue, mut bytes) = (FrameQueue::new(Backlog::default()), Vec::new());
        queue.push(Kind::Job, 258, b"hi");
        queue.finish();
        queue.write_to(&mut bytes).await.unwrap();
        assert_eq!(bytes, b"\0\0\0\x07\x01\0\0\x01\x02hi");
        let frame = FrameReader::new(&bytes[..]).recv().await.unwrap();
        assert_eq!(frame, Frame { kind: Kind::Job, number: 258, payload: "hi".into() });
    }

    #[tokio::test]
    async fn short_oversized_and_unknown_frames_are_invalid() {
        for bytes in [&b"\0\0\0\x02\x01\0"[..], b"\0\x01\0\x06", b"\0\0\0\x05\x63\0\0\0\0"] {
            assert_eq!(FrameReader::new(bytes).recv().await.unwrap_err().code, Code::Invalid);
        }
    }

    #[test]
    fn a_dropped_queue_frees_its_part_of_the_backlog() {
        let backlog = Backlog::default();
        let queue = FrameQueue::new(backlog.clone());
        (0..MAX_BACKLOG_BYTES / MAX_PAYLOAD_BYTES).for_each(|_| queue.push(Kind::Data, 0, &vec![0; MAX_PAYLOAD_BYTES]));
        assert!(backlog.wait_for_room().now_or_never().is_none());
        drop(queue);
        assert!(backlog.wait_for_room().now_or_never().is_some());
    }
}
