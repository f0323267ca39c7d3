//! Archives that are pushed, downloaded, resumed and damaged.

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

/// A control node with one archive.
#[derive(Default)]
struct Owner {
    bytes: Bytes,
    /// Whether it behaves like 0.1.0.
    is_old: AtomicBool,
    /// Where each transfer began.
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
        let (dir, (digest, bytes)) = (tempfile::tempdir().unwrap(), pack_script("echo hello"));
        fs::create_dir_all(dir.path().join("cache/.unfinished")).unwrap();
        fs::create_dir(dir.path().join("downloads")).unwrap();
        let (size, owner) = (bytes.len() as u64, Arc::new(Owner { bytes: bytes.into(), ..Owner::default() }));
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

    /// The archives as a worker finds them at its start.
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
async fn a_pushed_archive_is_verified_kept_and_removed() {
    let scene = Scene::new();
    let (archives, digest, size, bytes) = (scene.start().await, scene.digest, scene.size, &scene.owner.bytes[..]);
    let other = archives.receive(Digest([7; 32]), size, bytes).await.unwrap_err();
    assert!(other.code == Code::Corrupt && other.message.contains("expected 0707"), "{other}");
    let mut damaged = bytes.to_vec();
    damaged[bytes.len() / 2] ^= 0x41;
    for wrong in [&bytes[..100], &damaged] {
        assert_eq!(archives.receive(digest, size, wrong).await.unwrap_err().code, Code::Corrupt);
    }
    assert_eq!(scene.files(), 0, "a refused archive leaves files");

    archives.receive(digest, size, bytes).await.unwrap();
    archives.receive(digest, size, &b"not read again"[..]).await.unwrap();
    assert!(archives.find(digest).unwrap().join("run.sh").exists());
    assert!(scene.start().await.check(digest).await);
    archives.remove(digest).unwrap();
    assert_eq!((archives.find(digest), scene.files()), (None, 0));
}

#[tokio::test]
async fn an_interrupted_transfer_is_resumed_once_for_all_after_a_restart() {
    let scene = Scene::new();
    let (archives, digest, size) = (scene.start().await, scene.digest, scene.size);
    let (mut sender, stream) = tokio::io::duplex(1000);
    sender.write_all(&scene.owner.bytes[..1000]).await.unwrap();
    let second = async {
        eventually("the first part", || scene.partial().metadata().ok().filter(|file| file.len() == 1000)).await;
        archives.receive(digest, size, &scene.owner.bytes[..]).await
    };
    tokio::select! {
        result = archives.receive(digest, size, stream) => panic!("it ended before the last byte: {result:?}"),
        result = second => assert_eq!(result.unwrap_err().code, Code::Busy),
    }
    let archives = scene.start().await;
    tokio::try_join!(archives.fetch(digest, Some(size)), archives.fetch(digest, Some(size))).unwrap();
    assert_eq!((scene.offsets(), scene.files()), (vec![1000], 1));
}

#[tokio::test]
async fn a_damaged_partial_download_is_discarded() {
    let scene = Scene::new();
    fs::write(scene.partial(), [0; 600]).unwrap();
    let archives = scene.start().await;
    assert_eq!(archives.fetch(scene.digest, Some(scene.size)).await.unwrap_err().code, Code::Corrupt);
    archives.fetch(scene.digest, Some(scene.size)).await.unwrap();
    assert_eq!(scene.offsets(), [600, 0]);
}

#[tokio::test]
async fn nothing_is_sent_that_does_not_fit() {
    let scene = Scene::new();
    let failure = scene.start().await.fetch(scene.digest, Some(1 << 60)).await.unwrap_err();
    assert_eq!((failure.code, scene.offsets(), scene.files()), (Code::NoSpace, vec![], 0));
}

#[tokio::test]
async fn an_old_owner_sends_the_whole_archive() {
    let scene = Scene::new();
    scene.owner.is_old.store(true, Ordering::Relaxed);
    fs::write(scene.partial(), &scene.owner.bytes[..600]).unwrap();
    scene.start().await.fetch(scene.digest, None).await.unwrap();
    assert_eq!(scene.offsets(), [0]);
}

#[tokio::test]
async fn damage_is_repaired_under_a_running_task_and_a_deleted_cache_comes_back() {
    let scene = Scene::new();
    let (archives, digest) = (scene.start().await, scene.digest);
    archives.fetch(digest, None).await.unwrap();
    archives.set_running([digest].into());
    assert!(archives.check(digest).await);
    let folder = archives.find(digest).unwrap();
    let (script, working_directory) = (folder.join("run.sh"), fs::File::open(&folder).unwrap());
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
async fn a_failing_disk_is_not_reported_as_a_damaged_archive() {
    let scene = Scene::new();
    let (archives, cache) = (scene.start().await, scene.dir.path().join("cache"));
    fs::remove_dir(&cache).and_then(|()| fs::write(&cache, "")).unwrap();
    assert_eq!(archives.fetch(scene.digest, None).await.unwrap_err().code, Code::Internal);
}
