//! Resumable downloads of archives, files and binaries (docs/internals/decisions/0018-one-download.md).
//!
//! ```text
//! reserve disk space ─▶ file.get from the end of the local file ─▶ verify SHA-256
//!                            ▲ disconnect, new owner, restart │
//!                            └────────────────────────────────┘
//! ```
//!
//! The local file is the only state, so a download may be cancelled at any point. There is no overall timeout.

mod decompress;
mod difference;
mod locks;
mod meter;
mod reference;
mod spool;

pub(crate) use difference::LocalBase;
pub(crate) use locks::DigestLocks;
pub(crate) use spool::{PartialDownload, Spool};

use crate::budget::Budget;
use crate::socket::CurrentSession;
use bytes::Bytes;
use decompress::decompress;
use futures_util::{Stream, TryStreamExt as _};
use longshore_archive::{Hashing, Limits};
use longshore_transport::{Session, stream_failure};
use longshore_wire::file::{FileContent, FileGet};
use longshore_wire::{Code, Digest, Failure, class, encode};
use std::fs::File;
use std::io::{self, BufReader, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncSeekExt as _, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};
use tokio_util::io::ReaderStream;

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A download fails after this many consecutive attempts without progress.
const MAX_ATTEMPTS_WITHOUT_PROGRESS: u32 = 60;
/// A stream that delivers no data for this long is reopened. The timeout is long because the download may be queued
/// behind those of other workers, and pings already detect a dead connection.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Buffer size for reading and writing downloads.
const BUFFER_BYTES: usize = 256 * 1024;

/// The content to download.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DownloadSource {
    /// A file that a caller has uploaded, and its size.
    File(FileContent, u64),
    /// An app's archive, and its size. Control nodes of 0.1.0 omit the size if the archive is needed for a request.
    Archive(Digest, Option<u64>),
}

impl DownloadSource {
    const fn digest(self) -> Digest {
        match self {
            Self::File(content, _) => content.digest,
            Self::Archive(digest, _) => digest,
        }
    }

    const fn size(self) -> Option<u64> {
        match self {
            Self::File(_, size) => Some(size),
            Self::Archive(_, size) => size,
        }
    }
}

/// Downloads files and archives from the control node that manages this worker. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Downloader {
    /// The directory of partial downloads.
    pub(crate) spool: Arc<Spool>,
    pub(crate) meter: meter::Meter,
    session: watch::Receiver<CurrentSession>,
    /// Rate limit for each download, in bytes per second.
    rate_limit: Option<u64>,
}

impl Downloader {
    /// Creates a downloader that stores partial downloads in `dir`.
    pub(crate) fn new(
        dir: PathBuf,
        budget: &Arc<Budget>,
        session: watch::Receiver<CurrentSession>,
        rate_limit: Option<u64>,
    ) -> Self {
        Self { spool: Spool::new(dir, budget), meter: meter::Meter::default(), session, rate_limit }
    }

    /// Downloads the rest of `file` and verifies its digest. Truncates the file on a mismatch.
    ///
    /// # Errors
    /// [`Code::Corrupt`] on a mismatch, or any error of [`Downloader::download_remaining`].
    pub(crate) async fn download_and_verify(
        &self,
        content: FileContent,
        size: u64,
        file: &File,
    ) -> Result<(), Failure> {
        loop {
            let is_resumed = file_len(file)? > 0;
            self.download_remaining(DownloadSource::File(content, size), file).await?;
            let handle = file.try_clone().map_err(disk_failure)?;
            if run_blocking(move || file_digest(&handle).map_err(disk_failure)).await? == content.digest {
                return Ok(());
            }
            file.set_len(0).map_err(disk_failure)?;
            // If the download was resumed, a power failure may have corrupted the earlier part, so start over once.
            if !is_resumed {
                return Err(Failure::new(
                    Code::Corrupt,
                    "checksum mismatch: the file was changed in transit; send it again",
                ));
            }
        }
    }

    /// Appends the missing bytes to `file`, waiting for a session if there is none. The caller verifies the content.
    ///
    /// # Errors
    /// [`Code::NoSpace`] before any transfer starts, or the error that prevents the control nodes from serving the
    /// content.
    pub(crate) async fn download_remaining(&self, source: DownloadSource, file: &File) -> Result<(), Failure> {
        self.reserve_space(file, source.size().unwrap_or(0)).await?;
        let mut attempts = 0;
        loop {
            let offset = file_len(file)?;
            if source.size().is_some_and(|size| offset >= size) {
                return Ok(());
            }
            let Err(failure) = self.download_once(source, file, offset).await else { return Ok(()) };
            attempts = if file_len(file)? > offset { 0 } else { attempts + 1 };
            if !is_retryable(failure.code) || attempts >= MAX_ATTEMPTS_WITHOUT_PROGRESS {
                return Err(failure);
            }
            tracing::debug!(%failure, ?source, "download interrupted; resuming");
            sleep(RETRY_DELAY).await;
        }
    }

    /// Preallocates disk space so that `file` can grow to `size` bytes.
    async fn reserve_space(&self, file: &File, size: u64) -> Result<(), Failure> {
        let spool = Arc::clone(&self.spool);
        let file = file.try_clone().map_err(disk_failure)?;
        run_blocking(move || spool.reserve(&file, size)).await
    }

    /// Downloads as much as possible over one session.
    async fn download_once(&self, source: DownloadSource, file: &File, offset: u64) -> Result<(), Failure> {
        // Holding the session keeps it open for the whole transfer, even if the owner changes.
        let session = self.wait_for_session().await?;
        let content = self.content(source, &session);
        let request = encode(&FileGet { content, offset, xz: true });
        let compressed = self.meter.count(source.digest(), session.open(class::FILE_GET_ZSTD, request).await?);
        let stream =
            timeout(STALL_TIMEOUT, decompress(compressed)).await.map_err(stall_failure)?.map_err(read_failure)?;
        let chunks = ReaderStream::with_capacity(stream, BUFFER_BYTES).map_ok(|bytes| Chunk { hole: 0, bytes });
        copy_to_file(chunks, file, offset, source.size()).await
    }

    /// Returns what to request over `session`, with this worker's rate limit.
    fn content(&self, source: DownloadSource, session: &Session) -> FileContent {
        let content = match source {
            DownloadSource::File(content, _) => content,
            DownloadSource::Archive(digest, _) => FileContent { digest, holder: session.peer().node, rate: None },
        };
        FileContent { rate: content.rate.into_iter().chain(self.rate_limit).min(), ..content }
    }

    async fn wait_for_session(&self) -> Result<Session, Failure> {
        let stopping = |_| Failure::new(Code::Internal, "this worker is stopping");
        let is_live = |session: &CurrentSession| session.as_ref().is_ok_and(|session| !session.is_closed());
        let live = self.session.clone().wait_for(is_live).await.map_err(stopping)?.clone();
        live.map_err(|reason| Failure::new(Code::NotConnected, reason))
    }
}

/// The next bytes of a download, and the size of the hole before them.
struct Chunk {
    hole: u64,
    bytes: Bytes,
}

/// Copies a stream into a file, starting at `offset`.
async fn copy_to_file(
    mut chunks: impl Stream<Item = io::Result<Chunk>> + Unpin,
    file: &File,
    mut offset: u64,
    size: Option<u64>,
) -> Result<(), Failure> {
    let mut out = tokio::fs::File::from_std(file.try_clone().map_err(disk_failure)?);
    out.seek(SeekFrom::Start(offset)).await.map_err(disk_failure)?;
    let max_bytes = size.unwrap_or(Limits::default().max_bytes);
    let copy = async {
        loop {
            let chunk =
                timeout(STALL_TIMEOUT, chunks.try_next()).await.map_err(stall_failure)?.map_err(read_failure)?;
            offset += chunk.as_ref().map_or(0, |chunk| chunk.hole + chunk.bytes.len() as u64);
            if offset > max_bytes || (chunk.is_none() && size.is_some_and(|size| offset < size)) {
                return Err(Failure::new(
                    Code::Corrupt,
                    "the download's size differs from the announced size; send the file again",
                ));
            }
            let Some(Chunk { hole, bytes }) = chunk else { return Ok(()) };
            if hole > 0 {
                out.seek(SeekFrom::Start(offset - bytes.len() as u64)).await.map_err(disk_failure)?;
            }
            out.write_all(&bytes).await.map_err(disk_failure)?;
        }
    };
    let copy_result = copy.await;
    let result = out.flush().await.map_err(disk_failure).and(copy_result);
    if result.as_ref().is_err_and(|failure| matches!(failure.code, Code::Corrupt | Code::NoSpace)) {
        file.set_len(0).map_err(disk_failure)?;
    }
    result
}

/// Computes the SHA-256 of a whole file. Blocking.
pub(crate) fn file_digest(mut file: &File) -> io::Result<Digest> {
    file.rewind()?;
    let mut hash = Hashing::new(io::sink());
    io::copy(&mut BufReader::with_capacity(BUFFER_BYTES, file), &mut hash)?;
    Ok(hash.finish().0)
}

/// Runs file I/O on a blocking thread.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let panicked = |_| Err(Failure::unknown(Code::Internal, "a file operation panicked"));
    longshore_spawn::spawn_blocking(work).await.unwrap_or_else(panicked)
}

/// Converts a local disk error to a [`Failure`].
pub(crate) fn disk_failure(error: io::Error) -> Failure {
    let code = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Code::NoSpace,
        _ => Code::Internal,
    };
    Failure::new(code, format!("cannot write the download: {error}"))
}

fn file_len(file: &File) -> Result<u64, Failure> {
    Ok(file.metadata().map_err(disk_failure)?.len())
}

/// Whether a download that failed with this code may succeed on another attempt.
const fn is_retryable(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::NotConnected | Code::NotOwner | Code::Busy | Code::Timeout)
}

fn stall_failure(_: Elapsed) -> Failure {
    Failure::new(Code::Timeout, "download stalled: no data from the control node")
}

fn read_failure(error: io::Error) -> Failure {
    let connection_lost =
        || Failure::new(Code::Unavailable, format!("lost the connection to the control node: {error}"));
    stream_failure(&error).cloned().unwrap_or_else(connection_lost)
}
