//! The store of archives and queued files on this node's disk, addressed by digest.
//!
//! ```text
//! blobs/<sha256>        complete and verified; created by an atomic rename, and immutable
//! blobs/incoming/N      an upload in progress; removed on any error, and at the next start
//! blobs/incoming/ID.part  a difference, which can be resumed; removed after an hour, and at the next start
//! ```
//!
//! An uploaded archive is inspected, and every copy is checked against its digest. The replicated state determines which
//! blobs are needed.

mod differences;
mod file_list;
mod replication;
mod send;
mod verify;

pub(crate) use differences::{Difference, Rebuilt};
pub(crate) use replication::Replication;
pub(crate) use send::{COMPRESSION_PERMITS, SendOptions, push_file, send_file, send_file_with};

use super::upload::{CHUNK_BYTES, TempFile, Upload, disk_failure};
use longshore_archive::{ArchiveError, Inspection, Limits, inspect};
use longshore_state::queue::MAX_FILE_BYTES;
use longshore_storage::{DiskSpace, durable};
use longshore_wire::{Code, Digest, Failure};
use sha2::{Digest as _, Sha256};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::io::AsyncRead;
use tokio::sync::watch;

/// An archive that no app references is removed at this age. A deployment resets the age until the app is committed.
const UNREFERENCED_TTL: Duration = Duration::from_secs(35);

/// A handle to the archive store. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Blobs {
    inner: Arc<Inner>,
}

/// The state that all clones of the archive store share.
#[derive(Debug)]
struct Inner {
    /// The directory of stored archives, each named after its digest.
    dir: PathBuf,
    /// The directory for uploads that have not been verified yet.
    incoming_dir: PathBuf,
    /// The size and file count limits that an archive must meet.
    limits: Limits,
    next_upload_id: AtomicU64,
    disk: DiskSpace,
    /// Held while a file is renamed, touched or removed, so that an archive that was just uploaded again is not removed
    /// as expired.
    dir_lock: Mutex<()>,
    /// A counter that is incremented whenever an archive has been stored.
    arrivals: watch::Sender<u64>,
    verify_cache: verify::VerifyCache,
}

impl Blobs {
    /// Opens the store, creates its directories, and removes partial uploads of an earlier run.
    pub(crate) fn open(data_dir: &Path, disk: DiskSpace) -> io::Result<Self> {
        let dir = data_dir.join("blobs");
        let incoming_dir = dir.join("incoming");
        if incoming_dir.exists() {
            fs::remove_dir_all(&incoming_dir)?;
        }
        fs::create_dir_all(&incoming_dir)?;
        let (arrivals, _) = watch::channel(0);
        let inner = Inner {
            dir,
            incoming_dir,
            limits: Limits::default(),
            next_upload_id: AtomicU64::new(0),
            disk,
            dir_lock: Mutex::default(),
            arrivals,
            verify_cache: verify::VerifyCache::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    pub(crate) fn disk(&self) -> &DiskSpace {
        &self.inner.disk
    }

    /// The store as a source of archives for snapshots.
    pub(crate) fn archive_dir(&self) -> longshore_archive::ArchiveDir {
        longshore_archive::ArchiveDir(self.inner.dir.clone())
    }

    pub(crate) fn contains(&self, digest: &Digest) -> bool {
        self.path(digest).exists()
    }

    /// Takes the lock that serializes renaming, touching and removing archive files.
    fn lock_dir(&self) -> MutexGuard<'_, ()> {
        self.inner.dir_lock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The path at which an archive is stored. The file may not exist.
    pub(crate) fn path(&self, digest: &Digest) -> PathBuf {
        self.inner.dir.join(digest.to_string())
    }

    /// Returns a receiver that is notified whenever an archive has been stored.
    pub(crate) fn subscribe_arrivals(&self) -> watch::Receiver<u64> {
        self.inner.arrivals.subscribe()
    }

    /// Receives an archive into a temporary file, and syncs and inspects it. Only then is it renamed to its digest.
    ///
    /// # Errors
    /// [`Code::TooLarge`], [`Code::Corrupt`] or [`Code::Invalid`] for a bad archive, [`Code::NoSpace`] if the disk is
    /// too full, and [`Code::Internal`] for a disk error.
    pub(crate) async fn store(&self, reader: impl AsyncRead + Unpin) -> Result<Inspection, Failure> {
        let (incoming, _) = self.upload("archive").receive(reader, self.incoming_path(), |_| Ok(())).await?;
        let blobs = self.clone();
        let verify_task =
            longshore_spawn::spawn_blocking(move || blobs.commit_inspected(&incoming, blobs.inspect(&incoming, None)?));
        verify_task.await.map_err(|_| Failure::new(Code::Internal, "archive inspection panicked"))?
    }

    /// Checks that a received archive is valid and, where `app` is given, belongs to that. Blocks.
    fn inspect(&self, incoming: &TempFile, app: Option<&str>) -> Result<Inspection, Failure> {
        let path = incoming.path();
        let file = fs::File::open(path).map_err(|error| disk_failure(path, &error))?;
        let inspection = inspect(io::BufReader::with_capacity(CHUNK_BYTES, &file), &self.inner.limits)
            .map_err(|error| rejection_failure(&error))?;
        if let Some(app) = app.filter(|app| *app != inspection.manifest.name) {
            return Err(Failure::new(Code::Invalid, format!("archive rejected: it is not a version of '{app}'")));
        }
        Ok(inspection)
    }

    /// Blocks.
    fn commit_inspected(&self, incoming: &TempFile, inspection: Inspection) -> Result<Inspection, Failure> {
        self.commit(incoming, inspection.digest)?;
        // The inspection has just hashed this file, so the first download need not wait for that again.
        let path = self.path(&inspection.digest);
        self.record_verified(inspection.digest, &fs::metadata(&path).map_err(|error| disk_failure(&path, &error))?);
        Ok(inspection)
    }

    /// Stores a queued file, or an archive that another control node has inspected.
    ///
    /// # Errors
    /// As [`Self::store`]; [`Code::Corrupt`] if the content does not have this digest.
    pub(crate) async fn store_copy(&self, reader: impl AsyncRead + Unpin, digest: Digest) -> Result<(), Failure> {
        let max_bytes = self.inner.limits.max_bytes.max(MAX_FILE_BYTES);
        let upload = Upload { kind: "file", max_bytes, disk: &self.inner.disk };
        let mut hasher = Sha256::new();
        let hash = |bytes: &[u8]| {
            hasher.update(bytes);
            Ok(())
        };
        let (incoming, _) = upload.receive(reader, self.incoming_path(), hash).await?;
        let actual = Digest(hasher.finalize().into());
        if actual != digest {
            return Err(Failure::new(Code::Corrupt, format!("a copy of {digest} is corrupt: its SHA-256 is {actual}")));
        }
        let blobs = self.clone();
        let commit_task = longshore_spawn::spawn_blocking(move || blobs.commit(&incoming, digest));
        commit_task.await.map_err(|_| Failure::new(Code::Internal, "storing a file panicked"))?
    }

    fn upload(&self, kind: &'static str) -> Upload<'_> {
        Upload { kind, max_bytes: self.inner.limits.max_bytes, disk: &self.inner.disk }
    }

    fn incoming_path(&self) -> PathBuf {
        self.inner.incoming_dir.join(self.inner.next_upload_id.fetch_add(1, Ordering::Relaxed).to_string())
    }

    /// Moves a verified file into the store. Blocks.
    fn commit(&self, incoming: &TempFile, digest: Digest) -> Result<(), Failure> {
        let path = incoming.path();
        touch(path).map_err(|error| disk_failure(path, &error))?;
        let rename_result = {
            let _guard = self.lock_dir();
            fs::rename(path, self.path(&digest))
        };
        rename_result.map_err(|error| disk_failure(path, &error))?;
        durable::sync(&self.inner.dir).map_err(|error| disk_failure(&self.inner.dir, &error))?;
        self.inner.arrivals.send_modify(|count| *count += 1);
        Ok(())
    }

    /// Resets an archive's age, which postpones its removal.
    fn reset_age(&self, digest: &Digest) -> Result<(), Failure> {
        let _guard = self.lock_dir();
        let path = self.path(digest);
        touch(&path).map_err(|error| disk_failure(&path, &error))
    }

    /// Whether an archive is old enough to be removed if no app references it.
    fn is_expired(&self, digest: &Digest) -> bool {
        let modified = fs::metadata(self.path(digest)).and_then(|file| file.modified());
        modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > UNREFERENCED_TTL))
    }

    /// Lists the archives that are older than [`UNREFERENCED_TTL`], and so are not being deployed. Blocks.
    fn list_expired(&self) -> io::Result<Vec<Digest>> {
        let digests =
            fs::read_dir(&self.inner.dir)?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        Ok(digests.filter(|digest| self.is_expired(digest)).collect())
    }

    /// Removes an archive, unless its age has been reset in the meantime. Blocks.
    fn remove_if_expired(&self, digest: &Digest) -> io::Result<()> {
        let _guard = self.lock_dir();
        if self.is_expired(digest) {
            fs::remove_file(self.path(digest))?;
            tracing::info!(%digest, "removed an archive that no app references");
        }
        Ok(())
    }
}

/// Sets a file's modification time to now.
fn touch(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.set_modified(SystemTime::now())
}

/// Converts an inspection error into the failure that the sender receives.
fn rejection_failure(error: &ArchiveError) -> Failure {
    let code = match error {
        ArchiveError::Io { .. } => Code::Internal,
        ArchiveError::Corrupt { .. }
        | ArchiveError::NotAnArchive(_)
        | ArchiveError::Truncated(_)
        | ArchiveError::TrailingGarbage(_)
        | ArchiveError::DigestMismatch { .. }
        | ArchiveError::FileHashMismatch { .. } => Code::Corrupt,
        ArchiveError::TooLarge { .. } | ArchiveError::TooManyFiles(_) => Code::TooLarge,
        _ => Code::Invalid,
    };
    Failure::new(code, format!("archive rejected: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_util::sync::CancellationToken;

    fn open(dir: &Path, min_free_bytes: u64) -> Blobs {
        Blobs::open(dir, DiskSpace::new(dir, min_free_bytes, CancellationToken::new())).unwrap()
    }

    #[test]
    fn archive_is_not_removed_during_deployment() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = open(dir.path(), 0);
        let digest = Digest([7; 32]);
        let file = fs::File::create(blobs.path(&digest)).unwrap();
        let backdate = || file.set_modified(SystemTime::now() - 2 * UNREFERENCED_TTL).unwrap();
        assert_eq!(blobs.list_expired().unwrap(), [], "a new archive has not expired");
        backdate();
        assert_eq!(blobs.list_expired().unwrap(), [digest]);
        blobs.reset_age(&digest).unwrap();
        blobs.remove_if_expired(&digest).unwrap();
        assert!(blobs.contains(&digest), "the archive is being deployed again");
        backdate();
        blobs.remove_if_expired(&digest).unwrap();
        assert!(!blobs.contains(&digest));
    }

    #[tokio::test]
    async fn invalid_archive_is_rejected_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let blobs = open(dir.path(), 0);
        assert!(blobs.store(&b"no tar at all"[..]).await.is_err());
        assert_eq!(blobs.store_copy(&b"other content"[..], Digest([7; 32])).await.unwrap_err().code, Code::Corrupt);
        assert_eq!(fs::read_dir(dir.path().join("blobs/incoming")).unwrap().count(), 0);
        assert_eq!(fs::read_dir(dir.path().join("blobs")).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn upload_is_rejected_when_disk_space_is_low() {
        let dir = tempfile::tempdir().unwrap();
        // No disk has this much free space.
        let failure = open(dir.path(), u64::MAX).store(&[0; 1024][..]).await.unwrap_err();
        assert_eq!(failure.code, Code::NoSpace);
        assert_eq!(fs::read_dir(dir.path().join("blobs/incoming")).unwrap().count(), 0);
    }
}
