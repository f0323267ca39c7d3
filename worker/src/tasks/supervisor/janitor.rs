//! Garbage-collects logs, scratch data and unused archives by age and size, and polls the owner for removed apps.
//!
//! The janitor only scans and deletes. Between the two steps the actor takes each item out of service, so that no task
//! starts with partially deleted files.

use super::{Message, record};
use crate::budget::{Evictable, disk_share, disk_usage, list_dir};
use crate::data_dir::DataDir;
use crate::reserve;
use crate::tasks::guard::handle::LiveRun;
use crate::tasks::logs;
use crate::tasks::process::blocking;
use crate::tasks::setup::Context;
use longshore_archive::space::Space;
use longshore_wire::Digest;
use longshore_wire::data::Removal;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

/// Task directories and archives that are unused for this long are removed. Until then an operator can read a stopped
/// task's log, and a restarted flow finds its scratch data.
const MAX_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
/// Task directories and archives that were used within this time are always retained, and do not count against the size
/// budget.
const MIN_AGE: Duration = Duration::from_secs(3600);
/// Even on a full disk, the end of a stopped task's log stays this long, since it may explain the stop.
const MIN_LAST_LOG_AGE: Duration = Duration::from_secs(300);
/// The size budget for archives that have been unused for longer than [`MIN_AGE`].
const MAX_UNUSED_ARCHIVE_BYTES: u64 = 1 << 30;
/// How often the owner is polled for removed apps. It is also polled when the set of cached archives changes.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(40);
/// The poll interval on a metered link.
const METERED_REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(600);
/// How often ages and sizes are checked. The check is expensive, because it reads many directories.
const SCAN_INTERVAL: Duration = Duration::from_secs(600);
/// Limits the cleanup of containers and images, so that a hung engine cannot block the removal of files.
const ENGINE_SWEEP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for the owner's list of removed apps.
const REMOVAL_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the disk reserve is refilled. It is also refilled when a task is added or removed.
const RESERVE_REFILL_INTERVAL: Duration = Duration::from_secs(10);

/// The task directories and archives that can be deleted.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    pub(super) dirs: BTreeSet<PathBuf>,
    pub(super) archives: Vec<Digest>,
}

/// Periodically refills the disk reserve, so that it stays large enough for all tasks.
pub(super) async fn maintain_reserve(context: Arc<Context>) {
    let mut in_use = context.data.in_use.subscribe();
    let mut has_warned = false;
    loop {
        let root = context.data_dir.root().to_owned();
        let tasks = in_use.borrow_and_update().len();
        let filled = blocking(move || reserve::fill(&root, tasks)).await;
        if let Err(error) = &filled
            && !has_warned
        {
            tracing::warn!(%error, "cannot refill the disk reserve; `longshore data list` shows the apps' disk usage");
        }
        has_warned = filled.is_err();
        let _ = timeout(RESERVE_REFILL_INTERVAL, in_use.changed()).await;
    }
}

/// How long the first scan waits for the cluster's time, which shows whether the machine has booted with a wrong clock.
const CLUSTER_TIME_WAIT: Duration = Duration::from_secs(30);

/// Runs the garbage collection loop until the future is dropped.
pub(super) async fn run(context: Arc<Context>, actor: mpsc::Sender<Message>) {
    let mut archives = context.archives.cached();
    let started = Instant::now();
    let mut next_scan = started;
    loop {
        let awaits_time = !context.cluster_clock.is_set() && started.elapsed() < CLUSTER_TIME_WAIT;
        let is_scan_due = !awaits_time && next_scan <= Instant::now();
        if is_scan_due {
            next_scan = Instant::now() + SCAN_INTERVAL;
        }
        if let Err(error) = sweep(&context, &actor, is_scan_due).await {
            tracing::warn!(%error, "cannot remove unused files");
        }
        let _ = timeout(ENGINE_SWEEP_TIMEOUT, sweep_engine(&context)).await;
        let interval = if context.metered { METERED_REMOVAL_POLL_INTERVAL } else { REMOVAL_POLL_INTERVAL };
        let _ = timeout(if awaits_time { CLUSTER_TIME_WAIT / 10 } else { interval }, archives.changed()).await;
    }
}

/// Removes unused containers and images. A stopped instance keeps the images of the versions that last ran on its data,
/// so that it can start again without its registry.
async fn sweep_engine(context: &Arc<Context>) {
    let owned_context = Arc::clone(context);
    if context.runtimes.has_engine()
        && let Ok(retained) = blocking(move || owned_context.data.last_archives()).await
    {
        let tasks = context.data_dir.tasks_dir();
        context.runtimes.sweep(&context.data_dir, retained, &move |run| LiveRun::is_over(&tasks, run)).await;
    }
}

/// Runs one round of garbage collection: scans if a scan is due, applies app removals, and empties the trash.
async fn sweep(context: &Arc<Context>, actor: &mpsc::Sender<Message>, is_scan_due: bool) -> io::Result<()> {
    let owned_context = Arc::clone(context);
    let garbage =
        blocking(move || Ok(if is_scan_due { find_garbage(&owned_context) } else { Garbage::default() })).await?;
    discard(actor, garbage).await;
    let applied = apply_removals(context, actor, None).await;
    let dir = context.data_dir.clone();
    blocking(move || empty_trash(&dir)).await.and(applied)
}

/// Applies the given app removals, or fetches them from the owner if none are given. The logs of a removed app are
/// deleted immediately.
pub(super) async fn apply_removals(
    context: &Arc<Context>,
    actor: &mpsc::Sender<Message>,
    explicit: Option<Vec<Removal>>,
) -> io::Result<()> {
    let removals = match explicit {
        Some(removals) => removals,
        None => {
            let owned_context = Arc::clone(context);
            let apps = blocking(move || owned_context.data.apps_with_unused_data()).await?;
            timeout(REMOVAL_REQUEST_TIMEOUT, context.sockets.uplink().fetch_removals(&apps)).await.unwrap_or_default()
        }
    };
    if !removals.is_empty() {
        let owned_context = Arc::clone(context);
        let dirs = blocking(move || owned_context.data.apply_removals(&removals)).await?;
        discard(actor, Garbage { dirs, archives: Vec::new() }).await;
    }
    Ok(())
}

/// Sends unused files to the supervisor's actor for removal, and waits until it has processed them.
async fn discard(actor: &mpsc::Sender<Message>, garbage: Garbage) {
    let (done, discarded) = oneshot::channel();
    // Sending and receiving fail only during shutdown.
    let _ = actor.send(Message::Discard { garbage, done }).await;
    let _ = discarded.await;
}

/// Deletes everything in the trash directory. Blocks.
pub(super) fn empty_trash(dir: &DataDir) -> io::Result<()> {
    static TRASH_LOCK: Mutex<()> = Mutex::new(());
    let _lock = TRASH_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    list_dir(&dir.trash_dir()).map(|path| remove(&path)).fold(Ok(()), Result::and)
}

/// Lists the log files that the disk budget may evict: all but the one that a task writes to. Blocks.
pub(super) fn old_logs(context: &Arc<Context>) -> Vec<Evictable> {
    let mut logs = Vec::new();
    for dir in list_dir(&context.data_dir.tasks_dir()) {
        let mut files = logs::list_files(&dir.join(logs::DIR_NAME));
        let newest = files.pop();
        logs.extend(files.into_iter().filter_map(|(_, path)| Evictable::file(path, |path| fs::remove_file(path))));
        let record = dir.join(record::FILE_NAME);
        if let Some((_, path)) = newest
            && !record.exists()
        {
            let evict = move |path: &Path| if record.exists() { Ok(()) } else { fs::remove_file(path) };
            logs.extend(Evictable::file(path, evict).filter(|log| log.idle_time() >= MIN_LAST_LOG_AGE));
        }
    }
    logs
}

/// Finds the stopped tasks' directories and the archives that exceed the age or size limits. Blocks.
fn find_garbage(context: &Context) -> Garbage {
    if let Err(error) = context.data.refresh_mtimes() {
        tracing::warn!(%error, "cannot update the modification times of data directories");
    }
    let age = |path: &Path| path.symlink_metadata().ok()?.modified().ok()?.elapsed().ok();
    let stopped =
        list_dir(&context.data_dir.tasks_dir()).filter(|path| path.is_dir() && !path.join(record::FILE_NAME).exists());
    // The directory's own mtime is only a fallback, because it is meaningless after the refresh above.
    let idle_time = |path: &Path| ["stopped.json", "guard.json"].iter().filter_map(|file| age(&path.join(file))).min();
    let dirs = stopped.filter_map(|path| Some((idle_time(&path).or_else(|| age(&path))?, path))).collect();
    let disposable_bytes = |path: &PathBuf| {
        context
            .data
            .disposable_paths(path)
            .iter()
            .flatten()
            .map(|path_to_delete| disk_usage(path_to_delete).bytes)
            .sum()
    };
    let archives = context.data_dir.archives_dir();
    // Logs and scratch data cannot be downloaded again, so they are deleted early only when the disk is filling up.
    let space = context.data_dir.budget().disk().and_then(|disk| Space::of(&disk));
    let free_bytes = space.map_or(u64::MAX, |space| space.free.bytes);
    let max_age = if context.cluster_clock.differs() { Duration::MAX } else { MAX_AGE };
    Garbage {
        dirs: select_evictions(dirs, (max_age, free_bytes), disposable_bytes).into_iter().collect(),
        archives: select_evictions(
            context.archives.idle_times_sparing_bases(MAX_AGE),
            (max_age, MAX_UNUSED_ARCHIVE_BYTES),
            |digest| disk_share(&archives.join(digest.to_string())).bytes,
        ),
    }
}

/// Selects the items to evict from a list of items with their ages: those that are too old, and those that do not fit
/// into `budget` after the newer ones.
fn select_evictions<T>(
    mut items: Vec<(Duration, T)>,
    (max_age, mut budget): (Duration, u64),
    size: impl Fn(&T) -> u64,
) -> Vec<T> {
    items.sort_by_key(|(age, _)| *age);
    let mut evicted = Vec::new();
    for (age, item) in items {
        if age > max_age {
            evicted.push(item);
        } else if age > MIN_AGE {
            match budget.checked_sub(size(&item)) {
                Some(remaining) => budget = remaining,
                None => evicted.push(item),
            }
        }
    }
    evicted
}

/// Deletes a directory tree that an app may have written, without following symlinks.
fn remove(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return fs::remove_file(path);
    }
    if rustix::process::geteuid().is_root() {
        // `rm` changes no permissions as it descends, so the app cannot use a symlink to redirect it out of the tree.
        // It is a separate process because a very deep tree would exhaust the worker's file descriptors.
        let output = std::process::Command::new("rm").arg("-rf").arg(path).output()?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
        }
        return Ok(());
    }
    // `fs::remove_dir_all` would fail in directories that the task has made read-only.
    longshore_archive::remove(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_expired_items_and_items_over_the_budget() {
        let items = [(200, 1), (4, 600), (0, 5000), (2, 700), (5, 300)];
        let items = items.map(|(hours, mib)| (Duration::from_secs(hours * 3600), mib));
        assert_eq!(select_evictions(items.into(), (MAX_AGE, 1024), |mib| *mib), [600, 1]);
    }
}
