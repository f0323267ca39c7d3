//! Resumable snapshot transfer: the sending and the receiving side.
//!
//! ```text
//! sender                                   receiver
//! open: header, size, stamp ─────────────▶ looks for a partial copy of this snapshot; removes any other
//!                         ◀─────────────── number of bytes it has
//! the rest in chunks with checksums ─────▶ appends them
//!                         ◀─────────────── installed, or an error
//! ```
//!
//! A node receives one snapshot at a time: a new stream cancels the previous one, whose sender is usually gone. A
//! snapshot is installed only after the whole file has been verified.

mod held;

pub(super) use held::HeldSnapshot;

use super::adapter::machine_store::Snapshot;
use super::messages::{self, Installed, SnapshotHead};
use longshore_storage::{Partial, PartialId, SnapshotFile, Snapshots};
use longshore_transport::Stream;
use longshore_wire::{Code, Failure, NodeId};
use prometheus_client::metrics::counter::Counter;
use std::fmt;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{Mutex as AsyncMutex, MutexGuard};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Size of the chunks in which a snapshot is read and sent.
const CHUNK: usize = 256 * 1024;
/// Maximum chunk size that the receiver accepts.
const MAX_CHUNK: usize = 1024 * 1024;
/// Timeout for each read and write during a transfer.
const SILENCE: Duration = Duration::from_secs(60);
/// Timeout for the receiver to read, verify and install a snapshot of up to 1 GiB.
const INSTALL: Duration = Duration::from_secs(300);
const ANSWER: u64 = 64 * 1024;

/// Sends the bytes that the receiver does not have yet, and returns its encoded response.
pub(super) async fn send(stream: &mut Stream, snapshot: &Snapshot) -> io::Result<Vec<u8>> {
    let mut resume_offset = [0; 8];
    in_time(SILENCE, stream.read_exact(&mut resume_offset)).await?;
    let mut offset = u64::from_be_bytes(resume_offset);
    let size = snapshot.snapshot.size;
    if offset > 0 {
        tracing::info!(offset, size, "resuming an interrupted snapshot transfer");
    }
    while offset < size {
        let chunk = read(&snapshot.snapshot, offset).await?;
        let length32 = u32::try_from(chunk.len()).unwrap_or(u32::MAX);
        let header = [length32.to_be_bytes(), crc32fast::hash(&chunk).to_be_bytes()].concat();
        in_time(SILENCE, stream.write_all(&header)).await?;
        in_time(SILENCE, stream.write_all(&chunk)).await?;
        offset += length(&chunk);
    }
    answer(stream).await
}

async fn read(file: &SnapshotFile, offset: u64) -> io::Result<Vec<u8>> {
    let file = file.clone();
    let read = tokio::task::spawn_blocking(move || file.read_at(offset, CHUNK)).await;
    let chunk = read.map_err(io::Error::other)?.map_err(io::Error::other)?;
    if chunk.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(chunk)
}

async fn answer(stream: &mut Stream) -> io::Result<Vec<u8>> {
    stream.shutdown().await?;
    let mut response = Vec::new();
    in_time(INSTALL, stream.take(ANSWER).read_to_end(&mut response)).await?;
    Ok(response)
}

async fn in_time<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn length(chunk: &[u8]) -> u64 {
    u64::try_from(chunk.len()).unwrap_or(u64::MAX)
}

/// Receives one snapshot at a time; the newest transfer wins.
#[derive(Debug, Default)]
pub(super) struct SnapshotReceiver {
    newest: Mutex<CancellationToken>,
    turns: AsyncMutex<()>,
    /// Snapshot bytes received since this node started.
    pub(super) received: Counter,
}

/// The exclusive permit to receive a snapshot. The next transfer cancels it.
pub(super) struct Turn<'a> {
    received: &'a Counter,
    cancelled: CancellationToken,
    _guard: MutexGuard<'a, ()>,
}

impl SnapshotReceiver {
    /// Cancels the transfer in progress, if any, and waits for it to release its permit.
    ///
    /// # Errors
    /// `Busy` if the previous snapshot is still being installed, or an even newer transfer has started.
    pub(super) async fn enter(&self) -> Result<Turn<'_>, Failure> {
        let cancelled = CancellationToken::new();
        {
            let mut current = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
            let previous = std::mem::replace(&mut *current, cancelled.clone());
            previous.cancel();
        }
        let guard = tokio::select! {
            guard = timeout(SILENCE, self.turns.lock()) => guard.ok(),
            () = cancelled.cancelled() => None,
        };
        let guard =
            guard.ok_or_else(|| Failure::new(Code::Busy, "another snapshot is being installed on this node"))?;
        Ok(Turn { received: &self.received, cancelled, _guard: guard })
    }
}

impl Turn<'_> {
    /// Receives the missing bytes of a snapshot, and returns the file once it is complete and verified. After a
    /// failure, the bytes received so far are retained for the next attempt.
    ///
    /// # Errors
    /// `Corrupt` if the data fails verification, `Unsupported` if this binary is too old for the snapshot, or else the
    /// underlying failure.
    pub(super) async fn receive(
        &self,
        snapshots: &Snapshots,
        incoming: &IncomingSnapshot,
        stream: &mut Stream,
    ) -> Result<SnapshotFile, Failure> {
        let receiving = async {
            let mut part = snapshots.part(&incoming.id).map_err(fault)?;
            self.take_chunks(&mut part, incoming.id.size, stream).await?;
            let meta = incoming.head.meta.clone();
            let finished = tokio::task::spawn_blocking(move || part.finish(&meta)).await.map_err(fault)?;
            finished.map_err(|error| match (error.is_damage(), error.is_of_other_release()) {
                (true, _) => Failure::new(Code::Corrupt, format!("{error}; discarding the received data")),
                (_, true) => Failure::new(Code::Unsupported, error.to_string()),
                _ => Failure::new(Code::Internal, error.to_string()),
            })
        };
        tokio::select! {
            received = receiving => received,
            () = self.cancelled.cancelled() => {
                Err(Failure::new(Code::Unavailable, "superseded by a newer snapshot transfer"))
            }
        }
    }

    async fn take_chunks(&self, part: &mut Partial, size: u64, stream: &mut Stream) -> Result<(), Failure> {
        in_time(SILENCE, stream.write_all(&part.have().to_be_bytes())).await.map_err(fault)?;
        while part.have() < size {
            let mut length = [0; 4];
            let mut checksum = [0; 4];
            in_time(SILENCE, stream.read_exact(&mut length)).await.map_err(fault)?;
            in_time(SILENCE, stream.read_exact(&mut checksum)).await.map_err(fault)?;
            let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
            let remaining = usize::try_from(size - part.have()).unwrap_or(usize::MAX);
            if length == 0 || length > MAX_CHUNK.min(remaining) {
                return Err(corrupt(part, format!("invalid chunk length of {length} bytes")));
            }
            let mut chunk = vec![0; length];
            in_time(SILENCE, stream.read_exact(&mut chunk)).await.map_err(fault)?;
            let expected = u32::from_be_bytes(checksum);
            let actual = crc32fast::hash(&chunk);
            if expected != actual {
                return Err(corrupt(part, format!("a chunk's checksum is {actual:08x} instead of {expected:08x}")));
            }
            self.keep(part, &chunk)?;
        }
        Ok(())
    }

    fn keep(&self, part: &mut Partial, bytes: &[u8]) -> Result<(), Failure> {
        self.received.inc_by(length(bytes));
        part.write(bytes).map_err(fault)
    }
}

/// A snapshot that another node has offered to send.
pub(super) struct IncomingSnapshot {
    pub(super) id: PartialId,
    pub(super) head: SnapshotHead,
}

impl IncomingSnapshot {
    /// # Errors
    /// `Unsupported` if the header cannot be decoded.
    pub(super) fn new(sender: NodeId, encoded_header: &[u8], size: u64, stamp: u64) -> Result<Self, Failure> {
        let header: SnapshotHead = messages::unpack(encoded_header)?;
        let id = PartialId { sender, applied: header.meta.applied, size, stamp };
        Ok(Self { id, head: header })
    }
}

fn corrupt(part: &Partial, reason: String) -> Failure {
    Failure::new(Code::Corrupt, format!("snapshot transfer is corrupt after byte {}: {reason}", part.have()))
}

fn fault(error: impl fmt::Display) -> Failure {
    Failure::unknown(Code::Internal, error.to_string())
}

/// Sends the result to the sender of the snapshot.
pub(super) async fn send_result(from: NodeId, mut stream: Stream, installed: &Installed) {
    // A full disk is logged elsewhere.
    if let Err(failure) = installed
        && failure.code != Code::NoSpace
    {
        tracing::warn!(peer = %from, %failure, "failed to install a snapshot");
    }
    let response = messages::pack(installed);
    if stream.write_all(&response).await.is_err() || stream.shutdown().await.is_err() {
        tracing::debug!(peer = %from, "the snapshot sender disconnected before it got the result");
    }
}
