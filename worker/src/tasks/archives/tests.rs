//! Tests of pushing, downloading, resuming and repairing archives.

use super::*;
use crate::testing::pack_script;
use bytes::Bytes;
use longshore_delta::{Index, PIECE_BYTES, encode_piece};
use longshore_spawn::TaskTracker;
use longshore_transport::{AuthenticatedLink, Head, RejectAll, Session, SessionHandler, SessionOptions, Stream};
use longshore_wire::file::{DeltaGet, FileGet};
use longshore_wire::{Code, Failure, NodeId, Role, class, decode};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use tokio::io::AsyncWriteExt as _;

/// The worker's download rate limit, in bytes per second.
const RATE: u64 = 1 << 20;

/// A mock control node that serves one archive.
#[derive(Default)]
struct MockOwner {
    bytes: Bytes,
    /// The start offset of each transfer.
    offsets: Mutex<Vec<u64>>,
    /// The responses to the next requests for a difference, last first. All but the final one end in a lost connection.
    differences: Mutex<Vec<Vec<u8>>>,
    /// The start offset of each transfer of a difference.
    difference_offsets: Mutex<Vec<u64>>,
}

impl MockOwner {
    fn send_difference(&self, request: &DeltaGet, mut stream: Stream) {
        let mut differences = self.differences.lock().unwrap();
        let Some(pieces) = differences.pop() else {
            return stream.reset(Failure::new(Code::Unsupported, "unknown class"));
        };
        self.difference_offsets.lock().unwrap().push(request.offset);
        let is_final = differences.is_empty();
        let bytes = [&request.bases[0].0[..], &pieces].concat();
        TaskTracker::new().spawn(async move {
            stream.send(bytes.into()).await.unwrap();
            if is_final {
                let _ = stream.shutdown().await;
            } else {
                stream.reset(Failure::new(Code::Unavailable, "connection lost"));
            }
        });
    }
}

impl SessionHandler for MockOwner {
    fn open(&self, _: &Session, head: Head<'_>, body: Bytes, mut stream: Stream) {
        if head.class == class::FILE_GET_DELTA {
            return self.send_difference(&decode(&body).unwrap(), stream);
        }
        assert_eq!(head.class, class::FILE_GET_ZSTD);
        let FileGet { content, offset, .. } = decode(&body).unwrap();
        assert_eq!(content.rate, Some(RATE));
        self.offsets.lock().unwrap().push(offset);
        let bytes = Bytes::from(zstd::encode_all(&self.bytes[usize::try_from(offset).unwrap()..], 1).unwrap());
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
        Self::with_script("echo hello")
    }

    fn with_script(script: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (digest, bytes) = pack_script(script);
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
        let budget = crate::budget::Budget::new(self.dir.path());
        let downloader = Downloader::new(self.dir.path().join("downloads"), &budget, session, Some(RATE));
        Archives::start(self.dir.path().join("cache"), downloader, &Background::default()).await.unwrap()
    }

    /// Opens the cache with an older version of the app. Returns that version's directory, and the archive's difference
    /// from it in two pieces.
    async fn start_with_base(&self) -> (Arc<Archives>, PathBuf, [Vec<u8>; 2]) {
        let archives = self.start().await;
        let (digest, base) = pack_script("echo older");
        archives.insert(digest, &base[..]).await.unwrap();
        let index = Index::build(&base, base.len()).unwrap();
        let (first, second) = self.owner.bytes.split_at(1000);
        let pieces =
            [(0, first), (1000, second)].map(|(start, bytes)| encode_piece(&base, &index, start, bytes).unwrap());
        let dir = archives.find(digest).unwrap();
        (archives, dir, pieces)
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
async fn archive_is_verified_cached_and_removed() {
    let fixture = Fixture::new();
    let archives = fixture.start().await;
    let digest = fixture.digest;
    let bytes = &fixture.owner.bytes[..];
    let mismatch = archives.insert(Digest([7; 32]), bytes).await.unwrap_err();
    assert!(mismatch.code == Code::Corrupt && mismatch.message.contains("expected 0707"), "{mismatch}");
    let mut corrupt = bytes.to_vec();
    corrupt[bytes.len() / 2] ^= 0x41;
    for invalid in [&bytes[..100], &corrupt] {
        assert_eq!(archives.insert(digest, invalid).await.unwrap_err().code, Code::Corrupt);
    }
    assert_eq!(fixture.file_count(), 0, "a rejected archive must leave no files");

    archives.insert(digest, bytes).await.unwrap();
    assert!(archives.find(digest).unwrap().join("run.sh").exists());
    assert!(fixture.start().await.check(digest).await);
    archives.remove(digest).unwrap();
    assert_eq!((archives.find(digest), fixture.file_count()), (None, 0));
}

#[tokio::test]
async fn concurrent_fetches_share_one_resumed_transfer_after_restart() {
    let fixture = Fixture::new();
    let (digest, size) = (fixture.digest, fixture.size);
    fs::write(fixture.partial_path(), &fixture.owner.bytes[..1000]).unwrap();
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

#[tokio::test]
async fn unpacked_archive_reads_as_its_tar_file() {
    let fixture = Fixture::new();
    let archives = fixture.start().await;
    archives.fetch(fixture.digest, None).await.unwrap();
    let offered = archives.bases(fixture.digest).remove(0);
    let base = (offered.open)(offered.path).unwrap();
    for offset in [0, 1, 511, 700, fixture.size - 1030, fixture.size - 1] {
        let mut bytes = vec![1; (fixture.size - offset) as usize];
        base.read_into(&mut bytes, offset).unwrap();
        assert!(bytes == fixture.owner.bytes[offset as usize..], "at {offset}");
    }
    assert!(base.read_into(&mut [0], fixture.size).is_err());
}

#[tokio::test]
async fn difference_resumes_after_a_restart_and_a_lost_connection() {
    let fixture = Fixture::new();
    let (archives, _, [_, second]) = fixture.start_with_base().await;
    fs::write(fixture.partial_path(), &fixture.owner.bytes[..1200]).unwrap();
    *fixture.owner.differences.lock().unwrap() = vec![second.clone(), second[..10].to_vec()];
    archives.fetch(fixture.digest, Some(fixture.size)).await.unwrap();
    assert_eq!(*fixture.owner.difference_offsets.lock().unwrap(), [1200, 1200]);
    assert_eq!(fixture.offsets(), [0_u64; 0]);
}

#[tokio::test]
async fn invalid_difference_is_continued_by_the_whole_download() {
    let fixture = Fixture::new();
    let (archives, _, [first, _]) = fixture.start_with_base().await;
    *fixture.owner.differences.lock().unwrap() = vec![[first, vec![0xff; 40]].concat()];
    archives.fetch(fixture.digest, Some(fixture.size)).await.unwrap();
    assert_eq!(fixture.offsets(), [1000]);
}

#[tokio::test]
async fn download_is_whole_after_a_wrong_digest_a_lost_base_or_a_refusal() {
    for case in ["wrong digest", "lost base", "refusal"] {
        let fixture = Fixture::new();
        let (archives, base_dir, [first, second]) = fixture.start_with_base().await;
        *fixture.owner.differences.lock().unwrap() = vec![[first, second].concat()];
        match case {
            "wrong digest" => fs::write(fixture.partial_path(), [7; 600]).unwrap(),
            "lost base" => longshore_archive::remove(&base_dir).unwrap(),
            _ => fixture.owner.differences.lock().unwrap().clear(),
        }
        archives.fetch(fixture.digest, Some(fixture.size)).await.unwrap();
        assert_eq!(fixture.offsets(), [0], "{case}");
    }
}

#[tokio::test]
async fn unchanged_pieces_stay_in_a_running_base_and_are_downloaded_if_that_is_lost() {
    let lines = String::from_iter((0..400_000).map(|number| format!("# {number}\n")));
    for loses_base in [false, true] {
        let fixture = Fixture::with_script(&format!("echo newer\n{lines}"));
        let archives = fixture.start().await;
        let (old, base) = pack_script(&format!("echo older\n{lines}"));
        archives.insert(old, &base[..]).await.unwrap();
        archives.set_running([old].into());
        let index = Index::build(&base, base.len()).unwrap();
        let pieces = fixture.owner.bytes.chunks(PIECE_BYTES).zip((0..).step_by(PIECE_BYTES));
        let difference = pieces.flat_map(|(content, start)| encode_piece(&base, &index, start, content).unwrap());
        *fixture.owner.differences.lock().unwrap() = vec![difference.collect()];

        let file = fs::File::create(fixture.partial_path()).unwrap();
        let source = crate::download::DownloadSource::Archive(fixture.digest, Some(fixture.size));
        assert!(archives.downloader.try_difference(source, archives.bases(fixture.digest), &file).await.unwrap());
        assert_eq!(fs::read(fixture.partial_path()).unwrap()[PIECE_BYTES..][..4096], [0; 4096]);
        if loses_base {
            archives.remove(old).unwrap();
            // The owner repeats its request.
            assert_eq!(archives.fetch(fixture.digest, Some(fixture.size)).await.unwrap_err().code, Code::Corrupt);
        }
        *fixture.owner.differences.lock().unwrap() = vec![Vec::new()];
        archives.fetch(fixture.digest, Some(fixture.size)).await.unwrap();
        assert!(longshore_archive::verify(&archives.path(fixture.digest), &Limits::default(), None).is_ok());
        assert_eq!(fixture.offsets().contains(&0), loses_base);
    }
}

#[tokio::test]
async fn last_used_archive_of_an_app_does_not_expire() {
    let fixture = Fixture::new();
    let (archives, ..) = fixture.start_with_base().await;
    archives.fetch(fixture.digest, None).await.unwrap();
    archives.find(fixture.digest);
    let idle_times = archives.idle_times_sparing_bases(Duration::ZERO);
    assert!(idle_times[0] == (Duration::ZERO, fixture.digest) && idle_times[1].0 > Duration::ZERO, "{idle_times:?}");
}

#[tokio::test]
async fn corrupt_archive_of_a_stopped_task_is_the_base_of_its_repair() {
    let fixture = Fixture::new();
    let archives = fixture.start().await;
    let bytes = fixture.owner.bytes.to_vec();
    archives.insert(fixture.digest, &bytes[..]).await.unwrap();
    let script = archives.find(fixture.digest).unwrap().join("run.sh");
    fs::set_permissions(script, fs::Permissions::from_mode(0o444)).unwrap();
    assert!(!archives.check(fixture.digest).await);

    let index = Index::build(&bytes, bytes.len()).unwrap();
    *fixture.owner.differences.lock().unwrap() = vec![encode_piece(&bytes, &index, 0, &bytes).unwrap()];
    archives.fetch(fixture.digest, Some(fixture.size)).await.unwrap();
    assert!(archives.check(fixture.digest).await);
    assert_eq!(fixture.offsets(), [0_u64; 0]);
}

#[tokio::test]
async fn archive_is_evicted_only_while_no_task_or_request_needs_it() {
    let fixture = Fixture::new();
    let digest = fixture.digest;
    let archives = fixture.start().await;
    archives.set_needed([].into());
    archives.fetch(digest, None).await.unwrap();
    assert!(archives.unused().is_empty(), "its task has yet to arrive");
    assert!(fixture.start().await.unused().is_empty(), "the tasks are not recovered yet");
    archives.set_needed([digest].into());
    assert!(archives.unused().is_empty());

    archives.set_needed([].into());
    let listed = archives.unused().remove(0);
    assert!(listed.is_standby, "it is its app's only archive");
    let pin = archives.pin(digest);
    (listed.evict)().unwrap();
    assert!(archives.check(digest).await);
    drop(pin);
    (archives.unused().remove(0).evict)().unwrap();
    assert_eq!((archives.find(digest), fixture.file_count()), (None, 0));
}
