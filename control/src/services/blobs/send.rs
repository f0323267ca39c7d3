//! Sends a file over a stream.

use bytes::{Bytes, BytesMut};
use longshore_transport::{Stream, failure_of};
use longshore_wire::{Code, Failure};
use std::io::{self, SeekFrom};
use std::path::Path;
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until, timeout};

/// Bytes read from the file at a time.
const BLOCK: usize = 64 * 1024;
/// Bytes in a Zstandard frame. Each frame is compressed alone, so a waiting transfer holds no compressor.
const FRAME: usize = 256 * 1024;
/// A transfer to a thousand workers must leave CPUs for Raft.
pub(crate) static COMPRESSORS: Semaphore = Semaphore::const_new(1);
/// A receiver that takes nothing for this long has gone. On a slow line, its window opens only every few minutes.
const IDLE: Duration = Duration::from_secs(600);
/// Time for the last window to arrive, and for the receiver to unpack and sync the archive.
const STORE: Duration = Duration::from_secs(1800);

/// Sends a file, and waits until the receiver has stored it: it finishes then, and otherwise resets the stream.
///
/// # Errors
/// The receiver's failure, or that of the way to it.
pub(crate) async fn push_file(path: &Path, mut stream: Stream) -> Result<(), Failure> {
    send_file(path, &mut stream).await?;
    match timeout(STORE, stream.read_u8()).await {
        Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        Ok(Err(error)) => Err(broken(&error)),
        Ok(Ok(_)) => Err(Failure::unknown(Code::Internal, "the receiver sent an unexpected answer")),
        Err(_) => Err(Failure::unknown(Code::Timeout, "the receiver does not confirm that it has stored the archive")),
    }
}

/// Sends a file and finishes.
///
/// # Errors
/// When the file cannot be read, or the receiver takes nothing.
pub(crate) async fn send_file(path: &Path, stream: &mut Stream) -> Result<(), Failure> {
    send_part(path, &Part::default(), stream).await
}

/// What is sent of a file, and how.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Part {
    /// From this byte on.
    pub(crate) offset: u64,
    /// Most bytes a second, before compression.
    pub(crate) rate: Option<u64>,
    /// Whether it is sent as Zstandard frames.
    pub(crate) zstd: bool,
    /// Whether the receiver takes an xz stream instead.
    pub(crate) xz: bool,
}

/// Sends a part of a file and finishes.
///
/// # Errors
/// As [`send_file`].
pub(crate) async fn send_part(path: &Path, part: &Part, stream: &mut Stream) -> Result<(), Failure> {
    let unreadable = |error: io::Error| Failure::new(Code::Internal, format!("{}: {error}", path.display()));
    let mut file = File::open(path).await.map_err(unreadable)?;
    file.seek(SeekFrom::Start(part.offset)).await.map_err(unreadable)?;
    // A slow one gets a little every second. Workers name the rate, too: 0 would last forever.
    let rate = part.rate.map(|rate| rate.max(1));
    let most = if part.zstd { FRAME } else { BLOCK };
    let most = rate.map_or(most, |rate| usize::try_from(rate).unwrap_or(usize::MAX).clamp(1, most));
    let mut next = Instant::now();
    loop {
        let mut block = BytesMut::with_capacity(most);
        if (&mut file).take(most as u64).read_buf(&mut block).await.map_err(unreadable)? == 0 {
            return in_time(stream.shutdown()).await;
        }
        if let Some(rate) = rate {
            sleep_until(next).await;
            next = next.max(Instant::now()) + Duration::from_secs_f64(block.len() as f64 / rate as f64);
        }
        let block = if part.zstd { compress(block).await.map_err(unreadable)? } else { block.freeze() };
        in_time(stream.send(block)).await?;
    }
}

async fn compress(block: BytesMut) -> io::Result<Bytes> {
    let _turn = COMPRESSORS.acquire().await;
    Ok(spawn_blocking(move || zstd::bulk::compress(&block, zstd::DEFAULT_COMPRESSION_LEVEL)).await??.into())
}

async fn in_time(write: impl Future<Output = io::Result<()>>) -> Result<(), Failure> {
    match timeout(IDLE, write).await {
        Ok(result) => result.map_err(|error| broken(&error)),
        Err(_) => Err(Failure::new(Code::Timeout, "the receiver takes no more bytes")),
    }
}

fn broken(error: &io::Error) -> Failure {
    let lost = || Failure::unknown(Code::Unavailable, format!("the transfer broke off: {error}"));
    failure_of(error).cloned().unwrap_or_else(lost)
}
