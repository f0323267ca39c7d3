//! Files on their way to workers.
//!
//! ```text
//! caller ─▶ its control node ─┬─▶ its own workers
//!                             └─▶ each other owner, once ─▶ its workers
//! ```
//!
//! They are not part of the replicated state. This node removes a file [`KEEP`] after its last use, and all of them when it starts.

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

/// How long a file is kept after its last use.
const KEEP: Duration = Duration::from_secs(600);
/// How often that is checked.
const CHECK: Duration = Duration::from_secs(30);
/// Workers that get files from this node at a time. Others wait.
const PLACES: usize = 512;

/// The files. Cheap to clone.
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

/// A file that is kept while anybody holds this, and for a while longer.
#[derive(Debug)]
pub(crate) struct Kept {
    /// Empty until it has arrived.
    file: OnceCell<Incoming>,
    /// Empty until a worker asks for all of it.
    compressed: OnceCell<Option<Compressed>>,
    used: Mutex<Instant>,
}

impl Kept {
    fn new(file: Option<Incoming>) -> Arc<Self> {
        Arc::new(Self { file: OnceCell::new_with(file), compressed: OnceCell::new(), used: Mutex::new(Instant::now()) })
    }

    /// Where it is, once it has arrived.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.file.get().map(Incoming::path)
    }

    fn used(&self) -> MutexGuard<'_, Instant> {
        self.used.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Files {
    /// Removes what an earlier run has left.
    pub(crate) fn new(me: NodeId, peers: Peers, data_dir: &Path, disk: DiskSpace) -> Self {
        let folder = data_dir.join("files");
        if let Err(error) = make_empty(&folder) {
            tracing::warn!(folder = %folder.display(), %error, "`longshore file send` will not work over this control node");
        }
        let (next, places, table) = (AtomicU64::new(0), Semaphore::new(PLACES), Mutex::default());
        Self(Arc::new(Inner { me, peers, folder, disk, next, places, compressing: Semaphore::new(1), table }))
    }

    fn table(&self) -> MutexGuard<'_, HashMap<Digest, Arc<Kept>>> {
        self.0.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this node has the file, or can ask another one for it.
    pub(crate) fn knows(&self, content: FileContent) -> bool {
        content.holder != self.0.me || self.table().contains_key(&content.digest)
    }

    /// Takes a file of a caller. Returns its SHA-256 and its length.
    ///
    /// # Errors
    /// [`Code::NoSpace`] when the disk has too little room, or when the upload breaks off.
    pub(crate) async fn put(&self, reader: impl AsyncRead + Unpin) -> Result<(Digest, u64), Failure> {
        let (file, size, digest) = self.receive(reader).await?;
        let mut table = self.table();
        match table.get(&digest).filter(|kept| kept.path().is_some()) {
            Some(kept) => *kept.used() = Instant::now(),
            // In place of one that somebody tries to fetch, perhaps in vain.
            None => drop(table.insert(digest, Kept::new(Some(file)))),
        }
        Ok((digest, size))
    }

    /// The file, which is brought from its holder if this node does not have it. It is kept as long as somebody holds the result.
    ///
    /// # Errors
    /// [`Code::NotFound`] when it is no longer kept, or why it cannot be brought.
    pub(crate) async fn get(&self, content: FileContent) -> Result<Arc<Kept>, Failure> {
        let kept = Arc::clone(self.table().entry(content.digest).or_insert_with(|| Kept::new(None)));
        if let Err(failure) = kept.file.get_or_try_init(|| self.fetch(content)).await {
            // Another one may have its place by now.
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
        match digest == content.digest {
            true => Ok(file),
            false => Err(Failure::new(Code::Corrupt, "the file was changed on its way between two control nodes")),
        }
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
        let _place = self.0.places.acquire().await;
        self.send(content, part, stream).await;
    }

    /// Sends a file to another control node.
    pub(crate) async fn serve(&self, FileGet { content, offset, .. }: FileGet, stream: Stream) {
        self.send(content, Part { offset, rate: content.rate, ..Part::default() }, stream).await;
    }

    async fn send(&self, content: FileContent, part: Part, mut stream: Stream) {
        let sending = async {
            let kept = self.get(content).await?;
            let gone = || Failure::new(Code::NotFound, "the file is gone");
            let path = kept.path().ok_or_else(gone)?;
            // An xz stream cannot be resumed, so the rest of a program is sent like any other file.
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
            tracing::debug!(digest = %content.digest, %failure, "a file was not sent");
            stream.reset(failure);
        }
    }

    async fn compress(&self, path: &Path) -> Option<Compressed> {
        Compressed::of(path, &self.0.disk, &self.0.compressing).await.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "a program cannot be compressed in advance; workers download more");
            None
        })
    }

    /// Removes files that nobody uses any more.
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
        // Dropping one removes its file, which takes time.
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
