//! Sends workers the difference between a file and an older version that they have, and caches the encoding
//! (docs/internals/decisions/0038-differences.md).
//!
//! A piece is encoded when the first worker asks for it, so no download waits for a whole encoding. Any failure makes
//! the worker download the rest whole.

mod pair;

use super::upload::disk_failure;
use longshore_storage::DiskSpace;
use longshore_transport::Stream;
use longshore_wire::file::DeltaGet;
use longshore_wire::{Code, Digest, Failure};
use pair::{Pair, PieceReader, StoredPiece};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep_until, timeout};

/// The disk space for all cached pieces. One difference may be as large as its archive.
const MAX_CACHE_BYTES: u64 = 8 << 30;
/// Each pair holds three file descriptors, and an index of up to 8 MiB while it is being encoded.
const MAX_PAIRS: usize = 32;
/// A pair is dropped when no download has used it for this long, which also frees files that were removed meanwhile.
/// It outlasts the gap between two waves of a rollout.
const PAIR_TTL: Duration = Duration::from_secs(300);
/// A transfer fails if the worker reads nothing for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(600);
/// Bytes read from the cache and sent at a time.
const BLOCK_BYTES: u64 = 64 * 1024;
/// An unchanged piece is smaller than the headers of its packet, so pieces are collected for this long.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(100);

/// The cached pairs by the digests of base and target, each with the time of its last use.
type Pairs = HashMap<(Digest, Digest), (Arc<Pair>, Instant)>;

/// The cache of encoded differences.
#[derive(Debug)]
pub(crate) struct Deltas {
    /// Where the cache's unnamed files are created.
    dir: PathBuf,
    disk: DiskSpace,
    pairs: Mutex<Pairs>,
    sent_bytes: Counter,
    saved_bytes: Counter,
    encoded_pieces: Counter,
}

/// This node's copies of the file that a worker has, and of the one that it wants.
pub(crate) struct DeltaFiles<'a> {
    pub(crate) base_digest: Digest,
    pub(crate) base: &'a Path,
    pub(crate) target: &'a Path,
}

impl Deltas {
    pub(super) fn new(dir: PathBuf, disk: DiskSpace) -> Self {
        Self {
            dir,
            disk,
            pairs: Mutex::default(),
            sent_bytes: Counter::default(),
            saved_bytes: Counter::default(),
            encoded_pieces: Counter::default(),
        }
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let counters = [
            ("longshore_delta_sent_bytes", "Bytes of differences sent to workers", &self.sent_bytes),
            (
                "longshore_delta_saved_bytes",
                "Uncompressed bytes that workers rebuilt from differences, less the bytes sent",
                &self.saved_bytes,
            ),
            ("longshore_delta_encoded_pieces", "Pieces of 1 MiB encoded as differences", &self.encoded_pieces),
        ];
        for (name, help, counter) in counters {
            registry.register(name, help, counter.clone());
        }
    }

    /// Sends the base's digest, and then the pieces from the requested offset on.
    ///
    /// # Errors
    /// If the cache is full, a file cannot be read, or the worker stops reading.
    pub(crate) async fn send(
        &self,
        files: DeltaFiles<'_>,
        request: &DeltaGet,
        stream: &mut Stream,
    ) -> Result<(), Failure> {
        let key = (files.base_digest, request.content.digest);
        let pair = self.pair(key, &files)?;
        with_write_timeout(stream.write_all(&files.base_digest.0)).await?;
        let mut reader = PieceReader::new(self, Arc::clone(&pair));
        let (rate, now) = (request.content.rate.map(|rate| rate.max(1)), Instant::now());
        let mut sender = BlockSender { stream, rate, block: Vec::new(), next_send_at: now };
        let mut offset = request.offset;
        while offset < pair.target_size() {
            let piece = if request.base_damaged && offset == request.offset {
                reader.plain_piece(offset).await
            } else {
                reader.piece(offset).await
            };
            let piece = piece.map_err(|error| disk_failure(&self.dir, &error))?;
            self.send_piece(&piece, &mut sender).await?;
            let end = pair.piece_end(offset);
            self.saved_bytes.inc_by((end - offset).saturating_sub(piece.size));
            offset = end;
        }
        sender.flush().await?;
        with_write_timeout(stream.shutdown()).await
    }

    async fn send_piece(&self, piece: &StoredPiece, sender: &mut BlockSender<'_>) -> Result<(), Failure> {
        // With a low rate, smaller blocks ensure that the worker gets some data every second.
        let block_bytes = sender.rate.map_or(BLOCK_BYTES, |rate| rate.min(BLOCK_BYTES));
        for start in (0..piece.size).step_by(block_bytes as usize) {
            let size = block_bytes.min(piece.size - start);
            let block = piece.read(start, size).await.map_err(|error| disk_failure(&self.dir, &error))?;
            sender.block.extend(block);
            if sender.block.len() as u64 >= block_bytes || sender.next_send_at.elapsed() >= MAX_BATCH_DELAY {
                sender.flush().await?;
            }
            self.sent_bytes.inc_by(size);
        }
        Ok(())
    }

    /// Returns the cache entry of a pair, creating it if necessary.
    fn pair(&self, key: (Digest, Digest), files: &DeltaFiles<'_>) -> Result<Arc<Pair>, Failure> {
        let mut pairs = self.pairs();
        if let Some((pair, last_used)) = pairs.get_mut(&key) {
            *last_used = Instant::now();
            return Ok(Arc::clone(pair));
        }
        if pairs.len() >= MAX_PAIRS && !evict_oldest(&mut pairs) {
            return Err(Failure::new(Code::Internal, "too many differences are being sent"));
        }
        let pair = Arc::new(Pair::open(files, &self.dir).map_err(|error| disk_failure(files.base, &error))?);
        pairs.insert(key, (Arc::clone(&pair), Instant::now()));
        Ok(pair)
    }

    /// Evicts unused pairs until `bytes` more fit into the cache and on the disk. Returns whether they do.
    fn make_room(&self, bytes: u64) -> bool {
        let mut pairs = self.pairs();
        loop {
            let cached: u64 = pairs.values().map(|(pair, _)| pair.cached_bytes()).sum();
            if cached + bytes <= MAX_CACHE_BYTES && self.disk.fits(bytes) {
                return true;
            }
            if !evict_oldest(&mut pairs) {
                return false;
            }
        }
    }

    /// Drops the pairs that have been unused for [`PAIR_TTL`], and all unused ones if the disk is nearly full.
    pub(super) fn evict_unused(&self) {
        let has_space = self.disk.fits(0);
        self.pairs().retain(|_, (pair, last_used)| {
            if Arc::strong_count(pair) > 1 {
                *last_used = Instant::now();
                return true;
            }
            has_space && last_used.elapsed() < PAIR_TTL
        });
    }

    fn pairs(&self) -> MutexGuard<'_, Pairs> {
        self.pairs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn with_write_timeout(write: impl Future<Output = std::io::Result<()>>) -> Result<(), Failure> {
    let result = timeout(WRITE_TIMEOUT, write).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    result.map_err(|error| Failure::new(Code::Unavailable, format!("cannot send the difference: {error}")))
}

/// Drops the least recently used pair that no download uses. Returns whether there was one.
fn evict_oldest(pairs: &mut Pairs) -> bool {
    let unused = pairs.iter().filter(|(_, (pair, _))| Arc::strong_count(pair) == 1);
    let oldest = unused.min_by_key(|(_, (_, last_used))| *last_used).map(|(key, _)| *key);
    oldest.is_some_and(|key| pairs.remove(&key).is_some())
}

/// Sends the blocks of one download, within its limit of bytes per second.
struct BlockSender<'a> {
    stream: &'a mut Stream,
    rate: Option<u64>,
    block: Vec<u8>,
    next_send_at: Instant,
}

impl BlockSender<'_> {
    async fn flush(&mut self) -> Result<(), Failure> {
        if self.block.is_empty() {
            return Ok(());
        }
        if self.rate.is_some() {
            sleep_until(self.next_send_at).await;
        }
        let seconds = self.rate.map_or(0.0, |rate| self.block.len() as f64 / rate as f64);
        self.next_send_at = Instant::now() + Duration::from_secs_f64(seconds);
        with_write_timeout(self.stream.send(std::mem::take(&mut self.block).into())).await
    }
}
