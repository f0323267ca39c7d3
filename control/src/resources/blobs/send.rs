//! Sends a file over a stream.

use bytes::{Bytes, BytesMut};
use longshore_spawn::spawn_blocking;
use longshore_transport::{Stream, stream_failure};
use longshore_wire::{Code, Failure};
use std::io::{self, SeekFrom};
use std::path::Path;
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

/// Bytes read from the file at a time, without compression.
const BLOCK_BYTES: usize = 64 * 1024;
/// Uncompressed bytes per Zstandard frame. Frames are independent, so a stalled transfer holds no compressor.
const ZSTD_FRAME_BYTES: usize = 256 * 1024;
/// Limits concurrent compression, so that a transfer to a thousand workers leaves CPU time for Raft.
pub(crate) static COMPRESSION_PERMITS: Semaphore = Semaphore::const_new(1);
/// A transfer fails if the receiver reads nothing for this long. On a slow link, the flow-control window opens only
/// every few minutes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(600);
/// Time for the last window to arrive, and for the receiver to unpack and sync the archive.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1800);

/// Sends a file and waits until the receiver has stored it. The receiver closes the stream on success, and resets it
/// on failure.
///
/// # Errors
/// The receiver's failure, or a connection failure.
pub(crate) async fn push_file(path: &Path, mut stream: Stream) -> Result<(), Failure> {
    send_file(path, &mut stream).await?;
    match timeout(CONFIRM_TIMEOUT, stream.read_u8()).await {
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        Ok(Err(error)) => Err(transfer_failure(&error)),
        Ok(Ok(_)) => {
            Err(Failure::unknown(Code::Internal, "archive transfer failed: the receiver sent an unexpected response"))
        }
        Err(_) => Err(Failure::unknown(Code::Timeout, "timed out waiting for the receiver to store the archive")),
    }
}

/// Sends a whole file and closes the write side of the stream.
///
/// # Errors
/// If the file cannot be read, or the receiver stops reading.
pub(crate) async fn send_file(path: &Path, stream: &mut Stream) -> Result<(), Failure> {
    send_file_with(path, &SendOptions::default(), stream).await
}

/// Where a transfer starts, and how it is throttled and compressed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SendOptions {
    /// The position in the file of the first byte to send.
    pub(crate) offset: u64,
    /// The rate limit in bytes per second, after compression.
    pub(crate) rate: Option<u64>,
    /// Whether the data is sent as Zstandard frames.
    pub(crate) zstd: bool,
    /// Whether the receiver also accepts an xz stream instead.
    pub(crate) xz: bool,
}

/// Sends a file from the given offset, and closes the write side of the stream.
///
/// # Errors
/// As [`send_file`].
pub(crate) async fn send_file_with(path: &Path, options: &SendOptions, stream: &mut Stream) -> Result<(), Failure> {
    let read_failure = |error: io::Error| Failure::new(Code::Internal, format!("{}: {error}", path.display()));
    let mut file = File::open(path).await.map_err(read_failure)?;
    file.seek(SeekFrom::Start(options.offset)).await.map_err(read_failure)?;
    // The rate may come from a worker, and a rate of 0 would never finish.
    let rate = options.rate.map(|rate| rate.max(1));
    let max_block_bytes = if options.zstd { ZSTD_FRAME_BYTES } else { BLOCK_BYTES };
    // With a low rate, smaller blocks ensure that the receiver gets some data every second.
    let block_bytes = match rate {
        Some(rate) => usize::try_from(rate).unwrap_or(usize::MAX).clamp(1, max_block_bytes),
        None => max_block_bytes,
    };
    let mut next_send_at = Instant::now();
    loop {
        let mut block = BytesMut::with_capacity(block_bytes);
        if (&mut file).take(block_bytes as u64).read_buf(&mut block).await.map_err(read_failure)? == 0 {
            return with_write_timeout(stream.shutdown()).await;
        }
        let block = if options.zstd { compress(block).await.map_err(read_failure)? } else { block.freeze() };
        if let Some(rate) = rate {
            sleep_until(next_send_at).await;
            next_send_at = next_send_at.max(Instant::now()) + Duration::from_secs_f64(block.len() as f64 / rate as f64);
        }
        with_write_timeout(stream.send(block)).await?;
    }
}

async fn compress(block: BytesMut) -> io::Result<Bytes> {
    let _permit = COMPRESSION_PERMITS.acquire().await;
    Ok(spawn_blocking(move || zstd::bulk::compress(&block, zstd::DEFAULT_COMPRESSION_LEVEL)).await??.into())
}

async fn with_write_timeout(write: impl Future<Output = io::Result<()>>) -> Result<(), Failure> {
    match timeout(WRITE_TIMEOUT, write).await {
        Ok(result) => result.map_err(|error| transfer_failure(&error)),
        Err(_) => Err(Failure::new(Code::Timeout, "file transfer timed out: the receiver has stopped reading")),
    }
}

fn transfer_failure(error: &io::Error) -> Failure {
    match stream_failure(error) {
        Some(failure) => failure.clone(),
        None => Failure::unknown(Code::Unavailable, format!("the file transfer was interrupted: {error}")),
    }
}
