//! The worker's archive cache. Each archive is unpacked in a directory named after its digest.
//!
//! A directory gets that name only after the whole archive is verified, and is verified again before a process starts
//! from it. A corrupt archive no longer counts as cached, so the owner has it downloaded again. The janitor removes
//! unused archives.

mod fetch;

use crate::background::Background;
use crate::download::{Downloader, Locks};
use longshore_archive::{ArchiveError, Fingerprint, Limits, verify};
use longshore_wire::Digest;
use longshore_wire::app::MANIFEST_NAME;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::spawn_blocking;

/// How long a verification stays valid. Until then, files with unchanged metadata are not hashed again.
const TRUST: Duration = Duration::from_secs(3600);
/// How often to check for deleted archives and abandoned downloads.
const SWEEP: Duration = Duration::from_secs(30);

/// The unpacked archives on this worker, and the downloads in progress.
pub(crate) struct Archives {
    folder: PathBuf,
    downloader: Downloader,
    background: Background,
    held: watch::Sender<BTreeSet<Digest>>,
    checking: Locks,
    notes: Mutex<Notes>,
}

#[derive(Default)]
struct Notes {
    /// When each archive was last looked up.
    used: BTreeMap<Digest, Instant>,
    /// The metadata fingerprint of each archive, and when it was last hashed.
    verified: BTreeMap<Digest, (Fingerprint, Instant)>,
    /// The archives that running tasks use.
    running: BTreeSet<Digest>,
    fetches: BTreeMap<Digest, fetch::Outcome>,
}

impl Archives {
    /// Scans the cache directory, and removes any partially unpacked archives from it.
    pub(crate) async fn start(
        folder: PathBuf,
        downloader: Downloader,
        background: &Background,
    ) -> io::Result<Arc<Self>> {
        let listed = folder.clone();
        let held = watch::Sender::new(super::blocking(move || list(listed)).await?);
        let archives = Arc::new(Self {
            folder,
            downloader,
            background: background.clone(),
            held,
            checking: Locks::default(),
            notes: Mutex::default(),
        });
        background.spawn("archives", Arc::clone(&archives).sweep());
        Ok(archives)
    }

    /// Subscribes to the set of cached archives.
    pub(crate) fn held(&self) -> watch::Receiver<BTreeSet<Digest>> {
        self.held.subscribe()
    }

    /// Returns the directory of a cached archive, and refreshes its last-use time.
    pub(crate) fn find(&self, digest: Digest) -> Option<PathBuf> {
        self.notes().used.insert(digest, Instant::now());
        if self.held.borrow().contains(&digest) { Some(self.path(digest)) } else { None }
    }

    /// Whether an archive is cached and intact. This may read the whole archive.
    pub(crate) async fn check(self: &Arc<Self>, digest: Digest) -> bool {
        let archives = Arc::clone(self);
        let lock = self.checking.of(digest).lock_owned().await;
        let is_intact = spawn_blocking(move || {
            let _lock = lock;
            archives.find(digest).is_some() && archives.verify(digest)
        });
        is_intact.await.unwrap_or(false)
    }

    /// Runs [`Archives::check`] in the background, and notifies `done` when the result is available.
    pub(super) fn begin_check(self: &Arc<Self>, digest: Digest, done: Arc<Notify>) -> oneshot::Receiver<bool> {
        let archives = Arc::clone(self);
        let (sender, result) = oneshot::channel();
        self.background.tracker.spawn(async move {
            let _ = sender.send(archives.check(digest).await);
            done.notify_one();
        });
        result
    }

    /// Sets the archives that running tasks use. If one of them is corrupt, it is repaired in place.
    pub(super) fn set_running(&self, digests: BTreeSet<Digest>) {
        self.notes().running = digests;
    }

    /// Returns how long each archive has been unused, at most since the worker started.
    pub(super) fn ages(&self) -> Vec<(Duration, Digest)> {
        let held = self.held.borrow().clone();
        let Notes { used, verified, .. } = &mut *self.notes();
        used.retain(|digest, _| held.contains(digest));
        verified.retain(|digest, _| held.contains(digest));
        held.into_iter().map(|digest| (used.entry(digest).or_insert_with(Instant::now).elapsed(), digest)).collect()
    }

    /// Removes an archive. The caller must ensure that nothing uses it. Blocks.
    pub(crate) fn remove(&self, digest: Digest) -> io::Result<()> {
        let removed = self.folder.join(format!(".{digest}.removed"));
        longshore_archive::remove(&removed)?;
        // Rename first, so that a partially deleted archive is never found under its digest.
        match fs::rename(self.path(digest), &removed) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => self.held.send_if_modified(|held| held.remove(&digest)),
        };
        longshore_archive::remove(&removed)
    }

    fn verify(&self, digest: Digest) -> bool {
        let known = self.notes().verified.get(&digest).filter(|(_, at)| at.elapsed() < TRUST).map(|(known, _)| *known);
        match verify(&self.path(digest), &Limits::default(), known) {
            Ok(found) if known == Some(found) => {}
            Ok(found) => drop(self.notes().verified.insert(digest, (found, Instant::now()))),
            // Keep the archive: evicting an intact one would prevent an offline worker from starting its task.
            Err(error @ ArchiveError::Io { .. }) => {
                tracing::warn!(%digest, %error, "cannot verify the unpacked archive")
            }
            Err(error) => {
                tracing::warn!(%digest, %error, "unpacked archive is corrupt and will be downloaded again");
                self.held.send_if_modified(|held| held.remove(&digest));
                return false;
            }
        }
        true
    }

    /// Periodically detects deleted archives while their tasks are still running, because the link to the cluster may
    /// be down at a task's next start.
    async fn sweep(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SWEEP).await;
            let archives = Arc::clone(&self);
            let looking = spawn_blocking(move || {
                archives.downloader.spool.sweep();
                let mut deleted = archives.held.borrow().clone();
                deleted.retain(|digest| !archives.path(*digest).join(MANIFEST_NAME).exists());
                deleted
            });
            for digest in looking.await.unwrap_or_default() {
                self.check(digest).await;
            }
        }
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.folder.join(digest.to_string())
    }

    fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn list(folder: PathBuf) -> io::Result<BTreeSet<Digest>> {
    let mut held = BTreeSet::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if let Some(digest) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
            held.insert(digest);
        } else if entry.path().is_dir()
            && let Err(error) = longshore_archive::remove(&entry.path())
        {
            tracing::warn!(path = %entry.path().display(), %error, "cannot remove a partially unpacked archive");
        }
    }
    Ok(held)
}

#[cfg(test)]
mod tests;
