//! The disk budget: the one place that downloads, archives, exports and the outbox ask for room.
//!
//! It keeps a [reserve](Space) of bytes and inodes free for apps' data, and evicts in the order of [`Kind`]. Each
//! component lists only what it can spare, so data, undelivered records and needed archives are never at stake.
//!
//! Calls block unless they are `async`. They take the locks of those components, so the caller must hold none.

use longshore_archive::space::{Space, Usage};
use longshore_wire::{Code, Failure};
use std::collections::btree_map::{BTreeMap, Range};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

/// A write up to this size may use the reserve, so that a nearly full disk still takes a script or a few sales.
pub(crate) const SMALL_WRITE: Usage = Usage { bytes: 1 << 20, inodes: 16 };
/// How often the reserve is restored. Apps and their logs grow without asking.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What can be evicted, in the order of eviction. Logs are last because they have no other copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    PartialDownload,
    UnusedArchive,
    Export,
    DeliveredRecords,
    Log,
}

/// What room is requested for.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Transfer,
    /// Undelivered records can never be evicted, so they leave a second reserve, which takes the next deployment.
    Backlog,
}

/// A file or directory that its component can spare.
pub(crate) struct Evictable {
    pub(crate) path: PathBuf,
    /// Within a kind, the least recently used goes first.
    pub(crate) last_used: SystemTime,
    /// Set if it may be needed again while the disk is still full. It then makes way only for another transfer.
    pub(crate) is_standby: bool,
    /// Deletes it, unless it has come into use since it was listed.
    pub(crate) evict: Box<dyn FnOnce() -> io::Result<()>>,
}

type Source = Box<dyn Fn() -> Vec<Evictable> + Send>;
type Sources = BTreeMap<Kind, Source>;

/// The budget of one data directory.
pub(crate) struct Budget {
    root: PathBuf,
    /// Locked during an eviction, so that two requests do not count on the same files.
    sources: Mutex<Sources>,
}

/// What may be selected. Each includes the previous ones.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Scope {
    Idle,
    Standby,
    /// Also transfers that have only just paused.
    All,
}

impl Budget {
    pub(crate) fn new(root: &Path) -> Arc<Self> {
        Arc::new(Self { root: root.to_owned(), sources: Mutex::default() })
    }

    /// Lets the budget evict what `list` returns, for as long as `owner` exists.
    pub(crate) fn register<T: Send + Sync + 'static>(
        &self,
        kind: Kind,
        owner: &Arc<T>,
        list: fn(&Arc<T>) -> Vec<Evictable>,
    ) {
        let owner = Arc::downgrade(owner);
        self.lock().insert(kind, Box::new(move || owner.upgrade().as_ref().map(list).unwrap_or_default()));
    }

    /// Evicts until `needed` fits on the file system of `disk`. Evicts nothing if that would not be enough.
    ///
    /// # Errors
    /// [`Code::NoSpace`], or a failure to measure the disk.
    pub(crate) fn make_room(&self, disk: &File, needed: Usage, purpose: Purpose) -> Result<(), Failure> {
        let sources = self.lock();
        let scope = match purpose {
            Purpose::Transfer => Scope::Standby,
            Purpose::Backlog => Scope::Idle,
        };
        let plan = || self.plan(&sources, disk, (needed, purpose), scope).map_err(to_failure);
        // A shared file is freed only with its last archive, so the first plan may fall short.
        if evict(plan()?) {
            evict(plan()?);
        }
        Ok(())
    }

    /// Runs [`Self::make_room`] on a blocking thread, for a transfer to the data directory.
    pub(crate) async fn make_room_for(self: &Arc<Self>, needed: Usage) -> Result<(), Failure> {
        let budget = Arc::clone(self);
        let make_room = move || budget.make_room(&budget.disk().map_err(to_failure)?, needed, Purpose::Transfer);
        longshore_spawn::spawn_blocking(make_room).await.map_err(|error| to_failure(error.into()))?
    }

    /// Checks that [`Self::make_room`] can succeed for a transfer, and evicts nothing.
    pub(crate) fn check_room(&self, disk: &File, needed: Usage) -> Result<(), Failure> {
        self.plan(&self.lock(), disk, (needed, Purpose::Transfer), Scope::All).map(drop).map_err(to_failure)
    }

    /// Evicts the kinds up to `last` towards room for `needed` in the data directory, even if it is not reached.
    /// Returns whether anything was evicted.
    pub(crate) fn reclaim(&self, needed: Usage, last: Kind) -> io::Result<bool> {
        let sources = self.lock();
        let disk = self.disk()?;
        let shortfall = Space::of(&disk)?.shortfall(needed);
        let (victims, _) = select(sources.range(..=last), disk.metadata()?.dev(), shortfall, Scope::Idle);
        Ok(evict(victims))
    }

    /// Opens the data directory, to name its file system.
    pub(crate) fn disk(&self) -> io::Result<File> {
        File::open(&self.root)
    }

    /// Restores the reserve whenever something has grown into it.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let budget = Arc::clone(&self);
            if let Ok(Err(error)) =
                longshore_spawn::spawn_blocking(move || budget.reclaim(Usage::ZERO, Kind::Log)).await
            {
                tracing::debug!(%error, "cannot measure the disk");
            }
        }
    }

    /// Returns what must be evicted for a request, or an error if it cannot fit.
    fn plan(
        &self,
        sources: &Sources,
        disk: &File,
        (needed, purpose): (Usage, Purpose),
        scope: Scope,
    ) -> io::Result<Vec<Evictable>> {
        let device = disk.metadata()?.dev();
        let mut space = Space::of(disk)?;
        // `file send` may write to a disk without apps' data.
        let is_data_disk = self.root.metadata().is_ok_and(|root| root.dev() == device);
        space.reserve = match purpose {
            _ if !is_data_disk => Usage::ZERO,
            Purpose::Transfer => Usage {
                bytes: if needed.bytes > SMALL_WRITE.bytes { space.reserve.bytes } else { 0 },
                inodes: if needed.inodes > SMALL_WRITE.inodes { space.reserve.inodes } else { 0 },
            },
            Purpose::Backlog => space.reserve.saturating_add(space.reserve),
        };
        let (victims, freed) = select(sources.range(..), device, space.shortfall(needed), scope);
        Space { free: space.free.saturating_add(freed), ..space }.check(needed)?;
        Ok(victims)
    }

    fn lock(&self) -> MutexGuard<'_, Sources> {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for Budget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Budget").field("root", &self.root).finish_non_exhaustive()
    }
}

impl Kind {
    /// A transfer that has paused for less than this will probably resume. Two could otherwise evict each other forever.
    const fn min_idle(self) -> Duration {
        match self {
            Self::PartialDownload => Duration::from_secs(60),
            Self::Export => Duration::from_secs(300),
            Self::UnusedArchive | Self::DeliveredRecords | Self::Log => Duration::ZERO,
        }
    }
}

impl Evictable {
    /// A file that was last used when it was modified. `None` if it is gone.
    pub(crate) fn file(path: PathBuf, evict: impl FnOnce(&Path) -> io::Result<()> + 'static) -> Option<Self> {
        let last_used = path.metadata().ok()?.modified().ok()?;
        Some(Self { path: path.clone(), last_used, is_standby: false, evict: Box::new(move || evict(&path)) })
    }

    /// The time since the last use. A time in the future is from before the clock was set back.
    pub(crate) fn idle_time(&self) -> Duration {
        self.last_used.elapsed().unwrap_or(Duration::MAX)
    }
}

/// Returns the disk usage of a file or directory tree, without following symlinks.
pub(crate) fn disk_usage(path: &Path) -> Usage {
    measure(path, |_| 1)
}

/// Like [`disk_usage`], but divides a file among its hard links, because archives share files.
pub(crate) fn disk_share(path: &Path) -> Usage {
    measure(path, |metadata| if metadata.is_file() { metadata.nlink().max(1) } else { 1 })
}

fn measure(path: &Path, owners: fn(&fs::Metadata) -> u64) -> Usage {
    let mut usage = Usage::ZERO;
    let mut paths = vec![path.to_owned()];
    while let Some(path) = paths.pop() {
        let Ok(metadata) = path.symlink_metadata() else { continue };
        usage = usage.saturating_add(Usage::file(metadata.blocks() * 512 / owners(&metadata)));
        if metadata.is_dir() {
            paths.extend(list_dir(&path));
        }
    }
    usage
}

/// Lists the entries of a directory, or none if it is unreadable.
pub(crate) fn list_dir(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Selects files on `device`, in the order of eviction, until they cover `shortfall`. Also returns their total.
fn select(sources: Range<Kind, Source>, device: u64, shortfall: Usage, scope: Scope) -> (Vec<Evictable>, Usage) {
    let mut candidates = sources.flat_map(|(kind, list)| {
        let mut listed = list();
        listed.retain(|candidate| scope == Scope::All || candidate.idle_time() >= kind.min_idle());
        listed.retain(|candidate| scope >= Scope::Standby || !candidate.is_standby);
        listed.sort_by_key(|candidate| (candidate.is_standby, candidate.last_used));
        listed
    });
    let mut victims = Vec::new();
    let mut freed = Usage::ZERO;
    while shortfall.saturating_sub(freed) != Usage::ZERO
        && let Some(candidate) = candidates.next()
    {
        if candidate.path.metadata().is_ok_and(|metadata| metadata.dev() == device) {
            freed = freed.saturating_add(disk_share(&candidate.path));
            victims.push(candidate);
        }
    }
    (victims, freed)
}

/// Returns whether any victim is gone.
fn evict(victims: Vec<Evictable>) -> bool {
    let mut has_evicted = false;
    for Evictable { path, evict, .. } in victims {
        match evict() {
            Ok(()) if path.exists() => (),
            Ok(()) => {
                tracing::debug!(path = %path.display(), "evicted to free disk space");
                has_evicted = true;
            }
            Err(error) => tracing::debug!(path = %path.display(), %error, "cannot evict"),
        }
    }
    has_evicted
}

fn to_failure(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::StorageFull => Failure::new(Code::NoSpace, error.to_string()),
        _ => Failure::new(Code::Internal, format!("cannot measure the worker's disk: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A budget with two files of 4 KiB for each kind. `KIND-old` was used an hour ago, and `KIND-new` just now.
    fn fixture() -> (tempfile::TempDir, Arc<Budget>, Vec<Arc<PathBuf>>) {
        let dir = tempfile::tempdir().unwrap();
        let budget = Budget::new(dir.path());
        let kinds = [Kind::Log, Kind::Export, Kind::PartialDownload, Kind::DeliveredRecords, Kind::UnusedArchive];
        let owners = kinds.map(|kind| {
            let owner = Arc::new(dir.path().join(format!("{kind:?}")));
            fs::create_dir(&*owner).unwrap();
            for (age, seconds) in [("new", 1), ("old", 3600)] {
                let path = owner.join(format!("{kind:?}-{age}"));
                fs::write(&path, [1; 4096]).unwrap();
                File::open(path).unwrap().set_modified(SystemTime::now() - Duration::from_secs(seconds)).unwrap();
            }
            budget.register(kind, &owner, |dir| {
                list_dir(dir).filter_map(|path| Evictable::file(path, |path| fs::remove_file(path))).collect()
            });
            owner
        });
        (dir, budget, owners.into())
    }

    #[test]
    fn eviction_follows_the_kinds_and_ages_and_spares_a_transfer_that_has_just_paused() {
        let (dir, budget, _owners) = fixture();
        let names = |device, inodes| {
            let (victims, _) = select(budget.lock().range(..), device, Usage { bytes: 0, inodes }, Scope::Idle);
            Vec::from_iter(victims.iter().map(|victim| victim.path.file_name().unwrap().display().to_string()))
        };
        let order = [
            "PartialDownload-old",
            "UnusedArchive-old",
            "UnusedArchive-new",
            "Export-old",
            "DeliveredRecords-old",
            "DeliveredRecords-new",
            "Log-old",
            "Log-new",
        ];
        let device = dir.path().metadata().unwrap().dev();
        assert_eq!(names(device, 100), order);
        assert_eq!(names(device, 2), order[..2]);
        assert!(names(device, 0).is_empty() && names(device + 1, 100).is_empty());
    }

    #[test]
    fn request_that_cannot_fit_evicts_nothing() {
        let (dir, budget, _owners) = fixture();
        let before = disk_usage(dir.path());
        let failure = budget.make_room(&budget.disk().unwrap(), Usage::file(1 << 60), Purpose::Transfer).unwrap_err();
        assert_eq!((failure.code, disk_usage(dir.path())), (Code::NoSpace, before));
    }
}
