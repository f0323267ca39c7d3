//! The store of archives on this node's disk, addressed by digest.
//!
//! ```text
//! blobs/<sha256>        complete and verified; created by an atomic rename, and immutable
//! blobs/incoming/N      an upload in progress; removed on any error, and at the next start
//! ```
//!
//! Every archive is inspected, regardless of its sender. The replicated state determines which archives are needed.

mod replication;
mod send;
mod verify;

pub(crate) use replication::Replication;
pub(crate) use send::{COMPRESSORS, Part, push_file, send_file, send_part};

use super::incoming::{CHUNK, Incoming, Upload, failed};
use longshore_archive::{ArchiveError, Inspection, Limits, inspect};
use longshore_storage::{DiskSpace, durable};
use longshore_wire::{Code, Digest, Failure};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::io::AsyncRead;
use tokio::sync::watch;

/// An archive that no app references is removed at this age. A deployment resets the age until the app is committed.
const KEEP_UNNAMED: Duration = Duration::from_secs(35);

/// A handle to the archive store. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Blobs {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    incoming: PathBuf,
    limits: Limits,
    next: AtomicU64,
    disk: DiskSpace,
    /// Held while a file is renamed, touched or removed, so that an archive that was just uploaded again is not removed
    /// as expired.
    naming: Mutex<()>,
    arrivals: watch::Sender<u64>,
    verified: verify::Verified,
}

impl Blobs {
    /// Opens the store, creates its directories, and removes partial uploads of an earlier run.
    pub(crate) fn open(data_dir: &Path, disk: DiskSpace) -> io::Result<Self> {
        let dir = data_dir.join("blobs");
        let incoming = dir.join("incoming");
        if incoming.exists() {
            fs::remove_dir_all(&incoming)?;
        }
        fs::create_dir_all(&incoming)?;
        let (arrivals, _) = watch::channel(0);
        let inner = Inner {
            dir,
            incoming,
            limits: Limits::default(),
            next: AtomicU64::new(0),
            disk,
            naming: Mutex::default(),
            arrivals,
            verified: verify::Verified::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    pub(crate) fn has(&self, digest: &Digest) -> bool {
        self.path(digest).exists()
    }

    fn naming(&self) -> MutexGuard<'_, ()> {
        self.inner.naming.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The path at which an archive is stored. The file may not exist.
    pub(crate) fn path(&self, digest: &Digest) -> PathBuf {
        self.inner.dir.join(digest.to_string())
    }

    /// Returns a receiver that is notified whenever an archive has been stored.
    pub(crate) fn arrivals(&self) -> watch::Receiver<u64> {
        self.inner.arrivals.subscribe()
    }

    /// Receives an archive into a temporary file, syncs and inspects it, and compares its digest with `expected`. Only
    /// then is the file renamed to its digest.
    ///
    /// # Errors
    /// [`Code::TooLarge`], [`Code::Corrupt`] or [`Code::Invalid`] for a bad archive, [`Code::NoSpace`] if the disk is
    /// too full, and [`Code::Internal`] for a disk error.
    pub(crate) async fn store(
        &self,
        reader: impl AsyncRead + Unpin,
        expected: Option<Digest>,
    ) -> Result<Inspection, Failure> {
        let number = self.inner.next.fetch_add(1, Ordering::Relaxed);
        let upload = Upload { what: "archive", most: self.inner.limits.max_bytes, disk: &self.inner.disk };
        let path = self.inner.incoming.join(number.to_string());
        let (incoming, _) = upload.receive(reader, path, |_| ()).await?;
        let blobs = self.clone();
        let verifying = tokio::task::spawn_blocking(move || blobs.verify_and_rename(incoming, expected));
        let inspection = verifying.await.map_err(|_| Failure::new(Code::Internal, "archive inspection panicked"))??;
        self.inner.arrivals.send_modify(|count| *count += 1);
        Ok(inspection)
    }

    /// Inspects an uploaded file and moves it into the store. Blocks.
    fn verify_and_rename(&self, incoming: Incoming, expected: Option<Digest>) -> Result<Inspection, Failure> {
        let path = incoming.path();
        let file = fs::File::open(path).map_err(|error| failed(path, &error))?;
        let inspection =
            inspect(io::BufReader::with_capacity(CHUNK, file), &self.inner.limits).map_err(|error| refused(&error))?;
        if let Some(expected) = expected
            && expected != inspection.digest
        {
            return Err(refused(&ArchiveError::DigestMismatch { expected, actual: inspection.digest }));
        }
        touch(path).map_err(|error| failed(path, &error))?;
        let renamed = {
            let _guard = self.naming();
            fs::rename(path, self.path(&inspection.digest))
        };
        renamed.map_err(|error| failed(path, &error))?;
        durable::sync(&self.inner.dir).map_err(|error| failed(&self.inner.dir, &error))?;
        Ok(inspection)
    }

    /// Resets an archive's age, which postpones its removal.
    fn keep(&self, digest: &Digest) -> Result<(), Failure> {
        let _guard = self.naming();
        let path = self.path(digest);
        touch(&path).map_err(|error| failed(&path, &error))
    }

    fn is_old(&self, digest: &Digest) -> bool {
        let changed = fs::metadata(self.path(digest)).and_then(|file| file.modified());
        changed.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > KEEP_UNNAMED))
    }

    /// Lists the archives that are older than [`KEEP_UNNAMED`], and so are not being deployed. Blocks.
    fn old(&self) -> io::Result<Vec<Digest>> {
        let digests =
            fs::read_dir(&self.inner.dir)?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        Ok(digests.filter(|digest| self.is_old(digest)).collect())
    }

    /// Removes an archive, unless its age has been reset in the meantime. Blocks.
    fn remove(&self, digest: &Digest) -> io::Result<()> {
        let _guard = self.naming();
        if self.is_old(digest) {
            fs::remove_file(self.path(digest))?;
            tracing::info!(%digest, "removed an archive that no app references");
        }
        Ok(())
    }
}

fn touch(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.set_modified(SystemTime::now())
}

/// Converts an inspection error into the failure that the sender receives.
fn refused(error: &ArchiveError) -> Failure {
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

    fn open(folder: &Path, low: u64) -> Blobs {
        Blobs::open(folder, DiskSpace::new(folder, low, CancellationToken::new())).unwrap()
    }

    #[test]
    fn archive_is_not_removed_during_deployment() {
        let folder = tempfile::tempdir().unwrap();
        let blobs = open(folder.path(), 0);
        let digest = Digest([7; 32]);
        let file = fs::File::create(blobs.path(&digest)).unwrap();
        let age = || file.set_modified(SystemTime::now() - 2 * KEEP_UNNAMED).unwrap();
        assert_eq!(blobs.old().unwrap(), [], "a new archive has not expired");
        age();
        assert_eq!(blobs.old().unwrap(), [digest]);
        blobs.keep(&digest).unwrap();
        blobs.remove(&digest).unwrap();
        assert!(blobs.has(&digest), "the archive is being deployed again");
        age();
        blobs.remove(&digest).unwrap();
        assert!(!blobs.has(&digest));
    }

    #[tokio::test]
    async fn invalid_archive_is_rejected_and_leaves_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let blobs = open(folder.path(), 0);
        assert!(blobs.store(&b"no tar at all"[..], None).await.is_err());
        assert_eq!(fs::read_dir(folder.path().join("blobs/incoming")).unwrap().count(), 0);
        assert_eq!(fs::read_dir(folder.path().join("blobs")).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn upload_is_rejected_when_disk_space_is_low() {
        let folder = tempfile::tempdir().unwrap();
        // No disk has this much free space.
        let refused = open(folder.path(), u64::MAX).store(&[0; 1024][..], None).await.unwrap_err();
        assert_eq!(refused.code, Code::NoSpace);
        assert_eq!(fs::read_dir(folder.path().join("blobs/incoming")).unwrap().count(), 0);
    }
}
