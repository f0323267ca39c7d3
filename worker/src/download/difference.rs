//! Downloads content as its difference from an older version on this worker (docs/internals/decisions/0038-differences.md).
//!
//! The rebuilt bytes are appended to the same file as those of a whole download, so either can continue the other.

use super::{
    BUFFER_BYTES, Chunk, DownloadSource, Downloader, MAX_ATTEMPTS_WITHOUT_PROGRESS, RETRY_DELAY, STALL_TIMEOUT,
    copy_to_file, file_digest, file_len, is_retryable, read_failure, reference, stall_failure,
};
use bytes::Bytes;
use longshore_delta::{Base, DecodeError, Output, PIECE_BYTES, decode};
use longshore_spawn::spawn_blocking;
use longshore_wire::file::DeltaGet;
use longshore_wire::{Code, Digest, Failure, class, encode};
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::PathBuf;
use tokio::io::AsyncReadExt as _;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// A piece whose base is damaged is requested without it. After this many the rest is downloaded whole, because each
/// costs a new stream, and the data that was in flight.
const MAX_DAMAGED_PIECES: u32 = 8;
/// Buffers between the decoder and the file. When they are full, the decoder waits.
const QUEUED_BUFFERS: usize = 2;

/// An older version that this worker offers as the base of a difference.
#[derive(Clone)]
pub(crate) struct LocalBase {
    pub(crate) digest: Digest,
    pub(crate) path: PathBuf,
    /// Opens `path`. Blocks.
    pub(crate) open: fn(PathBuf) -> io::Result<Box<dyn Base>>,
    /// Whether it stays until the download is unpacked, so that the download may [refer](reference) to it.
    pub(crate) is_in_use: bool,
}

impl LocalBase {
    /// Hashes a file that is a base as it is. Returns `None` if it is unreadable. Blocks.
    pub(crate) fn file(path: PathBuf) -> Option<Self> {
        let digest = file_digest(&File::open(&path).ok()?).ok()?;
        Some(Self { digest, path, open: |path| Ok(Box::new(File::open(path)?)), is_in_use: false })
    }
}

/// How one stream has ended, unless it failed.
enum Outcome {
    Complete,
    /// The base is damaged where the next piece needs it.
    DamagedPiece,
    /// The base with this digest cannot be opened.
    UnusableBase(Digest),
}

impl Downloader {
    /// Appends the missing bytes to `file` from a difference, and returns whether the file is complete. If not, the
    /// caller downloads the rest whole. The caller verifies the content.
    ///
    /// # Errors
    /// [`Code::NoSpace`], or a disk error.
    pub(crate) async fn try_difference(
        &self,
        source: DownloadSource,
        bases: Vec<LocalBase>,
        file: &File,
    ) -> Result<bool, Failure> {
        if bases.is_empty() {
            return Ok(false);
        }
        self.reserve_space(file, source.size().unwrap_or(0)).await?;
        if let Err(failure) = self.download_difference(source, bases, file).await {
            tracing::info!(digest = %source.digest(), %failure, "no difference is available; downloading the rest whole");
            return Ok(false);
        }
        Ok(true)
    }

    async fn download_difference(
        &self,
        source: DownloadSource,
        mut bases: Vec<LocalBase>,
        file: &File,
    ) -> Result<(), Failure> {
        let mut attempts = 0;
        let mut damaged_pieces = 0;
        let mut damaged_at = None;
        while !bases.is_empty() && damaged_pieces <= MAX_DAMAGED_PIECES {
            let offset = file_len(file)?;
            match self.difference_once(source, &bases, file, damaged_at).await {
                Ok(Outcome::Complete) => return Ok(()),
                Ok(Outcome::UnusableBase(digest)) => bases.retain(|base| base.digest != digest),
                Ok(Outcome::DamagedPiece) => {
                    damaged_pieces += 1;
                    damaged_at = Some(file_len(file)?);
                }
                Err(failure) => {
                    attempts = if file_len(file)? > offset { 0 } else { attempts + 1 };
                    if !is_retryable(failure.code) || attempts >= MAX_ATTEMPTS_WITHOUT_PROGRESS {
                        return Err(failure);
                    }
                    tracing::debug!(%failure, ?source, "download of a difference interrupted; resuming");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
        Err(Failure::new(Code::Corrupt, "the older version on this worker is damaged"))
    }

    /// Rebuilds as much as possible from one stream. `damaged_at` is the offset of the last piece with a damaged base.
    async fn difference_once(
        &self,
        source: DownloadSource,
        bases: &[LocalBase],
        file: &File,
        damaged_at: Option<u64>,
    ) -> Result<Outcome, Failure> {
        let session = self.wait_for_session().await?;
        let offset = file_len(file)?;
        let request = DeltaGet {
            content: self.content(source, &session),
            offset,
            bases: bases.iter().map(|base| base.digest).collect(),
            base_damaged: damaged_at == Some(offset),
        };
        let mut stream =
            self.meter.count(source.digest(), session.open(class::FILE_GET_DELTA, encode(&request)).await?);
        let mut chosen = Digest([0; 32]);
        timeout(STALL_TIMEOUT, stream.read_exact(&mut chosen.0)).await.map_err(stall_failure)?.map_err(read_failure)?;
        let unknown = || Failure::new(Code::Invalid, "the control node chose a base that this worker did not offer");
        let base = bases.iter().find(|base| base.digest == chosen).ok_or_else(unknown)?.clone();
        // The decoder never touches the file, so that nothing is written after this future is dropped.
        let (sender, mut receiver) = mpsc::channel(QUEUED_BUFFERS);
        let decoder = spawn_blocking(move || rebuild(Box::new(stream), base, (source.digest(), offset), &sender));
        let rebuilt = futures_util::stream::poll_fn(move |context| receiver.poll_recv(context));
        let copied = copy_to_file(rebuilt, file, offset, source.size()).await;
        match decoder.await.map_err(|_| Failure::new(Code::Internal, "the decoder panicked"))? {
            Ok(Outcome::Complete) => copied.map(|()| Outcome::Complete),
            // The copy has failed first, and its failure says why.
            Err(DecodeError::Io(error)) if error.kind() == io::ErrorKind::WriteZero => {
                copied.map(|()| Outcome::Complete)
            }
            Err(DecodeError::Io(error)) if error.kind() == io::ErrorKind::ConnectionAborted => {
                Err(read_failure(error.downcast().unwrap_or_else(|error| error)))
            }
            Err(error) => Err(Failure::new(Code::Invalid, error.to_string())),
            Ok(outcome) => Ok(outcome),
        }
    }
}

type Stream = Box<dyn tokio::io::AsyncRead + Unpin + Send>;
type RebuiltSender = mpsc::Sender<io::Result<Chunk>>;

/// Decodes a stream into `output`, which ends with an error unless the target is complete. Blocks.
fn rebuild(
    stream: Stream,
    base: LocalBase,
    (digest, offset): (Digest, u64),
    output: &RebuiltSender,
) -> Result<Outcome, DecodeError> {
    let input = BufReader::new(BlockingInput { stream, output });
    let mut out = BlockingOutput { output, offset, digest, lasting_base: base.is_in_use.then_some(base.digest) };
    let outcome = match (base.open)(base.path).map(|opened| decode(input, &*opened, offset, &mut out)) {
        Ok(Ok(())) => return Ok(Outcome::Complete),
        Ok(Err(DecodeError::DamagedBase)) => Ok(Outcome::DamagedPiece),
        Ok(Err(error)) => Err(error),
        Err(_) => Ok(Outcome::UnusableBase(base.digest)),
    };
    // A clean end would count as a wrong size, and discard the download.
    let _ = output.blocking_send(Err(io::Error::other("the difference is incomplete")));
    outcome
}

/// Reads a stream on a blocking thread. The stream's errors are wrapped in `ConnectionAborted`, which tells them from
/// those of Zstandard. Fails with `WriteZero` as soon as nobody reads the output.
struct BlockingInput<'a> {
    stream: Stream,
    output: &'a RebuiltSender,
}

impl Read for BlockingInput<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Handle::current().block_on(async {
            tokio::select! {
                read = self.stream.read(buffer) => read.map_err(|error| io::Error::new(io::ErrorKind::ConnectionAborted, error)),
                () = self.output.closed() => Err(io::ErrorKind::WriteZero.into()),
            }
        })
    }
}

struct BlockingOutput<'a> {
    output: &'a RebuiltSender,
    offset: u64,
    /// Of the download.
    digest: Digest,
    /// Set if the download may refer to its base.
    lasting_base: Option<Digest>,
}

impl BlockingOutput<'_> {
    fn send(&mut self, hole: u64, bytes: Bytes) -> io::Result<()> {
        self.offset += hole + bytes.len() as u64;
        self.output.blocking_send(Ok(Chunk { hole, bytes })).map_err(|_| io::ErrorKind::WriteZero.into())
    }
}

impl Write for BlockingOutput<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(BUFFER_BYTES)];
        self.send(0, Bytes::copy_from_slice(bytes)).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Output for BlockingOutput<'_> {
    fn write_copy(&mut self, piece: &[u8], in_base: u64) -> io::Result<()> {
        match self.lasting_base {
            Some(base) if piece.len() == PIECE_BYTES && self.offset.is_multiple_of(PIECE_BYTES as u64) => {
                self.send(reference::HOLE_BYTES, reference::encode(self.digest, base, in_base).into())
            }
            _ => self.write_all(piece),
        }
    }
}
