//! The archives that this worker holds, unpacked, each in a folder named by its digest.
//!
//! No folder gets a digest's name before all of the archive is verified. The owner sends archives and takes them away; the
//! janitor removes those that are not used.

use longshore_archive::{ArchiveError, Limits, unpack};
use longshore_wire::{Code, Digest, Failure};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;

/// A transfer fails when nothing arrives for this long.
const STALLED: Duration = Duration::from_secs(30);

/// The archives of this worker.
pub(crate) struct Archives {
    folder: PathBuf,
    held: watch::Sender<BTreeSet<Digest>>,
    /// Archives that arrive now. Two transfers of one archive would end in the same folder.
    arriving: Mutex<BTreeSet<Digest>>,
    /// When each was last looked for.
    used: Mutex<BTreeMap<Digest, Instant>>,
}

impl Archives {
    /// Lists the folder, and removes what an earlier run has left unfinished there.
    pub(crate) fn open(folder: PathBuf) -> io::Result<Self> {
        let mut held = BTreeSet::new();
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            match entry.file_name().to_str().and_then(|name| name.parse().ok()) {
                Some(digest) => drop(held.insert(digest)),
                None if entry.file_type()?.is_dir() => longshore_archive::remove(&entry.path())?,
                None => {}
            }
        }
        Ok(Self { folder, held: watch::channel(held).0, arriving: Mutex::default(), used: Mutex::default() })
    }

    /// Follows which archives are here.
    pub(crate) fn held(&self) -> watch::Receiver<BTreeSet<Digest>> {
        self.held.subscribe()
    }

    /// Where an archive is unpacked, if it is here.
    pub(crate) fn find(&self, digest: Digest) -> Option<PathBuf> {
        self.used.lock().unwrap_or_else(PoisonError::into_inner).insert(digest, Instant::now());
        self.held.borrow().contains(&digest).then(|| self.folder.join(digest.to_string()))
    }

    /// For how long each archive was not used, counted from the worker's start at most.
    pub(super) fn ages(&self) -> Vec<(Duration, Digest)> {
        let held = self.held.borrow().clone();
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        used.retain(|digest, _| held.contains(digest));
        held.into_iter().map(|digest| (used.entry(digest).or_insert_with(Instant::now).elapsed(), digest)).collect()
    }

    /// Receives an archive: verifies and unpacks it while it arrives. An archive that is here already is not read again.
    /// Returns the stream, for the answer, and the result; nothing when the program is ending.
    ///
    /// # Errors
    /// [`Code::Corrupt`] when it is not the announced archive, [`Code::Busy`] when it arrives already, [`Code::Unavailable`]
    /// when the stream or the disk fails.
    pub(crate) async fn receive<S>(self: &Arc<Self>, digest: Digest, stream: S) -> Option<(S, Result<(), Failure>)>
    where
        S: AsyncRead + Unpin + Send + 'static,
    {
        if self.find(digest).is_some() {
            return Some((stream, Ok(())));
        }
        if !self.arriving.lock().unwrap_or_else(PoisonError::into_inner).insert(digest) {
            let text = format!("archive {digest} is already being received");
            return Some((stream, Err(Failure::new(Code::Busy, text))));
        }
        let (archives, mut stream) = (Arc::clone(self), BlockingReader { stream, runtime: Handle::current() });
        let unpacking = tokio::task::spawn_blocking(move || {
            let result = archives.unpack(digest, &mut stream);
            archives.arriving.lock().unwrap_or_else(PoisonError::into_inner).remove(&digest);
            (stream.stream, result)
        });
        let (stream, result) = unpacking.await.ok()?;
        Some((stream, result.map_err(|error| failure(digest, &error))))
    }

    fn unpack(&self, digest: Digest, stream: impl Read) -> Result<(), ArchiveError> {
        unpack(stream, digest, &Limits::default(), &self.folder, &digest.to_string())?;
        self.held.send_if_modified(|held| held.insert(digest));
        Ok(())
    }

    /// Removes an archive. Blocks. The caller makes sure that nothing uses it.
    pub(crate) fn remove(&self, digest: Digest) -> io::Result<()> {
        let Some(folder) = self.find(digest) else { return Ok(()) };
        let removed = self.folder.join(format!(".{digest}.removed"));
        longshore_archive::remove(&removed)?;
        // Renamed first, so that half an archive never has the archive's name.
        match fs::rename(folder, &removed) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => self.held.send_if_modified(|held| held.remove(&digest)),
        };
        longshore_archive::remove(&removed)
    }
}

fn failure(digest: Digest, error: &ArchiveError) -> Failure {
    // The stream or the disk failed: the archive itself may be fine.
    let code = if matches!(error, ArchiveError::Io { .. }) { Code::Unavailable } else { Code::Corrupt };
    Failure::new(code, format!("archive {digest}: {error}"))
}

/// Reads a stream on a blocking thread.
struct BlockingReader<S> {
    stream: S,
    runtime: Handle,
}

impl<S: AsyncRead + Unpin> Read for BlockingReader<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let reading = async { timeout(STALLED, self.stream.read(buffer)).await };
        self.runtime.block_on(reading).unwrap_or_else(|_| {
            let text = format!("no data arrived for {} s", STALLED.as_secs());
            Err(io::Error::new(io::ErrorKind::TimedOut, text))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::pack_script;
    use std::io::Cursor;
    use std::path::Path;
    use tokio::io::AsyncWriteExt;

    fn files(folder: &Path) -> usize {
        fs::read_dir(folder).unwrap().count()
    }

    async fn receive(archives: &Arc<Archives>, digest: Digest, bytes: &[u8]) -> Result<(), Failure> {
        archives.receive(digest, Cursor::new(bytes.to_vec())).await.unwrap().1
    }

    #[tokio::test]
    async fn an_archive_is_verified_kept_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (digest, bytes) = pack_script("echo hello");
        fs::create_dir(dir.path().join(".unfinished")).unwrap();
        let archives = Arc::new(Archives::open(dir.path().to_owned()).unwrap());
        assert_eq!(files(dir.path()), 0);

        let other = receive(&archives, Digest([7; 32]), &bytes).await.unwrap_err();
        assert!(other.code == Code::Corrupt && other.message.contains("expected 0707"), "{other}");
        let mut damaged = bytes.clone();
        damaged[bytes.len() / 2] ^= 0x41;
        for wrong in [&bytes[..100], &damaged] {
            assert_eq!(receive(&archives, digest, wrong).await.unwrap_err().code, Code::Corrupt);
        }
        assert_eq!(files(dir.path()), 0, "a refused archive leaves files");

        receive(&archives, digest, &bytes).await.unwrap();
        receive(&archives, digest, b"not read again").await.unwrap();
        assert!(archives.find(digest).unwrap().join("run.sh").exists());
        assert!(Archives::open(dir.path().to_owned()).unwrap().find(digest).is_some());
        archives.remove(digest).unwrap();
        assert!(archives.find(digest).is_none());
        assert_eq!(files(dir.path()), 0);
    }

    #[tokio::test]
    async fn a_transfer_that_breaks_off_leaves_nothing_and_can_be_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let (digest, bytes) = pack_script("echo hello");
        let archives = Arc::new(Archives::open(dir.path().to_owned()).unwrap());
        let (mut sender, stream) = tokio::io::duplex(bytes.len());
        sender.write_all(&bytes[..bytes.len() - 1]).await.unwrap();
        let receiving = archives.receive(digest, stream);
        tokio::pin!(receiving);
        assert!(timeout(Duration::from_millis(50), &mut receiving).await.is_err(), "it ended before the last byte");
        assert_eq!(receive(&archives, digest, &bytes).await.unwrap_err().code, Code::Busy);
        drop(sender);
        assert_eq!(receiving.await.unwrap().1.unwrap_err().code, Code::Corrupt);
        assert_eq!(files(dir.path()), 0);
        receive(&archives, digest, &bytes).await.unwrap();
    }

    #[tokio::test]
    async fn a_failing_disk_is_not_reported_as_a_damaged_archive() {
        let dir = tempfile::tempdir().unwrap();
        let (digest, bytes) = pack_script("echo hello");
        let folder = dir.path().join("cache");
        fs::create_dir(&folder).unwrap();
        let archives = Arc::new(Archives::open(folder.clone()).unwrap());
        fs::remove_dir(&folder).unwrap();
        let failure = receive(&archives, digest, &bytes).await.unwrap_err();
        assert_eq!(failure.code, Code::Unavailable, "{failure}");
    }
}
