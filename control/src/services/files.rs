//! A temporary cache of the files that are being sent to workers.
//!
//! ```text
//! caller ─▶ its control node ─┬─▶ its own workers
//!                             └─▶ each other owner, once ─▶ its workers
//! ```
//!
//! The files are not part of the replicated state. This node removes a file [`KEEP`] after its last use, and removes
//! all files when it starts.

mod compressed;

use super::blobs::{Part, send_part};
use super::incoming::{Incoming, Upload};
use crate::peers::Peers;
use compressed::Compressed;
use longshore_storage::DiskSpace;
use longshore_transport::Stream;
use longshore_wire::file::{FileContent, FileGet};
use longshore_wire::{Code, Digest, Failure, NodeId, class, encode};
use sha2::{Digest as _, Sha256};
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
const KEEP: Duration = Duration::from_secs(600);
const CHECK: Duration = Duration::from_secs(30);
/// The maximum number of concurrent downloads by workers from this node. Further downloads wait.
const PLACES: usize = 512;

/// A handle to the file cache. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Files(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    me: NodeId,
    peers: Peers,
    folder: PathBuf,
    disk: DiskSpace,
    next: AtomicU64,
    places: Semaphore,
    compressing: Semaphore,
    table: Mutex<HashMap<Digest, Arc<Kept>>>,
}

/// A cache entry. It is not evicted while a reference to it exists, nor for [`KEEP`] after its last use.
#[derive(Debug)]
pub(crate) struct Kept {
    /// Empty until the file has been received.
    file: OnceCell<Incoming>,
    /// Empty until a worker that accepts xz requests the whole file.
    compressed: OnceCell<Option<Compressed>>,
    used: Mutex<Instant>,
}

impl Kept {
    fn new(file: Option<Incoming>) -> Arc<Self> {
        Arc::new(Self { file: OnceCell::new_with(file), compressed: OnceCell::new(), used: Mutex::new(Instant::now()) })
    }

    /// The file's path, once it has been received.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.file.get().map(Incoming::path)
    }

    fn used(&self) -> MutexGuard<'_, Instant> {
        self.used.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Files {
    /// Creates an empty cache, removing the files of an earlier run.
    pub(crate) fn new(me: NodeId, peers: Peers, data_dir: &Path, disk: DiskSpace) -> Self {
        let folder = data_dir.join("files");
        if let Err(error) = make_empty(&folder) {
            tracing::warn!(dir = %folder.display(), %error, "cannot create the file cache; `longshore file send` will not work through this control node");
        }
        Self(Arc::new(Inner {
            me,
            peers,
            folder,
            disk,
            next: AtomicU64::new(0),
            places: Semaphore::new(PLACES),
            compressing: Semaphore::new(1),
            table: Mutex::default(),
        }))
    }

    fn table(&self) -> MutexGuard<'_, HashMap<Digest, Arc<Kept>>> {
        self.0.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this node has the file, or can request it from another node.
    pub(crate) fn knows(&self, content: FileContent) -> bool {
        content.holder != self.0.me || self.table().contains_key(&content.digest)
    }

    /// Stores a file that a caller uploads. Returns its SHA-256 and its size in bytes.
    ///
    /// # Errors
    /// [`Code::NoSpace`] if the disk is too full, or another failure if the upload is interrupted.
    pub(crate) async fn put(&self, reader: impl AsyncRead + Unpin) -> Result<(Digest, u64), Failure> {
        let (file, size, digest) = self.receive(reader).await?;
        let mut table = self.table();
        match table.get(&digest).filter(|kept| kept.path().is_some()) {
            Some(kept) => *kept.used() = Instant::now(),
            // This replaces any entry whose fetch is still in progress, and may fail.
            None => drop(table.insert(digest, Kept::new(Some(file)))),
        }
        Ok((digest, size))
    }

    /// Returns the file, fetching it from its holder if necessary. It stays cached while the result is referenced.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the holder has evicted the file, or the reason why the fetch failed.
    pub(crate) async fn get(&self, content: FileContent) -> Result<Arc<Kept>, Failure> {
        let kept = Arc::clone(self.table().entry(content.digest).or_insert_with(|| Kept::new(None)));
        if let Err(failure) = kept.file.get_or_try_init(|| self.fetch(content)).await {
            // Remove only this entry: another one may have replaced it under the same digest.
            self.table().retain(|_, other| !Arc::ptr_eq(other, &kept));
            return Err(failure);
        }
        *kept.used() = Instant::now();
        Ok(kept)
    }

    async fn fetch(&self, content: FileContent) -> Result<Incoming, Failure> {
        if content.holder == self.0.me {
            let message = "this control node no longer has the file; send it again";
            return Err(Failure::new(Code::NotFound, message));
        }
        let wish = FileGet { content: FileContent { rate: None, ..content }, offset: 0, xz: false };
        let stream = self.0.peers.open(content.holder, class::FILE_GET, encode(&wish)).await?;
        let (file, _, digest) = self.receive(stream).await?;
        if digest != content.digest {
            return Err(Failure::new(Code::Corrupt, "the file was corrupted in transit between two control nodes"));
        }
        Ok(file)
    }

    async fn receive(&self, reader: impl AsyncRead + Unpin) -> Result<(Incoming, u64, Digest), Failure> {
        let path = self.0.folder.join(self.0.next.fetch_add(1, Ordering::Relaxed).to_string());
        let upload = Upload { what: "file", most: u64::MAX, disk: &self.0.disk };
        let mut hash = Sha256::new();
        let (file, size) = upload.receive(reader, path, |bytes| hash.update(bytes)).await?;
        Ok((file, size, Digest(hash.finalize().into())))
    }

    /// Sends a file to a worker of this node.
    pub(crate) async fn serve_worker(&self, content: FileContent, part: Part, stream: Stream) {
        let _permit = self.0.places.acquire().await;
        self.send(content, part, stream).await;
    }

    /// Sends a file to another control node.
    pub(crate) async fn serve(&self, FileGet { content, offset, .. }: FileGet, stream: Stream) {
        self.send(content, Part { offset, rate: content.rate, ..Part::default() }, stream).await;
    }

    async fn send(&self, content: FileContent, part: Part, mut stream: Stream) {
        let sending = async {
            let kept = self.get(content).await?;
            let missing = || Failure::new(Code::NotFound, "the file is no longer available");
            let path = kept.path().ok_or_else(missing)?;
            // An xz stream cannot be resumed, so the remainder of a binary is sent like any other file.
            let compressed = match part {
                Part { zstd: true, xz: true, offset: 0, .. } => {
                    kept.compressed.get_or_init(|| self.compress(path)).await
                }
                _ => &None,
            };
            let (path, part) = compressed.as_ref().map_or((path, part), |compressed| compressed.whole(part.rate));
            let sent = send_part(path, &part, &mut stream).await;
            *kept.used() = Instant::now();
            sent
        };
        let sent = sending.await;
        if let Err(failure) = sent {
            tracing::debug!(digest = %content.digest, %failure, "failed to send a file");
            stream.reset(failure);
        }
    }

    async fn compress(&self, path: &Path) -> Option<Compressed> {
        Compressed::of(path, &self.0.disk, &self.0.compressing).await.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "failed to precompress a binary; downloads will be larger");
            None
        })
    }

    /// Periodically evicts unused files.
    pub(crate) async fn run(self) {
        loop {
            sleep(CHECK).await;
            self.tidy(KEEP);
        }
    }

    fn tidy(&self, keep: Duration) {
        let mut table = self.table();
        let old = table.extract_if(|_, kept| Arc::strong_count(kept) == 1 && kept.used().elapsed() >= keep);
        let old: Vec<Arc<Kept>> = old.map(|(_, kept)| kept).collect();
        // Release the lock first: dropping an entry removes its file, which may be slow.
        drop(table);
        drop(old);
    }
}

fn make_empty(folder: &Path) -> io::Result<()> {
    if folder.exists() {
        fs::remove_dir_all(folder)?;
    }
    fs::create_dir_all(folder)
}
