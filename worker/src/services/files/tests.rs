//! Tests of file transfers: resuming after a lost session, rejected writes, and reads.

use super::*;
use crate::background::Background;
use crate::services::jobs::Jobs;
use crate::socket::CurrentSession;
use crate::testing::eventually;
use bytes::Bytes;
use longshore_transport::{AuthenticatedLink, Head, RefuseAll, Service, Session, SessionOptions};
use longshore_wire::ask::Part;
use longshore_wire::file::{DIGEST, FileContent, FileGet};
use longshore_wire::{Digest, NodeId, RequestId, Role, class, decode_all};
use std::path::Path;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_util::task::TaskTracker;

const LONG: Duration = Duration::from_secs(60);

/// Connects an in-memory session pair. Returns the worker's end, and the peer's end, which `control` serves.
fn session(control: impl Service) -> (Session, Session) {
    let (near, far) = tokio::io::duplex(64 * 1024);
    let start = |io, role, service: Arc<dyn Service>| {
        let proven = AuthenticatedLink::over_http(io, NodeId::from_u128(1), role);
        Session::start(proven, SessionOptions::default(), service)
    };
    (start(near, Role::Control, Arc::new(RefuseAll)), start(far, Role::Worker, Arc::new(control)))
}

/// A fake control node that serves one file, and aborts each session after a number of bytes.
struct Holder {
    bytes: Vec<u8>,
    most: usize,
}

impl Service for Holder {
    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, mut stream: Stream) {
        if head.class != class::FILE_GET {
            return stream.reset(Failure::new(Code::Unsupported, "this owner does not compress"));
        }
        let start = usize::try_from(decode::<FileGet>(&body).unwrap().offset).unwrap();
        let end = self.bytes.len().min(start + self.most);
        let bytes = Bytes::copy_from_slice(&self.bytes[start..end]);
        let is_all = end == self.bytes.len();
        let session = session.clone();
        TaskTracker::new().spawn(async move {
            stream.send(bytes).await.unwrap();
            if is_all {
                tokio::io::AsyncWriteExt::shutdown(&mut stream).await.unwrap();
            } else {
                // It does not matter how many of the bytes arrive before the abort.
                tokio::time::sleep(Duration::from_millis(100)).await;
                session.abort();
            }
        });
    }
}

struct Scene {
    allowed: PathBuf,
    arriving: PathBuf,
    files: Arc<Files>,
    current: watch::Sender<CurrentSession>,
    _dir: tempfile::TempDir,
}

impl Scene {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let allowed = dir.path().join("allowed");
        let arriving = dir.path().join("data/arriving");
        fs::create_dir(&allowed).unwrap();
        let (current, session) = watch::channel(Err("not connected yet".to_owned()));
        let folders = Folders { worker: "w1".into(), allowed: vec![allowed.clone()] };
        let files = Arc::new(Files::new(
            folders,
            arriving.clone(),
            Downloader::new(dir.path().join("data/downloads"), session, None),
        ));
        Self { allowed, arriving, files, current, _dir: dir }
    }

    /// Counts the entries in the allowed directory and the cleanup symlinks.
    fn left(&self) -> usize {
        let count = |folder: &Path| fs::read_dir(folder).map_or(0, Iterator::count);
        count(&self.allowed) + count(&self.arriving)
    }

    /// Starts a job that writes a file.
    fn write(&self, jobs: &Arc<Jobs>, wish: &FileWrite) -> Arc<crate::services::jobs::Job> {
        let ask = Ask {
            id: None,
            service: String::new(),
            body: encode(wish),
            caller: "test".into(),
            timeout_ms: 0,
            away_ms: 0,
            part: 0,
        };
        let files = Arc::clone(&self.files);
        jobs.begin(RequestId::from_u128(1), LONG, |output| async move { files.write(&ask, &output).await }).unwrap()
    }

    /// Writes a file, and returns the last progress message.
    async fn written(&self, wish: &FileWrite) -> Result<FileProgress, Failure> {
        let job = self.write(&jobs(), wish);
        let mut last = None;
        for number in 0.. {
            let (bytes, is_last) = match job.part(number, 4096).await {
                Part::More(bytes) => (bytes, false),
                Part::Last(bytes) => (bytes, true),
                Part::Failed(failure) => return Err(failure),
                other => panic!("{other:?}"),
            };
            last = decode_all(&bytes).unwrap().pop().or(last);
            if is_last {
                break;
            }
        }
        Ok(last.unwrap())
    }
}

fn jobs() -> Arc<Jobs> {
    Arc::new(Jobs::new(RequestId::default(), Background::default()))
}

fn wish(path: &str, bytes: &[u8]) -> FileWrite {
    let digest = Digest(Sha256::digest(bytes).into());
    let content = Some(FileContent { digest, holder: NodeId::from_u128(1), rate: None });
    FileWrite {
        path: path.into(),
        name: "a.txt".into(),
        size: bytes.len() as u64,
        mode: 0o4750,
        keep_mode: true,
        owner: None,
        content,
    }
}

#[tokio::test]
async fn file_transfer_spans_sessions_and_preserves_permissions() {
    let scene = Scene::new();
    let bytes: Vec<u8> = (0..200_000_u32).flat_map(u32::to_be_bytes).collect();
    let control = || session(Holder { bytes: bytes.clone(), most: 300_000 });
    let request = wish("", &bytes);
    let writing = scene.written(&request);
    let connecting = async {
        loop {
            let (worker, _control) = control();
            drop(scene.current.send_replace(Ok(worker.clone())));
            worker.closed().await;
        }
    };
    let written = tokio::select! {
        written = writing => written.unwrap(),
        () = connecting => unreachable!(),
    };
    let path = scene.allowed.join("a.txt");
    assert_eq!(written, FileProgress::Written(path.display().to_string()));
    assert_eq!(fs::read(&path).unwrap(), bytes);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o7777, 0o750, "the setuid bit must be dropped");
    assert_eq!(scene.left(), 1);
}

#[tokio::test]
async fn failed_transfers_leave_no_files_behind() {
    let scene = Scene::new();
    let (worker, _control) = session(Holder { bytes: b"other".to_vec(), most: 100 });
    drop(scene.current.send_replace(Ok(worker)));
    let good = wish("", b"bytes");
    assert_eq!(scene.written(&good).await.unwrap_err().code, Code::Corrupt);
    let huge = FileWrite { size: u64::MAX, ..good.clone() };
    assert_eq!(scene.written(&huge).await.unwrap_err().code, Code::NoSpace);
    let only_asked = FileWrite { content: None, ..good.clone() };
    assert!(matches!(scene.written(&only_asked).await, Ok(FileProgress::Written(_))));
    assert_eq!(scene.left(), 0);

    // Without a session, the transfer waits.
    drop(scene.current.send_replace(Err("cut off".into())));
    let jobs = jobs();
    let _job = scene.write(&jobs, &good);
    eventually("the temporary file and its symlink", || (scene.left() == 2).then_some(())).await;
    jobs.stop(RequestId::from_u128(1));
    eventually("the cleanup after the stop", || (scene.left() == 0).then_some(())).await;

    // Simulate the leftovers of a power failure.
    make_private(&scene.arriving).unwrap();
    fs::write(scene.allowed.join(".longshore-1"), "half").unwrap();
    symlink(scene.allowed.join(".longshore-1"), scene.arriving.join("1")).unwrap();
    let folders = Folders { worker: "w1".into(), allowed: vec![scene.allowed.clone()] };
    Files::new(folders, scene.arriving.clone(), scene.files.downloader.clone());
    assert_eq!(scene.left(), 0);
}

#[tokio::test]
async fn sending_a_file_again_resumes_it() {
    let scene = Scene::new();
    let jobs = jobs();
    let request = wish("", b"first second");
    let (worker, _control) = session(Holder { bytes: b"first second".to_vec(), most: 6 });
    drop(scene.current.send_replace(Ok(worker)));
    let _job = scene.write(&jobs, &request);
    let arrived = || fs::read_dir(&scene.allowed).unwrap().flatten().find(|file| file.metadata().unwrap().len() == 6);
    eventually("the first part", arrived).await;
    jobs.stop(RequestId::from_u128(1));
    eventually("the job to stop", || (scene.left() == 0).then_some(())).await;
    // This control node has the wrong first part, so the write succeeds only if it resumes.
    let (worker, _control) = session(Holder { bytes: b"wrong second".to_vec(), most: 100 });
    drop(scene.current.send_replace(Ok(worker)));
    scene.written(&request).await.unwrap();
    assert_eq!(fs::read(scene.allowed.join("a.txt")).unwrap(), b"first second");
    assert_eq!(scene.allowed.join("a.txt").metadata().unwrap().nlink(), 1);
}

#[tokio::test]
async fn replaced_file_keeps_its_mode_and_owner_unless_overridden() {
    let scene = Scene::new();
    let request = wish("", b"");
    let path = scene.allowed.join("a.txt");
    let attributes = || path.metadata().map(|file| (file.mode() & 0o7777, file.uid(), file.gid())).unwrap();
    fs::write(&path, "old").unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    let is_root = std::os::unix::fs::chown(&path, Some(4100), Some(4200)).is_ok();
    let (_, uid, gid) = attributes();
    let owned_by = |owner: &str| FileWrite { owner: Some(owner.into()), ..request.clone() };
    assert_eq!(scene.written(&owned_by("no-such-user")).await.unwrap_err().code, Code::NotFound);
    assert_eq!(fs::read(&path).unwrap(), b"old");
    scene.written(&request).await.unwrap();
    assert_eq!((attributes(), fs::read(&path).unwrap()), ((0o600, uid, gid), vec![]));
    scene.written(&FileWrite { keep_mode: false, ..request.clone() }).await.unwrap();
    assert_eq!(attributes(), (0o750, uid, gid));
    let refusal = scene.written(&owned_by("root:4300")).await.err().map(|failure| failure.code);
    let expected = if is_root { (None, (0o750, 0, 4300)) } else { (Some(Code::Forbidden), (0o750, uid, gid)) };
    assert_eq!((refusal, attributes()), expected);
}

/// Passes the streams that the peer opens to a channel.
struct Taker(mpsc::Sender<Stream>);

impl Service for Taker {
    fn open(&self, _: &Session, _: Head<'_>, _: Bytes, stream: Stream) {
        self.0.try_send(stream).unwrap();
    }
}

#[tokio::test]
async fn read_from_an_offset_returns_the_digest_of_the_whole_file() {
    let scene = Scene::new();
    let bytes = vec![7; 100_000];
    fs::write(scene.allowed.join("log"), &bytes).unwrap();
    let (taker, mut streams) = mpsc::channel(1);
    let (caller, _worker) = session(Taker(taker));
    for (path, offset) in [("log", 0), ("log", 70_000), ("none", 0)] {
        let mut stream = caller.open(class::FILE_READ, Bytes::new()).await.unwrap();
        let files = Arc::clone(&scene.files);
        let served = streams.recv().await.unwrap();
        TaskTracker::new().spawn(async move {
            files.read(FileRead { caller: "test".into(), path: path.into(), offset }, served).await;
        });
        let mut answer = Vec::new();
        let read = stream.read_to_end(&mut answer).await;
        if path == "none" {
            assert!(read.unwrap_err().to_string().contains("does not exist"));
            continue;
        }
        let length = usize::try_from(u32::from_be_bytes(answer[..4].try_into().unwrap())).unwrap();
        let head: FileHead = decode(&answer[4..4 + length]).unwrap();
        assert_eq!(head.size, 100_000);
        let (content, digest) = answer[4 + length..].split_at(answer.len() - 4 - length - DIGEST);
        assert_eq!(content.len() as u64, 100_000 - offset);
        assert_eq!(digest, Sha256::digest(&bytes).as_slice());
    }
}
