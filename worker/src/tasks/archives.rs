//! The worker's archive cache. Each archive is unpacked in a directory named after its digest.
//!
//! A directory gets that name only after the whole archive is verified, and is verified again before a process starts
//! from it. A corrupt archive no longer counts as cached, so the owner has it downloaded again. Unused archives are
//! removed by the janitor when they are old, and by the disk budget when it needs room. A site's view of an archive lies
//! beside it, and is removed with it.

mod base;
mod eviction;
mod fetch;

pub(crate) use base::app_name;

use crate::background::Background;
use crate::budget::{Kind, list_dir};
use crate::download::{DigestLocks, Downloader};
use longshore_archive::compose::IMAGES_DIR;
use longshore_archive::{ArchiveError, Fingerprint, Limits, verify, verify_except_images};
use longshore_spawn::spawn_blocking;
use longshore_wire::Digest;
use longshore_wire::app::MANIFEST_NAME;
use longshore_wire::task::TaskSpec;
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot, watch};

/// How long a verification stays valid. Until then, files with unchanged metadata are not hashed again.
const VERIFICATION_TTL: Duration = Duration::from_secs(3600);
/// How often to check for deleted archives and abandoned downloads.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);

/// The unpacked archives on this worker, and the downloads in progress.
pub(crate) struct Archives {
    dir: PathBuf,
    downloader: Downloader,
    background: Background,
    /// Publishes the digests of the archives in the cache.
    cached: watch::Sender<BTreeSet<Digest>>,
    verification_locks: DigestLocks,
    state: Mutex<CacheState>,
}

/// Returns the directory of a site's [view](longshore_archive::site) of an unpacked archive.
pub(crate) fn site_view(archive: &Path, spec: &TaskSpec, site_dir: &str) -> PathBuf {
    match spec.settings.site_dir_optional {
        // Its `.env` depends on the flow.
        Some(_) => view_dir(archive, &format!("{}:{site_dir}", spec.flow)),
        None => view_dir(archive, site_dir),
    }
}

/// Returns a directory beside an unpacked archive, which is removed with it.
pub(crate) fn view_dir(archive: &Path, key: &str) -> PathBuf {
    archive.with_extension(String::from_iter(Sha256::digest(key).iter().take(6).map(|byte| format!("{byte:02x}"))))
}

/// The mutable state of the archive cache: usage, verification results and downloads.
#[derive(Default)]
struct CacheState {
    /// When each archive was last looked up.
    last_used: BTreeMap<Digest, Instant>,
    /// The metadata fingerprint of each archive, and when it was last hashed.
    verified: BTreeMap<Digest, (Fingerprint, Instant)>,
    /// The archives that running tasks use.
    running: BTreeSet<Digest>,
    claims: eviction::Claims,
    /// The downloads in progress.
    fetches: BTreeMap<Digest, fetch::Fetch>,
    /// The downloads that have recently failed because of this worker, each with the boot-clock time and the reason.
    failed_fetches: BTreeMap<Digest, (u64, String)>,
}

impl Archives {
    /// Scans the cache directory, and removes any partially unpacked archives from it.
    pub(crate) async fn start(dir: PathBuf, downloader: Downloader, background: &Background) -> io::Result<Arc<Self>> {
        let scan_dir = dir.clone();
        let cached = watch::Sender::new(crate::tasks::process::blocking(move || scan_cache(scan_dir)).await?);
        let archives = Arc::new(Self {
            dir,
            downloader,
            background: background.clone(),
            cached,
            verification_locks: DigestLocks::default(),
            state: Mutex::default(),
        });
        archives.downloader.spool.budget.register(Kind::UnusedArchive, &archives, Self::unused);
        background.spawn("archives", Arc::clone(&archives).sweep());
        Ok(archives)
    }

    /// Subscribes to the set of cached archives.
    pub(crate) fn cached(&self) -> watch::Receiver<BTreeSet<Digest>> {
        self.cached.subscribe()
    }

    /// Returns the directory of a cached archive, and refreshes its last-use time.
    pub(crate) fn find(&self, digest: Digest) -> Option<PathBuf> {
        self.state().last_used.insert(digest, Instant::now());
        if self.cached.borrow().contains(&digest) { Some(self.path(digest)) } else { None }
    }

    /// Whether an archive is cached and intact. This may read the whole archive.
    pub(crate) async fn check(self: &Arc<Self>, digest: Digest) -> bool {
        let archives = Arc::clone(self);
        let lock = self.verification_locks.get(digest).lock_owned().await;
        let is_intact = spawn_blocking(move || {
            let _lock = lock;
            archives.find(digest).is_some() && archives.verify(digest)
        });
        is_intact.await.unwrap_or(false)
    }

    /// Runs [`Archives::check`] in the background, and notifies `done` when the result is available. A start does not
    /// wait for the check of images: the engine usually has them, and otherwise checks them itself.
    pub(super) fn spawn_check(self: &Arc<Self>, digest: Digest, done: Arc<Notify>) -> oneshot::Receiver<bool> {
        let archives = Arc::clone(self);
        let (sender, result) = oneshot::channel();
        self.background.tracker.spawn(async move {
            let dir = archives.find(digest);
            let check_rest =
                |dir: PathBuf| dir.join(IMAGES_DIR).exists() && verify_except_images(&dir, &Limits::default()).is_ok();
            let defers_images = spawn_blocking(move || dir.is_some_and(check_rest)).await.unwrap_or(false);
            let _ = sender.send(defers_images || archives.check(digest).await);
            done.notify_one();
            if defers_images {
                archives.check(digest).await;
            }
        });
        result
    }

    /// Sets the archives that running tasks use. If one of them is corrupt, it is repaired in place.
    pub(super) fn set_running(&self, digests: BTreeSet<Digest>) {
        self.state().running = digests;
    }

    /// Returns how long each archive has been unused, at most since the worker started.
    fn idle_times(&self) -> Vec<(Duration, Digest)> {
        let cached = self.cached.borrow().clone();
        let CacheState { last_used, verified, .. } = &mut *self.state();
        last_used.retain(|digest, _| cached.contains(digest));
        verified.retain(|digest, _| cached.contains(digest));
        cached
            .into_iter()
            .map(|digest| (last_used.entry(digest).or_insert_with(Instant::now).elapsed(), digest))
            .collect()
    }

    /// Removes an archive. The caller must ensure that nothing uses it. Blocks.
    pub(crate) fn remove(&self, digest: Digest) -> io::Result<()> {
        let removed = self.dir.join(format!(".{digest}.removed"));
        longshore_archive::remove(&removed)?;
        // Rename first, so that a partially deleted archive is never found under its digest.
        match fs::rename(self.path(digest), &removed) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => self.cached.send_if_modified(|cached| cached.remove(&digest)),
        };
        let mut views = list_dir(&self.dir)
            .filter(|path| path.with_extension("") == self.path(digest) && path.extension().is_some());
        views.try_for_each(|view| longshore_archive::remove(&view))?;
        longshore_archive::remove(&removed)
    }

    /// Verifies an unpacked archive, and evicts it and returns false if it is corrupt. Blocks.
    fn verify(&self, digest: Digest) -> bool {
        let cached_fingerprint = self
            .state()
            .verified
            .get(&digest)
            .filter(|(_, at)| at.elapsed() < VERIFICATION_TTL)
            .map(|(cached_fingerprint, _)| *cached_fingerprint);
        match verify(&self.path(digest), &Limits::default(), cached_fingerprint) {
            Ok(fingerprint) if cached_fingerprint == Some(fingerprint) => {}
            Ok(fingerprint) => drop(self.state().verified.insert(digest, (fingerprint, Instant::now()))),
            // Keep the archive: evicting an intact one would prevent an offline worker from starting its task.
            Err(error @ ArchiveError::Io { .. }) => {
                tracing::warn!(%digest, %error, "cannot verify the unpacked archive")
            }
            Err(error) => {
                tracing::warn!(%digest, %error, "unpacked archive is corrupt and will be downloaded again");
                self.cached.send_if_modified(|cached| cached.remove(&digest));
                return false;
            }
        }
        true
    }

    /// Periodically detects deleted archives while their tasks are still running, because the link to the cluster may
    /// be down at a task's next start.
    async fn sweep(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;
            let archives = Arc::clone(&self);
            let scan = spawn_blocking(move || {
                archives.downloader.spool.remove_abandoned();
                let mut deleted = archives.cached.borrow().clone();
                deleted.retain(|digest| !archives.path(*digest).join(MANIFEST_NAME).exists());
                deleted
            });
            for digest in scan.await.unwrap_or_default() {
                self.check(digest).await;
            }
        }
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.dir.join(digest.to_string())
    }

    fn state(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the digests of the cached archives, and removes partially unpacked ones. Blocks.
fn scan_cache(dir: PathBuf) -> io::Result<BTreeSet<Digest>> {
    let mut cached = BTreeSet::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if let Some(digest) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
            cached.insert(digest);
        } else if entry.path().is_dir()
            && !is_site_view(&entry.path())
            && let Err(error) = longshore_archive::remove(&entry.path())
        {
            tracing::warn!(path = %entry.path().display(), %error, "cannot remove a partially unpacked archive");
        }
    }
    Ok(cached)
}

/// A run outlives its worker, and so must the view that it uses.
fn is_site_view(path: &Path) -> bool {
    let archive = path.with_extension("");
    archive.file_name().and_then(|name| name.to_str()?.parse::<Digest>().ok()).is_some() && archive.is_dir()
}

#[cfg(test)]
mod tests;
