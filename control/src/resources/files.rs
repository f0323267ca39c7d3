//! A temporary cache of the files that are being sent to workers.
//!
//! ```text
//! caller ─▶ its control node ─┬─▶ its own workers
//!                             └─▶ each other owner, once ─▶ its workers
//! ```
//!
//! The files are not part of the replicated state. This node removes a file [`FILE_TTL`] after its last use, and
//! removes all files when it starts.

mod binaries;
mod compressed;
mod difference;
mod shares;

pub(crate) use shares::Uploader;

use super::blobs::{SendOptions, send_file_with};
use super::deltas::Deltas;
use super::upload::{TempFile, Upload};
use crate::peers::Peers;
use binaries::Binaries;
use compressed::CompressedBinary;
use longshore_delta::Sketch;
use longshore_storage::DiskSpace;
use longshore_transport::Stream;
use longshore_wire::file::{FileContent, FileGet};
use longshore_wire::{Code, Digest, Failure, NodeId, class, encode};
use sha2::{Digest as _, Sha256};
use shares::{Charge, Shares};
use std::collections::HashMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, sleep};

/// How long a file stays cached after its last use.
const FILE_TTL: Duration = Duration::from_secs(600);
const EVICTION_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of concurrent downloads by workers from this node. Further downloads wait.
const MAX_DOWNLOADS: usize = 512;

/// A handle to the file cache. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Files(Arc<Inner>);

/// The state that all clones of the file cache share.
#[derive(Debug)]
struct Inner {
    me: NodeId,
    peers: Peers,
    dir: PathBuf,
    disk: DiskSpace,
    next_file_id: AtomicU64,
    download_permits: Semaphore,
    /// Allows only one xz encoder at a time, because each needs a lot of memory.
    xz_permits: Semaphore,
    entries: Mutex<HashMap<Digest, Arc<CachedFile>>>,
    binaries: Binaries,
    deltas: Deltas,
    shares: Shares,
}

/// A cache entry. It is not evicted while a reference to it exists, nor for [`FILE_TTL`] after its last use.
#[derive(Debug)]
pub(crate) struct CachedFile {
    /// Empty until the file has been received.
    file: OnceCell<TempFile>,
    /// The xz-compressed copy, created when a worker that accepts xz first requests the whole file. Holds `None` if the
    /// file is not compressed.
    compressed: OnceCell<Option<CompressedBinary>>,
    /// Built when a binary is first compared with a possible base.
    sketch: OnceCell<Sketch>,
    last_used: Mutex<Instant>,
    /// Set if a site token has uploaded the file.
    charge: Option<Charge>,
}

impl CachedFile {
    fn new(file: Option<TempFile>, charge: Option<Charge>) -> Arc<Self> {
        Arc::new(Self {
            file: OnceCell::new_with(file),
            compressed: OnceCell::new(),
            sketch: OnceCell::new(),
            last_used: Mutex::new(Instant::now()),
            charge,
        })
    }

    /// The file's path, once it has been received.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.file.get().map(TempFile::path)
    }

    fn last_used(&self) -> MutexGuard<'_, Instant> {
        self.last_used.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Files {
    /// Creates an empty cache, removing the files of an earlier run.
    pub(crate) fn new(me: NodeId, peers: Peers, data_dir: &Path, disk: DiskSpace) -> Self {
        let dir = data_dir.join("files");
        if let Err(error) = recreate_dir(&dir) {
            tracing::warn!(dir = %dir.display(), %error, "cannot create the file cache; `longshore file send` will not work through this control node");
        }
        Self(Arc::new(Inner {
            binaries: Binaries::new(data_dir, disk.clone()),
            deltas: Deltas::new(dir.clone(), disk.clone()),
            me,
            peers,
            dir,
            disk,
            next_file_id: AtomicU64::new(0),
            download_permits: Semaphore::new(MAX_DOWNLOADS),
            xz_permits: Semaphore::new(1),
            entries: Mutex::default(),
            shares: Shares::default(),
        }))
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<Digest, Arc<CachedFile>>> {
        self.0.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The cache of differences, of archives as well as binaries.
    pub(crate) fn deltas(&self) -> &Deltas {
        &self.0.deltas
    }

    /// Whether this node has the file, or can request it from another node.
    pub(crate) fn can_serve(&self, content: FileContent) -> bool {
        content.holder != self.0.me || self.entries().contains_key(&content.digest)
    }

    /// Stores a file that a caller uploads. Returns its SHA-256 and its size in bytes.
    ///
    /// # Errors
    /// [`Code::NoSpace`] if the disk or the share of `uploader` is full, or another failure if the upload is
    /// interrupted.
    pub(crate) async fn put(
        &self,
        reader: impl AsyncRead + Unpin,
        uploader: Option<Uploader>,
    ) -> Result<(Digest, u64), Failure> {
        let mut charge = uploader.map(|uploader| self.0.shares.charge(uploader, &self.0.disk)).transpose()?;
        let (file, size, digest) = self.receive(reader, charge.as_mut()).await?;
        let mut entries = self.entries();
        match entries.get(&digest).filter(|cached| cached.path().is_some()) {
            Some(cached) => *cached.last_used() = Instant::now(),
            // This replaces any entry whose fetch is still in progress, and may fail.
            None => drop(entries.insert(digest, CachedFile::new(Some(file), charge))),
        }
        Ok((digest, size))
    }

    /// Returns the file, fetching it from its holder if necessary. It stays cached while the result is referenced.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the holder has evicted the file, or the reason why the fetch failed.
    pub(crate) async fn get(&self, content: FileContent) -> Result<Arc<CachedFile>, Failure> {
        let cached = Arc::clone(self.entries().entry(content.digest).or_insert_with(|| CachedFile::new(None, None)));
        if let Err(failure) = cached.file.get_or_try_init(|| self.fetch(content)).await {
            // Remove only this entry: another one may have replaced it under the same digest.
            self.entries().retain(|_, other| !Arc::ptr_eq(other, &cached));
            return Err(failure);
        }
        *cached.last_used() = Instant::now();
        Ok(cached)
    }

    /// Copies a kept binary, or downloads a file from the control node that holds it, and verifies its digest.
    async fn fetch(&self, content: FileContent) -> Result<TempFile, Failure> {
        if let Some(kept) = self.0.binaries.find(content.digest)
            && let Ok(source) = tokio::fs::File::open(&kept).await
        {
            let (file, _, digest) = self.receive(source, None).await?;
            if digest == content.digest {
                return Ok(file);
            }
            tracing::warn!(path = %kept.display(), removed = ?fs::remove_file(&kept), "a kept binary is corrupt");
        }
        if content.holder == self.0.me {
            return Err(not_cached());
        }
        let request = FileGet { content: FileContent { rate: None, ..content }, offset: 0, xz: false };
        let stream = self.0.peers.open(content.holder, class::FILE_GET, encode(&request)).await?;
        let (file, _, digest) = self.receive(stream, None).await?;
        if digest != content.digest {
            return Err(Failure::new(Code::Corrupt, "the file was corrupted in transit between two control nodes"));
        }
        Ok(file)
    }

    /// Writes an upload to a temporary file. Returns the file, its size in bytes and its SHA-256.
    async fn receive(
        &self,
        reader: impl AsyncRead + Unpin,
        mut charge: Option<&mut Charge>,
    ) -> Result<(TempFile, u64, Digest), Failure> {
        let path = self.0.dir.join(self.0.next_file_id.fetch_add(1, Ordering::Relaxed).to_string());
        let upload = Upload { kind: "file", max_bytes: u64::MAX, disk: &self.0.disk };
        let mut hasher = Sha256::new();
        let on_chunk = |bytes: &[u8]| {
            hasher.update(bytes);
            charge.as_mut().map_or(Ok(()), |charge| charge.grow(bytes.len() as u64, &self.0.disk))
        };
        let (file, size) = upload.receive(reader, path, on_chunk).await?;
        Ok((file, size, Digest(hasher.finalize().into())))
    }

    /// Sends a file to a worker of this node.
    pub(crate) async fn serve_worker(&self, content: FileContent, options: SendOptions, stream: Stream) {
        let _permit = self.0.download_permits.acquire().await;
        self.send(content, options, stream).await;
    }

    /// Sends a file to another control node.
    pub(crate) async fn serve(&self, FileGet { content, offset, .. }: FileGet, stream: Stream) {
        // A fetch in progress is not awaited: two nodes that ask each other for a missing base would wait for each other.
        let is_cached = self.entries().get(&content.digest).is_some_and(|cached| cached.path().is_some());
        if !is_cached && self.0.binaries.find(content.digest).is_none() {
            return stream.reset(not_cached());
        }
        self.send(content, SendOptions { offset, rate: content.rate, ..SendOptions::default() }, stream).await;
    }

    async fn send(&self, content: FileContent, options: SendOptions, mut stream: Stream) {
        let transfer = async {
            let cached = self.get(content).await?;
            let missing =
                || Failure::new(Code::NotFound, "the uploaded file is no longer available in the control node's cache");
            let path = cached.path().ok_or_else(missing)?;
            // An xz stream cannot be resumed, so the remainder of a binary is sent like any other file.
            let compressed = match options {
                SendOptions { zstd: true, xz: true, offset: 0, .. } => {
                    cached.compressed.get_or_init(|| self.compress(path)).await
                }
                _ => &None,
            };
            let (path, options) =
                compressed.as_ref().map_or((path, options), |compressed| compressed.path_and_options(options.rate));
            let result = send_file_with(path, &options, &mut stream).await;
            *cached.last_used() = Instant::now();
            result
        };
        let result = transfer.await;
        if let Err(failure) = result {
            tracing::debug!(digest = %content.digest, %failure, "failed to send a file");
            stream.reset(failure);
        }
    }

    /// Creates an xz-compressed copy of a cached binary. Returns `None` if the file is not eligible or compression
    /// fails.
    async fn compress(&self, path: &Path) -> Option<CompressedBinary> {
        CompressedBinary::create(path, &self.0.disk, &self.0.xz_permits).await.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "failed to precompress a binary; downloads will be larger");
            None
        })
    }

    /// Periodically evicts unused files.
    pub(crate) async fn run(self) {
        loop {
            sleep(EVICTION_INTERVAL).await;
            self.evict_unused(FILE_TTL);
            self.0.deltas.evict_unused();
        }
    }

    fn evict_unused(&self, ttl: Duration) {
        let mut entries = self.entries();
        let evicted =
            entries.extract_if(|_, cached| Arc::strong_count(cached) == 1 && cached.last_used().elapsed() >= ttl);
        let evicted: Vec<Arc<CachedFile>> = evicted.map(|(_, cached)| cached).collect();
        // Release the lock first: dropping an entry removes its file, which may be slow.
        drop(entries);
        drop(evicted);
    }
}

fn not_cached() -> Failure {
    Failure::new(Code::NotFound, "the uploaded file is no longer in this control node's cache; send it again")
}

fn recreate_dir(dir: &Path) -> io::Result<()> {
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    fs::create_dir_all(dir)
}
