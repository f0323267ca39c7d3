//! Tests of pushing, downloading, resuming and repairing archives.

use super::*;
use crate::testing::{eventually, pack_script};
use bytes::Bytes;
use longshore_transport::{AuthenticatedLink, Head, RefuseAll, Service, Session, SessionOptions, Stream};
use longshore_wire::file::FileGet;
use longshore_wire::{Code, Failure, NodeId, Role, class, decode};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::AsyncWriteExt as _;
use tokio_util::task::TaskTracker;

const RATE: u64 = 1 << 20;

/// A mock control node that serves one archive.
#[derive(Default)]
struct Owner {
    bytes: Bytes,
    /// Whether to behave like release 0.1.0.
    is_old: AtomicBool,
    /// The start offset of each transfer.
    offsets: Mutex<Vec<u64>>,
}

impl Service for Owner {
    fn open(&self, _: &Session, head: Head<'_>, body: Bytes, mut stream: Stream) {
        let offset = match (head.class, self.is_old.load(Ordering::Relaxed)) {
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

struct Scene {
    dir: tempfile::TempDir,
    digest: Digest,
    size: u64,
    owner: Arc<Owner>,
    sessions: [Session; 2],
}

impl Scene {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (digest, bytes) = pack_script("echo hello");
        fs::create_dir_all(dir.path().join("cache/.unfinished")).unwrap();
        fs::create_dir(dir.path().join("downloads")).unwrap();
        let size = bytes.len() as u64;
        let owner = Arc::new(Owner { bytes: bytes.into(), ..Owner::default() });
        let (near, far) = tokio::io::duplex(64 * 1024);
        let start = |io, role, service: Arc<dyn Service>| {
            Session::start(
                AuthenticatedLink::over_http(io, NodeId::from_u128(1), role),
                SessionOptions::default(),
                service,
            )
        };
        let sessions = [start(near, Role::Control, Arc::new(RefuseAll)), start(far, Role::Worker, owner.clone())];
        Self { dir, digest, size, owner, sessions }
    }

    /// Opens the archive cache, as a worker does at startup.
    async fn start(&self) -> Arc<Archives> {
        let session = watch::channel(Ok(self.sessions[0].clone())).1;
        let downloader = Downloader::new(self.dir.path().join("downloads"), session, Some(RATE));
        Archives::start(self.dir.path().join("cache"), downloader, &Background::default()).await.unwrap()
    }

    fn partial(&self) -> PathBuf {
        self.dir.path().join(format!("downloads/{}", self.digest))
    }

    fn files(&self) -> usize {
        ["cache", "downloads"].iter().map(|name| fs::read_dir(self.dir.path().join(name)).unwrap().count()).sum()
    }

    fn offsets(&self) -> Vec<u64> {
        self.owner.offsets.lock().unwrap().clone()
    }
}

#[tokio::test]
async fn pushed_archive_is_verified_cached_and_removed() {
    let scene = Scene::new();
    let archives = scene.start().await;
    let digest = scene.digest;
    let size = scene.size;
    let bytes = &scene.owner.bytes[..];
    let other = archives.receive(Digest([7; 32]), size, bytes).await.unwrap_err();
    assert!(other.code == Code::Corrupt && other.message.contains("expected 0707"), "{other}");
    let mut damaged = bytes.to_vec();
    damaged[bytes.len() / 2] ^= 0x41;
    for wrong in [&bytes[..100], &damaged] {
        assert_eq!(archives.receive(digest, size, wrong).await.unwrap_err().code, Code::Corrupt);
    }
    assert_eq!(scene.files(), 0, "a rejected archive must leave no files");

    archives.receive(digest, size, bytes).await.unwrap();
    archives.receive(digest, size, &b"not read again"[..]).await.unwrap();
    assert!(archives.find(digest).unwrap().join("run.sh").exists());
    assert!(scene.start().await.check(digest).await);
    archives.remove(digest).unwrap();
    assert_eq!((archives.find(digest), scene.files()), (None, 0));
}

#[tokio::test]
async fn concurrent_fetches_share_one_resumed_transfer_after_restart() {
    let scene = Scene::new();
    let archives = scene.start().await;
    let digest = scene.digest;
    let size = scene.size;
    let (mut sender, stream) = tokio::io::duplex(1000);
    sender.write_all(&scene.owner.bytes[..1000]).await.unwrap();
    let second = async {
        eventually("the first part", || scene.partial().metadata().ok().filter(|file| file.len() == 1000)).await;
        archives.receive(digest, size, &scene.owner.bytes[..]).await
    };
    tokio::select! {
        result = archives.receive(digest, size, stream) => panic!("finished before the last byte: {result:?}"),
        result = second => assert_eq!(result.unwrap_err().code, Code::Busy),
    }
    let archives = scene.start().await;
    tokio::try_join!(archives.fetch(digest, Some(size)), archives.fetch(digest, Some(size))).unwrap();
    assert_eq!((scene.offsets(), scene.files()), (vec![1000], 1));
}

#[tokio::test]
async fn corrupt_partial_download_is_discarded() {
    let scene = Scene::new();
    fs::write(scene.partial(), [0; 600]).unwrap();
    let archives = scene.start().await;
    assert_eq!(archives.fetch(scene.digest, Some(scene.size)).await.unwrap_err().code, Code::Corrupt);
    archives.fetch(scene.digest, Some(scene.size)).await.unwrap();
    assert_eq!(scene.offsets(), [600, 0]);
}

#[tokio::test]
async fn archive_larger_than_free_space_is_not_transferred() {
    let scene = Scene::new();
    let failure = scene.start().await.fetch(scene.digest, Some(1 << 60)).await.unwrap_err();
    assert_eq!((failure.code, scene.offsets(), scene.files()), (Code::NoSpace, vec![], 0));
}

#[tokio::test]
async fn legacy_owner_sends_the_whole_archive() {
    let scene = Scene::new();
    scene.owner.is_old.store(true, Ordering::Relaxed);
    fs::write(scene.partial(), &scene.owner.bytes[..600]).unwrap();
    scene.start().await.fetch(scene.digest, None).await.unwrap();
    assert_eq!(scene.offsets(), [0]);
}

#[tokio::test]
async fn corrupt_archive_is_repaired_in_place_and_deleted_cache_is_recreated() {
    let scene = Scene::new();
    let archives = scene.start().await;
    let digest = scene.digest;
    archives.fetch(digest, None).await.unwrap();
    archives.set_running([digest].into());
    assert!(archives.check(digest).await);
    let folder = archives.find(digest).unwrap();
    let script = folder.join("run.sh");
    let working_directory = fs::File::open(&folder).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(&script, "").unwrap();
    assert!(!archives.check(digest).await && archives.held().borrow().is_empty());
    archives.fetch(digest, None).await.unwrap();
    assert!(fs::read_to_string(&script).unwrap().contains("hello"));
    assert_eq!(working_directory.metadata().unwrap().ino(), folder.metadata().unwrap().ino());

    longshore_archive::remove(&scene.dir.path().join("cache")).unwrap();
    archives.fetch(digest, None).await.unwrap();
    assert!(script.exists());
}

#[tokio::test]
async fn disk_error_is_not_reported_as_corruption() {
    let scene = Scene::new();
    let archives = scene.start().await;
    let cache = scene.dir.path().join("cache");
    fs::remove_dir(&cache).and_then(|()| fs::write(&cache, "")).unwrap();
    assert_eq!(archives.fetch(scene.digest, None).await.unwrap_err().code, Code::Internal);
}
