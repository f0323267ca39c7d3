//! Tests of pushing, downloading, resuming and repairing archives.

use super::*;
use crate::testing::{eventually, pack_script};
use bytes::Bytes;
use longshore_transport::{AuthenticatedLink, Head, RejectAll, Session, SessionHandler, SessionOptions, Stream};
use longshore_wire::file::FileGet;
use longshore_wire::{Code, Failure, NodeId, Role, class, decode};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::AsyncWriteExt as _;
use tokio_util::task::TaskTracker;

/// The worker's download rate limit, in bytes per second.
const RATE: u64 = 1 << 20;

/// A mock control node that serves one archive.
#[derive(Default)]
struct MockOwner {
    bytes: Bytes,
    /// Whether to behave like release 0.1.0.
    is_legacy: AtomicBool,
    /// The start offset of each transfer.
    offsets: Mutex<Vec<u64>>,
}

impl SessionHandler for MockOwner {
    fn open(&self, _: &Session, head: Head<'_>, body: Bytes, mut stream: Stream) {
        let offset = match (head.class, self.is_legacy.load(Ordering::Relaxed)) {
            (class::FILE_GET, false) => {
                let get: FileGet = decode(&body).unwrap();
                assert_eq!(get.content.rate, Some(RATE));
                get.offset
            }
            (class::BLOB_GET, true) => 0,
            (class::FILE_GET_ZSTD, _) => return stream.reset(Failure::new(Code::Unsupported, "unknown class")),
            _ => return stream.reset(Failure::new(Code::NotFound, "no such file")),
        };
        self.offsets.lock().unwrap().push(offset);
        let bytes = self.bytes.slice(usize::try_from(offset).unwrap()..);
        TaskTracker::new().spawn(async move {
            stream.send(bytes).await.unwrap();
            stream.shutdown().await.unwrap();
        });
    }
}

/// An archive, a mock owner that serves it, and the directories of a worker's archive cache.
struct Fixture {
    dir: tempfile::TempDir,
    digest: Digest,
    size: u64,
    owner: Arc<MockOwner>,
    /// The worker's end and the owner's end of one in-memory session.
    sessions: [Session; 2],
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (digest, bytes) = pack_script("echo hello");
        fs::create_dir_all(dir.path().join("cache/.unfinished")).unwrap();
        fs::create_dir(dir.path().join("downloads")).unwrap();
        let size = bytes.len() as u64;
        let owner = Arc::new(MockOwner { bytes: bytes.into(), ..MockOwner::default() });
        let (worker_io, owner_io) = tokio::io::duplex(64 * 1024);
        let start = |io, role, service: Arc<dyn SessionHandler>| {
            Session::start(
                AuthenticatedLink::over_http(io, NodeId::from_u128(1), role),
                SessionOptions::default(),
                service,
            )
        };
        let sessions =
            [start(worker_io, Role::Control, Arc::new(RejectAll)), start(owner_io, Role::Worker, owner.clone())];
        Self { dir, digest, size, owner, sessions }
    }

    /// Opens the archive cache, as a worker does at startup.
    async fn start(&self) -> Arc<Archives> {
        let session = watch::channel(Ok(self.sessions[0].clone())).1;
        let downloader = Downloader::new(self.dir.path().join("downloads"), session, Some(RATE));
        Archives::start(self.dir.path().join("cache"), downloader, &Background::default()).await.unwrap()
    }

    /// Returns the path of the archive's incomplete download.
    fn partial_path(&self) -> PathBuf {
        self.dir.path().join(format!("downloads/{}", self.digest))
    }

    /// Counts the entries in the cache and download directories.
    fn file_count(&self) -> usize {
        ["cache", "downloads"].iter().map(|name| fs::read_dir(self.dir.path().join(name)).unwrap().count()).sum()
    }

    /// Returns the start offset of each transfer that the owner has served.
    fn offsets(&self) -> Vec<u64> {
        self.owner.offsets.lock().unwrap().clone()
    }
}

#[tokio::test]
async fn pushed_archive_is_verified_cached_and_removed() {
    let fixture = Fixture::new();
    let archives = fixture.start().await;
    let digest = fixture.digest;
    let size = fixture.size;
    let bytes = &fixture.owner.bytes[..];
    let mismatch = archives.receive(Digest([7; 32]), size, bytes).await.unwrap_err();
    assert!(mismatch.code == Code::Corrupt && mismatch.message.contains("expected 0707"), "{mismatch}");
    let mut corrupt = bytes.to_vec();
    corrupt[bytes.len() / 2] ^= 0x41;
    for invalid in [&bytes[..100], &corrupt] {
        assert_eq!(archives.receive(digest, size, invalid).await.unwrap_err().code, Code::Corrupt);
    }
    assert_eq!(fixture.file_count(), 0, "a rejected archive must leave no files");

    archives.receive(digest, size, bytes).await.unwrap();
    archives.receive(digest, size, &b"not read again"[..]).await.unwrap();
    assert!(archives.find(digest).unwrap().join("run.sh").exists());
    assert!(fixture.start().await.check(digest).await);
    archives.remove(digest).unwrap();
    assert_eq!((archives.find(digest), fixture.file_count()), (None, 0));
}

#[tokio::test]
async fn concurrent_fetches_share_one_resumed_transfer_after_restart() {
    let fixture = Fixture::new();
    let archives = fixture.start().await;
    let digest = fixture.digest;
    let size = fixture.size;
    let (mut sender, stream) = tokio::io::duplex(1000);
    sender.write_all(&fixture.owner.bytes[..1000]).await.unwrap();
    let second = async {
        eventually("the first part", || fixture.partial_path().metadata().ok().filter(|file| file.len() == 1000)).await;
        archives.receive(digest, size, &fixture.owner.bytes[..]).await
    };
    tokio::select! {
        result = archives.receive(digest, size, stream) => panic!("finished before the last byte: {result:?}"),
        result = second => assert_eq!(result.unwrap_err().code, Code::Busy),
    }
    let archives = fixture.start().await;
    tokio::try_join!(archives.fetch(digest, Some(size)), archives.fetch(digest, Some(size))).unwrap();
    assert_eq!((fixture.offsets(), fixture.file_count()), (vec![1000], 1));
}

#[tokio::test]
async fn corrupt_partial_download_is_discarded() {
    let fixture = Fixture::new();
    fs::write(fixture.partial_path(), [0; 600]).unwrap();
    let archives = fixture.start().await;
    assert_eq!(archives.fetch(fixture.digest, Some(fixture.size)).await.unwrap_err().code, Code::Corrupt);
    archives.fetch(fixture.digest, Some(fixture.size)).await.unwrap();
    assert_eq!(fixture.offsets(), [600, 0]);
}

#[tokio::test]
async fn archive_larger_than_free_space_is_not_transferred() {
    let fixture = Fixture::new();
    let failure = fixture.start().await.fetch(fixture.digest, Some(1 << 60)).await.unwrap_err();
    assert_eq!((failure.code, fixture.offsets(), fixture.file_count()), (Code::NoSpace, vec![], 0));
}

#[tokio::test]
async fn legacy_owner_sends_the_whole_archive() {
    let fixture = Fixture::new();
    fixture.owner.is_legacy.store(true, Ordering::Relaxed);
    fs::write(fixture.partial_path(), &fixture.owner.bytes[..600]).unwrap();
    fixture.start().await.fetch(fixture.digest, None).await.unwrap();
    assert_eq!(fixture.offsets(), [0]);
}

#[tokio::test]
async fn corrupt_archive_is_repaired_in_place_and_deleted_cache_is_recreated() {
    let fixture = Fixture::new();
    let archives = fixture.start().await;
    let digest = fixture.digest;
    archives.fetch(digest, None).await.unwrap();
    archives.set_running([digest].into());
    assert!(archives.check(digest).await);
    let dir = archives.find(digest).unwrap();
    let script = dir.join("run.sh");
    let working_directory = fs::File::open(&dir).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(&script, "").unwrap();
    assert!(!archives.check(digest).await && archives.cached().borrow().is_empty());
    archives.fetch(digest, None).await.unwrap();
    assert!(fs::read_to_string(&script).unwrap().contains("hello"));
    assert_eq!(working_directory.metadata().unwrap().ino(), dir.metadata().unwrap().ino());

    longshore_archive::remove(&fixture.dir.path().join("cache")).unwrap();
    archives.fetch(digest, None).await.unwrap();
    assert!(script.exists());
}

#[tokio::test]
async fn disk_error_is_not_reported_as_corruption() {
    let fixture = Fixture::new();
    let archives = fixture.start().await;
    let cache = fixture.dir.path().join("cache");
    fs::remove_dir(&cache).and_then(|()| fs::write(&cache, "")).unwrap();
    assert_eq!(archives.fetch(fixture.digest, None).await.unwrap_err().code, Code::Internal);
}
