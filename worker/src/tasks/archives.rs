//! The archives that this worker holds, unpacked, each in a directory named by its digest.
//!
//! No directory gets a digest's name before all of the archive is verified, and it is checked again before a program starts from it.
//! A damaged one no longer counts as held, so the owner orders it again. The janitor removes those that are not used.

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

/// For this long, files whose metadata has not changed are not hashed again.
const TRUST: Duration = Duration::from_secs(3600);
/// How often deleted archives and abandoned downloads are looked for.
const SWEEP: Duration = Duration::from_secs(30);

/// The archives of this worker.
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
    /// When each was last looked for.
    used: BTreeMap<Digest, Instant>,
    /// When each was last hashed.
    verified: BTreeMap<Digest, (Fingerprint, Instant)>,
    /// Those in whose directories tasks run.
    running: BTreeSet<Digest>,
    fetches: BTreeMap<Digest, fetch::Outcome>,
}

impl Archives {
    /// Lists the directory, and removes what an earlier run has left unfinished there.
    pub(crate) async fn start(
        folder: PathBuf,
        downloader: Downloader,
        background: &Background,
    ) -> io::Result<Arc<Self>> {
        let listed = folder.clone();
        let held = watch::Sender::new(super::blocking(move || list(listed)).await?);
        let (checking, notes) = Default::default();
        let archives = Arc::new(Self { folder, downloader, background: background.clone(), held, checking, notes });
        background.spawn("archives", Arc::clone(&archives).sweep());
        Ok(archives)
    }

    /// Follows which archives are here.
    pub(crate) fn held(&self) -> watch::Receiver<BTreeSet<Digest>> {
        self.held.subscribe()
    }

    /// Where an archive is unpacked, if it is here.
    pub(crate) fn find(&self, digest: Digest) -> Option<PathBuf> {
        self.notes().used.insert(digest, Instant::now());
        self.held.borrow().contains(&digest).then(|| self.path(digest))
    }

    /// Whether an archive is here and intact. This may read all of it.
    pub(crate) async fn check(self: &Arc<Self>, digest: Digest) -> bool {
        let (archives, turn) = (Arc::clone(self), self.checking.of(digest).lock_owned().await);
        let checking = spawn_blocking(move || {
            let _turn = turn;
            archives.find(digest).is_some() && archives.verify(digest)
        });
        checking.await.unwrap_or(false)
    }

    /// Runs [`Archives::check`] in the background, and notifies `done` when the result is there.
    pub(super) fn begin_check(self: &Arc<Self>, digest: Digest, done: Arc<Notify>) -> oneshot::Receiver<bool> {
        let (archives, (sender, result)) = (Arc::clone(self), oneshot::channel());
        self.background.tracker.spawn(async move {
            let _ = sender.send(archives.check(digest).await);
            done.notify_one();
        });
        result
    }

    /// Tells in which archives tasks run: those are repaired in place.
    pub(super) fn set_running(&self, digests: BTreeSet<Digest>) {
        self.notes().running = digests;
    }

    /// For how long each archive was not used, counted from the worker's start at most.
    pub(super) fn ages(&self) -> Vec<(Duration, Digest)> {
        let held = self.held.borrow().clone();
        let Notes { used, verified, .. } = &mut *self.notes();
        used.retain(|digest, _| held.contains(digest));
        verified.retain(|digest, _| held.contains(digest));
        held.into_iter().map(|digest| (used.entry(digest).or_insert_with(Instant::now).elapsed(), digest)).collect()
    }

    /// Removes an archive. Blocks. The caller makes sure that nothing uses it.
    pub(crate) fn remove(&self, digest: Digest) -> io::Result<()> {
        let removed = self.folder.join(format!(".{digest}.removed"));
        longshore_archive::remove(&removed)?;
        // Renamed first, so that half an archive never has the archive's name.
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
            // Giving up an intact archive would keep an offline worker from starting its task.
            Err(error @ ArchiveError::Io { .. }) => {
                tracing::warn!(%digest, %error, "an unpacked app cannot be checked")
            }
            Err(error) => {
                tracing::warn!(%digest, %error, "an unpacked app is damaged; it will be downloaded again");
                self.held.send_if_modified(|held| held.remove(&digest));
                return false;
            }
        }
        true
    }

    /// Notices a deleted archive while its task still runs: at the task's next start the line may be down.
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
            tracing::warn!(path = %entry.path().display(), %error, "an unfinished archive cannot be removed");
        }
    }
    Ok(held)
}

#[cfg(test)]
mod tests;
