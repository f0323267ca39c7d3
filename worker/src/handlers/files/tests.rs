//! Tests of file transfers: resuming after a lost session, rejected writes, and reads.

use super::*;
use crate::background::Background;
use crate::handlers::jobs::Jobs;
use crate::socket::CurrentSession;
use crate::testing::eventually;
use bytes::Bytes;
use longshore_spawn::TaskTracker;
use longshore_transport::{AuthenticatedLink, Head, RejectAll, Session, SessionHandler, SessionOptions};
use longshore_wire::file::{DIGEST_BYTES, FileContent, FileGet};
use longshore_wire::job::ResponsePart;
use longshore_wire::{Digest, NodeId, RequestId, Role, class, decode_all};
use std::path::Path;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// A job time limit that is long enough never to expire in a test.
const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// Connects an in-memory session pair. Returns the worker's end, and the peer's end, which `control` serves.
fn session_pair(control: impl SessionHandler) -> (Session, Session) {
    let (worker_io, control_io) = tokio::io::duplex(64 * 1024);
    let start = |io, role, service: Arc<dyn SessionHandler>| {
        let link = AuthenticatedLink::over_http(io, NodeId::from_u128(1), role);
        Session::start(link, SessionOptions::default(), service)
    };
    (start(worker_io, Role::Control, Arc::new(RejectAll)), start(control_io, Role::Worker, Arc::new(control)))
}

/// A fake control node that serves one file, and aborts each session after a number of bytes.
struct FileServer {
    bytes: Vec<u8>,
    max_bytes_per_session: usize,
}

impl SessionHandler for FileServer {
    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, mut stream: Stream) {
        assert_eq!(head.class, class::FILE_GET_ZSTD);
        let start = usize::try_from(decode::<FileGet>(&body).unwrap().offset).unwrap();
        let end = self.bytes.len().min(start + self.max_bytes_per_session);
        let bytes = Bytes::from(zstd::encode_all(&self.bytes[start..end], 1).unwrap());
        let is_complete = end == self.bytes.len();
        let session = session.clone();
        TaskTracker::new().spawn(async move {
            stream.send(bytes).await.unwrap();
            if is_complete {
                tokio::io::AsyncWriteExt::shutdown(&mut stream).await.unwrap();
            } else {
                // It does not matter how many of the bytes arrive before the abort.
                tokio::time::sleep(Duration::from_millis(100)).await;
                session.abort();
            }
        });
    }
}

/// A file handler with temporary directories, and without a session until a test provides one.
struct Fixture {
    allowed_dir: PathBuf,
    /// Holds a cleanup symlink to each temporary file that is being written.
    incoming_dir: PathBuf,
    files: Arc<FileHandler>,
    /// Sets the session over which the handler downloads, or the reason why there is none.
    current_session: watch::Sender<CurrentSession>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let allowed_dir = dir.path().join("allowed");
        let incoming_dir = dir.path().join("data/arriving");
        fs::create_dir(&allowed_dir).unwrap();
        let (current_session, session) = watch::channel(Err("not connected yet".to_owned()));
        let allowed_dirs =
            AllowedDirs { worker_name: "w1".into(), is_configurable: true, allowed: vec![allowed_dir.clone()] };
        let files = Arc::new(FileHandler::new(
            allowed_dirs,
            incoming_dir.clone(),
            Downloader::new(dir.path().join("data/downloads"), &crate::budget::Budget::new(dir.path()), session, None),
        ));
        Self { allowed_dir, incoming_dir, files, current_session, _dir: dir }
    }

    /// Counts the entries in the allowed directory and the cleanup symlinks.
    fn entry_count(&self) -> usize {
        let count = |dir: &Path| fs::read_dir(dir).map_or(0, Iterator::count);
        count(&self.allowed_dir) + count(&self.incoming_dir)
    }

    /// Starts a job that writes a file.
    fn start_write(&self, jobs: &Arc<Jobs>, request: &FileWrite) -> Arc<crate::handlers::jobs::Job> {
        let job_request = JobRequest {
            id: None,
            service: String::new(),
            body: encode(request),
            caller: "test".into(),
            timeout_ms: 0,
            disconnect_grace_ms: 0,
            max_part_bytes: 0,
        };
        let files = Arc::clone(&self.files);
        jobs.start(
            RequestId::from_u128(1),
            LONG_TIMEOUT,
            |output| async move { files.write(&job_request, &output).await },
        )
        .unwrap()
    }

    /// Writes a file, and returns the last progress message.
    async fn write_to_end(&self, request: &FileWrite) -> Result<FileProgress, Failure> {
        let job = self.start_write(&new_jobs(), request);
        let mut last = None;
        for number in 0.. {
            let (bytes, is_last) = match job.part(number, 4096).await {
                ResponsePart::More(bytes) => (bytes, false),
                ResponsePart::Last(bytes) => (bytes, true),
                ResponsePart::Failed(failure) => return Err(failure),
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

/// Creates an empty job table for a test.
fn new_jobs() -> Arc<Jobs> {
    Arc::new(Jobs::new(RequestId::default(), Background::default()))
}

/// Builds a request to write `bytes` as `a.txt` at `path`. Its mode includes the setuid bit.
fn write_request(path: &str, bytes: &[u8]) -> FileWrite {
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
    let fixture = Fixture::new();
    let bytes: Vec<u8> = (0..200_000_u32).flat_map(u32::to_be_bytes).collect();
    let control = || session_pair(FileServer { bytes: bytes.clone(), max_bytes_per_session: 300_000 });
    let request = write_request("", &bytes);
    let writing = fixture.write_to_end(&request);
    let connecting = async {
        loop {
            let (worker, _control) = control();
            drop(fixture.current_session.send_replace(Ok(worker.clone())));
            worker.closed().await;
        }
    };
    let written = tokio::select! {
        written = writing => written.unwrap(),
        () = connecting => unreachable!(),
    };
    let path = fixture.allowed_dir.join("a.txt");
    assert_eq!(written, FileProgress::Written(path.display().to_string()));
    assert_eq!(fs::read(&path).unwrap(), bytes);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o7777, 0o750, "the setuid bit must be dropped");
    assert_eq!(fixture.entry_count(), 1);
}

#[tokio::test]
async fn failed_transfers_leave_no_files_behind() {
    let fixture = Fixture::new();
    let (worker, _control) = session_pair(FileServer { bytes: b"other".to_vec(), max_bytes_per_session: 100 });
    drop(fixture.current_session.send_replace(Ok(worker)));
    let valid = write_request("", b"bytes");
    assert_eq!(fixture.write_to_end(&valid).await.unwrap_err().code, Code::Corrupt);
    let huge = FileWrite { size: u64::MAX, ..valid.clone() };
    assert_eq!(fixture.write_to_end(&huge).await.unwrap_err().code, Code::NoSpace);
    let dry_run = FileWrite { content: None, ..valid.clone() };
    assert!(matches!(fixture.write_to_end(&dry_run).await, Ok(FileProgress::Written(_))));
    assert_eq!(fixture.entry_count(), 0);

    // Without a session, the transfer waits.
    drop(fixture.current_session.send_replace(Err("cut off".into())));
    let jobs = new_jobs();
    let _job = fixture.start_write(&jobs, &valid);
    eventually("the temporary file and its symlink", || (fixture.entry_count() == 2).then_some(())).await;
    jobs.stop(RequestId::from_u128(1));
    eventually("the cleanup after the stop", || (fixture.entry_count() == 0).then_some(())).await;

    // Simulate the leftovers of a power failure.
    create_private_dir(&fixture.incoming_dir).unwrap();
    fs::write(fixture.allowed_dir.join(".longshore-1"), "half").unwrap();
    symlink(fixture.allowed_dir.join(".longshore-1"), fixture.incoming_dir.join("1")).unwrap();
    let allowed_dirs =
        AllowedDirs { worker_name: "w1".into(), is_configurable: true, allowed: vec![fixture.allowed_dir.clone()] };
    FileHandler::new(allowed_dirs, fixture.incoming_dir.clone(), fixture.files.downloader.clone());
    assert_eq!(fixture.entry_count(), 0);
}

#[tokio::test]
async fn sending_a_file_again_resumes_it() {
    let fixture = Fixture::new();
    let jobs = new_jobs();
    let request = write_request("", b"first second");
    let (worker, _control) = session_pair(FileServer { bytes: b"first second".to_vec(), max_bytes_per_session: 6 });
    drop(fixture.current_session.send_replace(Ok(worker)));
    let _job = fixture.start_write(&jobs, &request);
    let arrived =
        || fs::read_dir(&fixture.allowed_dir).unwrap().flatten().find(|file| file.metadata().unwrap().len() == 6);
    eventually("the first part", arrived).await;
    jobs.stop(RequestId::from_u128(1));
    eventually("the job to stop", || (fixture.entry_count() == 0).then_some(())).await;
    // This control node has the wrong first part, so the write succeeds only if it resumes.
    let (worker, _control) = session_pair(FileServer { bytes: b"wrong second".to_vec(), max_bytes_per_session: 100 });
    drop(fixture.current_session.send_replace(Ok(worker)));
    fixture.write_to_end(&request).await.unwrap();
    assert_eq!(fs::read(fixture.allowed_dir.join("a.txt")).unwrap(), b"first second");
    assert_eq!(fixture.allowed_dir.join("a.txt").metadata().unwrap().nlink(), 1);
}

#[tokio::test]
async fn replaced_file_keeps_its_mode_and_owner_unless_overridden() {
    let fixture = Fixture::new();
    let request = write_request("", b"");
    let path = fixture.allowed_dir.join("a.txt");
    let attributes = || path.metadata().map(|file| (file.mode() & 0o7777, file.uid(), file.gid())).unwrap();
    fs::write(&path, "old").unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    let is_root = std::os::unix::fs::chown(&path, Some(4100), Some(4200)).is_ok();
    let (_, uid, gid) = attributes();
    let owned_by = |owner: &str| FileWrite { owner: Some(owner.into()), ..request.clone() };
    assert_eq!(fixture.write_to_end(&owned_by("no-such-user")).await.unwrap_err().code, Code::NotFound);
    assert_eq!(fs::read(&path).unwrap(), b"old");
    fixture.write_to_end(&request).await.unwrap();
    assert_eq!((attributes(), fs::read(&path).unwrap()), ((0o600, uid, gid), vec![]));
    fixture.write_to_end(&FileWrite { keep_mode: false, ..request.clone() }).await.unwrap();
    assert_eq!(attributes(), (0o750, uid, gid));
    let error_code = fixture.write_to_end(&owned_by("root:4300")).await.err().map(|failure| failure.code);
    let expected = if is_root { (None, (0o750, 0, 4300)) } else { (Some(Code::Forbidden), (0o750, uid, gid)) };
    assert_eq!((error_code, attributes()), expected);
}

/// Passes the streams that the peer opens to a channel.
struct StreamCollector(mpsc::Sender<Stream>);

impl SessionHandler for StreamCollector {
    fn open(&self, _: &Session, _: Head<'_>, _: Bytes, stream: Stream) {
        self.0.try_send(stream).unwrap();
    }
}

#[tokio::test]
async fn read_from_an_offset_returns_the_digest_of_the_whole_file() {
    let fixture = Fixture::new();
    let bytes = vec![7; 100_000];
    fs::write(fixture.allowed_dir.join("log"), &bytes).unwrap();
    let (sender, mut streams) = mpsc::channel(1);
    let (caller, _worker) = session_pair(StreamCollector(sender));
    for (path, offset) in [("log", 0), ("log", 70_000), ("none", 0)] {
        let mut stream = caller.open(class::FILE_READ, Bytes::new()).await.unwrap();
        let files = Arc::clone(&fixture.files);
        let worker_stream = streams.recv().await.unwrap();
        TaskTracker::new().spawn(async move {
            files.read(FileRead { caller: "test".into(), path: path.into(), offset }, worker_stream).await;
        });
        let mut response = Vec::new();
        let read = stream.read_to_end(&mut response).await;
        if path == "none" {
            assert!(read.unwrap_err().to_string().contains("does not exist"));
            continue;
        }
        let length = usize::try_from(u32::from_be_bytes(response[..4].try_into().unwrap())).unwrap();
        let head: FileHead = decode(&response[4..4 + length]).unwrap();
        assert_eq!(head.size, 100_000);
        let (content, digest) = response[4 + length..].split_at(response.len() - 4 - length - DIGEST_BYTES);
        assert_eq!(content.len() as u64, 100_000 - offset);
        assert_eq!(digest, Sha256::digest(&bytes).as_slice());
    }
}
