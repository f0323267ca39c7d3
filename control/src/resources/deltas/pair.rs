//! The encoded pieces of one base and one target. They are stored in an unnamed file, which no crash leaves behind.

use super::{DeltaFiles, Deltas};
use crate::resources::blobs::COMPRESSION_PERMITS;
use longshore_archive::parts;
use longshore_delta::{Index, PIECE_BYTES, encode_piece, encode_plain_piece, trim_piece};
use longshore_spawn::spawn_blocking;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::{Mutex, OnceCell, Semaphore};
use ulid::Ulid;

/// A download that resumes inside a piece gets all of it again if it is at most this large, which saves encoding.
const MAX_RESENT_BYTES: u64 = 32 * 1024;
/// An index may take a minute, for which other downloads must not wait, so it does not count as compression.
static INDEX_PERMITS: Semaphore = Semaphore::const_new(1);

#[derive(Debug)]
pub(super) struct Pair {
    base: File,
    base_size: usize,
    target: File,
    target_size: usize,
    /// Only downloads that have had to encode a piece keep the index alive.
    index: Mutex<Weak<Index>>,
    pieces: Vec<OnceCell<StoredPiece>>,
    cache: Arc<File>,
    cached_bytes: AtomicU64,
}

/// An encoded piece on disk.
#[derive(Debug, Clone)]
pub(super) struct StoredPiece {
    file: Arc<File>,
    offset: u64,
    pub(super) size: u64,
}

/// One download's access to the pieces of a pair.
pub(super) struct PieceReader<'a> {
    deltas: &'a Deltas,
    pair: Arc<Pair>,
    index: Option<Arc<Index>>,
}

impl Pair {
    pub(super) fn open(files: &DeltaFiles<'_>, dir: &Path) -> io::Result<Self> {
        let size = |file: &File| usize::try_from(file.metadata()?.len()).map_err(io::Error::other);
        let base = File::open(files.base)?;
        let target = File::open(files.target)?;
        let target_size = size(&target)?;
        Ok(Self {
            base_size: size(&base)?,
            base,
            target,
            target_size,
            index: Mutex::default(),
            pieces: vec![OnceCell::new(); target_size.div_ceil(PIECE_BYTES)],
            cache: unnamed_file(dir)?,
            cached_bytes: AtomicU64::new(0),
        })
    }

    pub(super) fn target_size(&self) -> u64 {
        self.target_size as u64
    }

    pub(super) fn cached_bytes(&self) -> u64 {
        self.cached_bytes.load(Ordering::Relaxed)
    }

    /// The end of the piece that contains `offset`.
    pub(super) fn piece_end(&self, offset: u64) -> u64 {
        (offset + 1).next_multiple_of(PIECE_BYTES as u64).min(self.target_size())
    }

    /// Blocks.
    fn build_index(&self) -> io::Result<Index> {
        // A binary has no parts.
        let list = |file| parts::list(file).map(|(_, parts)| parts).unwrap_or_default();
        Index::with_parts(&self.base, (self.base_size, &list(&self.base)), (self.target_size, &list(&self.target)))
    }

    /// Reads the target from `offset` to the end of that piece. Blocks.
    fn content(&self, offset: u64) -> io::Result<Vec<u8>> {
        let mut content = vec![0; (self.piece_end(offset) - offset) as usize];
        self.target.read_exact_at(&mut content, offset)?;
        Ok(content)
    }
}

impl StoredPiece {
    pub(super) async fn read(&self, start: u64, size: u64) -> io::Result<Vec<u8>> {
        let piece = self.clone();
        spawn_blocking(move || piece.read_blocking(start, size)).await?
    }

    fn read_blocking(&self, start: u64, size: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; size as usize];
        self.file.read_exact_at(&mut bytes, self.offset + start)?;
        Ok(bytes)
    }
}

impl<'a> PieceReader<'a> {
    pub(super) const fn new(deltas: &'a Deltas, pair: Arc<Pair>) -> Self {
        Self { deltas, pair, index: None }
    }

    /// Returns a piece that contains `offset`, which must be inside the target.
    pub(super) async fn piece(&mut self, offset: u64) -> io::Result<StoredPiece> {
        let pair = Arc::clone(&self.pair);
        let number = offset as usize / PIECE_BYTES;
        let start = (number * PIECE_BYTES) as u64;
        let piece = pair.pieces[number].get_or_try_init(|| self.encode_and_cache(start)).await?.clone();
        if offset == start || piece.size <= MAX_RESENT_BYTES {
            return Ok(piece);
        }
        // Sending a large piece again might never finish on a link that often fails.
        self.encode_uncached(move || {
            trim_piece(&pair.base, &piece.read_blocking(0, piece.size)?, offset as usize, &pair.content(offset)?)
        })
        .await
    }

    /// Returns a piece that starts at `offset`, and needs no base.
    pub(super) async fn plain_piece(&self, offset: u64) -> io::Result<StoredPiece> {
        let pair = Arc::clone(&self.pair);
        self.encode_uncached(move || encode_plain_piece(offset as usize, &pair.content(offset)?)).await
    }

    async fn encode_and_cache(&mut self, start: u64) -> io::Result<StoredPiece> {
        let index = self.index().await?;
        let pair = Arc::clone(&self.pair);
        let bytes =
            self.encode(move || encode_piece(&pair.base, &index, start as usize, &pair.content(start)?)).await?;
        let offset = self.pair.cached_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        store(Arc::clone(&self.pair.cache), offset, bytes).await
    }

    /// Encodes a piece for this download alone. It goes to disk too, because a slow worker holds it for minutes.
    async fn encode_uncached(
        &self,
        encode: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static,
    ) -> io::Result<StoredPiece> {
        let bytes = self.encode(encode).await?;
        store(unnamed_file(&self.deltas.dir)?, 0, bytes).await
    }

    /// Runs an encoder, and makes room for its result.
    async fn encode(&self, encode: impl FnOnce() -> io::Result<Vec<u8>> + Send + 'static) -> io::Result<Vec<u8>> {
        let permit = COMPRESSION_PERMITS.acquire().await;
        let bytes = spawn_blocking(encode).await??;
        drop(permit);
        self.deltas.encoded_pieces.inc();
        if !self.deltas.make_room(bytes.len() as u64) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "no space to cache a difference"));
        }
        Ok(bytes)
    }

    /// Returns the index of the base, which is built unless another download holds it.
    async fn index(&mut self) -> io::Result<Arc<Index>> {
        let mut shared = self.pair.index.lock().await;
        let index = match shared.upgrade() {
            Some(index) => index,
            None => {
                let pair = Arc::clone(&self.pair);
                let _permit = INDEX_PERMITS.acquire().await;
                Arc::new(spawn_blocking(move || pair.build_index()).await??)
            }
        };
        *shared = Arc::downgrade(&index);
        self.index = Some(Arc::clone(&index));
        Ok(index)
    }
}

async fn store(file: Arc<File>, offset: u64, bytes: Vec<u8>) -> io::Result<StoredPiece> {
    let piece = StoredPiece { file, offset, size: bytes.len() as u64 };
    spawn_blocking(move || piece.file.write_all_at(&bytes, offset).map(|()| piece)).await?
}

fn unnamed_file(dir: &Path) -> io::Result<Arc<File>> {
    let path = dir.join(format!("delta-{}", Ulid::generate()));
    let file = File::create_new(&path)?;
    fs::remove_file(path)?;
    Ok(Arc::new(file))
}
