//! Archives on this node's disk, by digest.
//!
//! ```text
//! blobs/<sha256>        complete and verified: appears by rename, never changes
//! blobs/incoming/N      being received; removed on any error, and at the next start
//! ```
//!
//! Every archive is inspected, whoever sends it. The replicated state says which archives are needed.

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

/// An archive that no app names is removed at this age. One that is being deployed is kept young until it is committed.
const KEEP_UNNAMED: Duration = Duration::from_secs(35);

/// The store. Cheap to clone.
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
    /// Held while names in the directory change, so that an archive that has just arrived again is not removed as old.
    naming: Mutex<()>,
    arrivals: watch::Sender<u64>,
    verified: verify::Verified,
}

impl Blobs {
    /// Opens the store, makes its directories, and removes unfinished files of an earlier run.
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

    /// Whether this node has an archive.
    pub(crate) fn has(&self, digest: &Digest) -> bool {
        self.path(digest).exists()
    }

    fn naming(&self) -> MutexGuard<'_, ()> {
        self.inner.naming.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The path of an archive, if this node has it.
    pub(crate) fn path(&self, digest: &Digest) -> PathBuf {
        self.inner.dir.join(digest.to_string())
    }

    /// Changes whenever an archive has arrived.
    pub(crate) fn arrivals(&self) -> watch::Receiver<u64> {
        self.inner.arrivals.subscribe()
    }

    /// Receives an archive into a file, syncs it, inspects it and compares it with `expected`. Only then it gets its name.
    ///
    /// # Errors
    /// [`Code::TooLarge`], [`Code::Corrupt`], [`Code::Invalid`] by what is wrong with it, [`Code::NoSpace`] when the disk has too
    /// little room, [`Code::Internal`] when it fails.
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
        let inspection =
            verifying.await.map_err(|_| Failure::new(Code::Internal, "the archive's inspection panicked"))??;
        self.inner.arrivals.send_modify(|count| *count += 1);
        Ok(inspection)
    }

    /// Blocking: inspects and renames.
    fn verify_and_rename(&self, incoming: Incoming, expected: Option<Digest>) -> Result<Inspection, Failure> {
        let path = incoming.path();
        let file = fs::File::open(path).map_err(|error| failed(path, &error))?;
        let inspection =
            inspect(io::BufReader::with_capacity(CHUNK, file), &self.inner.limits).map_err(|error| refused(&error))?;
        if let Some(expected) = expected.filter(|expected| *expected != inspection.digest) {
            return Err(refused(&ArchiveError::DigestMismatch { expected, actual: inspection.digest }));
        }
        touch(path).map_err(|error| failed(path, &error))?;
        let renamed = {
            let _naming = self.naming();
            fs::rename(path, self.path(&inspection.digest))
        };
        renamed.map_err(|error| failed(path, &error))?;
        durable::sync(&self.inner.dir).map_err(|error| failed(&self.inner.dir, &error))?;
        Ok(inspection)
    }

    /// Starts an archive's age again.
    fn keep(&self, digest: &Digest) -> Result<(), Failure> {
        let (_naming, path) = (self.naming(), self.path(digest));
        touch(&path).map_err(|error| failed(&path, &error))
    }

    fn is_old(&self, digest: &Digest) -> bool {
        let changed = fs::metadata(self.path(digest)).and_then(|file| file.modified());
        changed.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > KEEP_UNNAMED))
    }

    /// Blocking: the archives that are not being deployed.
    fn old(&self) -> io::Result<Vec<Digest>> {
        let digests =
            fs::read_dir(&self.inner.dir)?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        Ok(digests.filter(|digest| self.is_old(digest)).collect())
    }

    /// Blocking: removes an archive, unless it has just arrived again.
    fn remove(&self, digest: &Digest) -> io::Result<()> {
        let _naming = self.naming();
        if self.is_old(digest) {
            fs::remove_file(self.path(digest))?;
            tracing::info!(%digest, "archive removed: no app names it any more");
        }
        Ok(())
    }
}

fn touch(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.set_modified(SystemTime::now())
}

/// What the sender learns about a bad archive.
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
    Failure::new(code, format!("the archive is refused: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio_util::sync::CancellationToken;

    fn open(folder: &Path, low: u64) -> Blobs {
        Blobs::open(folder, DiskSpace::new(folder, low, CancellationToken::new())).unwrap()
    }

    #[test]
    fn an_archive_is_not_removed_while_it_is_being_deployed() {
        let folder = tempfile::tempdir().unwrap();
        let blobs = open(folder.path(), 0);
        let digest = Digest([7; 32]);
        let file = fs::File::create(blobs.path(&digest)).unwrap();
        let age = || file.set_modified(SystemTime::now() - 2 * KEEP_UNNAMED).unwrap();
        assert_eq!(blobs.old().unwrap(), [], "it is new");
        age();
        assert_eq!(blobs.old().unwrap(), [digest]);
        blobs.keep(&digest).unwrap();
        blobs.remove(&digest).unwrap();
        assert!(blobs.has(&digest), "it is being deployed again");
        age();
        blobs.remove(&digest).unwrap();
        assert!(!blobs.has(&digest));
    }

    #[tokio::test]
    async fn garbage_is_refused_and_nothing_stays() {
        let folder = tempfile::tempdir().unwrap();
        let blobs = open(folder.path(), 0);
        assert!(blobs.store(&b"no tar at all"[..], None).await.is_err());
        assert_eq!(fs::read_dir(folder.path().join("blobs/incoming")).unwrap().count(), 0);
        assert_eq!(fs::read_dir(folder.path().join("blobs")).unwrap().count(), 1);
    }

    #[tokio::test]
    async fn an_upload_leaves_space_for_the_log() {
        let folder = tempfile::tempdir().unwrap();
        // No disk has so much.
        let refused = open(folder.path(), u64::MAX).store(&[0; 1024][..], None).await.unwrap_err();
        assert_eq!(refused.code, Code::NoSpace);
        assert_eq!(fs::read_dir(folder.path().join("blobs/incoming")).unwrap().count(), 0);
    }
}
