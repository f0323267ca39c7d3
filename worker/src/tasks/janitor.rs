//! Removes what no task needs: logs, scratch data and unused archives by age and size. Asks for the removals of apps.
//!
//! It only searches and deletes. The actor takes each thing out of use in between, so that no task starts with half of it.

use super::{Context, Message, blocking, record};
use crate::data_folder::DataFolder;
use crate::reserve;
use longshore_wire::Digest;
use longshore_wire::data::Removal;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

/// What was not used for this long is removed. Until then an operator can read its log, and a flow that starts again finds its scratch data.
const MAX_AGE: Duration = Duration::from_secs(7 * 24 * 3600);
/// What was used within this time stays whatever its size, and is not counted.
const MIN_AGE: Duration = Duration::from_secs(3600);
/// Bytes of the older archives.
const ARCHIVE_BYTES: u64 = 1 << 30;
/// How often the owner is asked for removed apps, beside when it takes an archive away.
const ASK_EVERY: Duration = Duration::from_secs(40);
/// The same on a metered line.
const ASK_METERED: Duration = Duration::from_secs(600);
/// How often ages and sizes are checked, which reads many directories.
const MEASURE_EVERY: Duration = Duration::from_secs(600);
/// A container engine that hangs must not keep files from being removed.
const ENGINE_WAIT: Duration = Duration::from_secs(15);
/// How long the owner may take to name the removals.
const OWNER_WAIT: Duration = Duration::from_secs(10);
/// How often the disk reserve is refilled, beside when tasks come or go.
const REFILL_EVERY: Duration = Duration::from_secs(10);

/// What can go.
#[derive(Debug, Default)]
pub(super) struct Garbage {
    pub(super) folders: BTreeSet<PathBuf>,
    pub(super) archives: Vec<Digest>,
}

/// Keeps the disk reserve large enough for all tasks.
pub(super) async fn keep_reserve(context: Arc<Context>) {
    let (mut in_use, mut has_warned) = (context.data.in_use.subscribe(), false);
    loop {
        let (root, tasks) = (context.folder.root().to_owned(), in_use.borrow_and_update().len());
        let filled = blocking(move || reserve::fill(&root, tasks)).await;
        if let (Err(error), false) = (&filled, has_warned) {
            tracing::warn!(%error, "the disk reserve cannot be refilled; `longshore data list` shows what apps use");
        }
        has_warned = filled.is_err();
        let _ = timeout(REFILL_EVERY, in_use.changed()).await;
    }
}

pub(super) async fn run(context: Arc<Context>, actor: mpsc::Sender<Message>) {
    let (mut archives, mut next_measure) = (context.archives.held(), Instant::now());
    loop {
        if let Err(error) = sweep(&context, &actor, &mut next_measure).await {
            tracing::warn!(%error, "files that are no longer needed cannot be removed");
        }
        let _ = timeout(ENGINE_WAIT, context.runtimes.sweep(&context.folder.archives())).await;
        let _ = timeout(if context.metered { ASK_METERED } else { ASK_EVERY }, archives.changed()).await;
    }
}

async fn sweep(context: &Arc<Context>, actor: &mpsc::Sender<Message>, next_measure: &mut Instant) -> io::Result<()> {
    let measures = *next_measure <= Instant::now();
    if measures {
        *next_measure = Instant::now() + MEASURE_EVERY;
    }
    let own = Arc::clone(context);
    let garbage = blocking(move || Ok(if measures { measure(&own) } else { Garbage::default() })).await?;
    discard(actor, garbage).await;
    let (applied, folder) = (apply_removals(context, actor, None).await, context.folder.clone());
    blocking(move || empty_trash(&folder)).await.and(applied)
}

/// Applies these removals of apps, or else those that the owner names. The logs of a removed app go at once.
pub(super) async fn apply_removals(
    context: &Arc<Context>,
    actor: &mpsc::Sender<Message>,
    given: Option<Vec<Removal>>,
) -> io::Result<()> {
    let removals = match given {
        Some(removals) => removals,
        None => {
            let own = Arc::clone(context);
            let apps = blocking(move || own.data.idle_apps()).await?;
            timeout(OWNER_WAIT, context.sockets.uplink().removals(&apps)).await.unwrap_or_default()
        }
    };
    if !removals.is_empty() {
        let own = Arc::clone(context);
        let folders = blocking(move || own.data.apply(&removals)).await?;
        discard(actor, Garbage { folders, archives: Vec::new() }).await;
    }
    Ok(())
}

async fn discard(actor: &mpsc::Sender<Message>, garbage: Garbage) {
    let (done, discarded) = oneshot::channel();
    // Both fail only when the worker stops.
    let _ = actor.send(Message::Discard { garbage, done }).await;
    let _ = discarded.await;
}

/// Blocks.
pub(super) fn empty_trash(folder: &DataFolder) -> io::Result<()> {
    static EMPTYING: Mutex<()> = Mutex::new(());
    let _lock = EMPTYING.lock().unwrap_or_else(PoisonError::into_inner);
    entries(&folder.trash()).map(|path| remove(&path)).fold(Ok(()), Result::and)
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn measure(context: &Context) -> Garbage {
    if let Err(error) = context.data.refresh() {
        tracing::warn!(%error, "the times of kept data directories cannot be updated");
    }
    let age = |path: &Path| path.symlink_metadata().ok()?.modified().ok()?.elapsed().ok();
    let stopped = entries(&context.folder.tasks()).filter(|path| path.is_dir() && !path.join(record::NAME).exists());
    // The directory's own time says nothing once it was refreshed.
    let idle = |path: &Path| ["stopped.json", "guard.json"].iter().filter_map(|file| age(&path.join(file))).min();
    let folders = stopped.filter_map(|path| Some((idle(&path).or_else(|| age(&path))?, path))).collect();
    let disposable = |path: &PathBuf| context.data.disposable(path).iter().flatten().map(|part| size(part)).sum();
    let archives = context.folder.archives();
    // Logs and scratch data cannot be fetched again, so they go early only when the disk gets full.
    let free =
        rustix::fs::statvfs(context.folder.root()).map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
    Garbage {
        folders: excess(folders, free, disposable).into_iter().collect(),
        archives: excess(context.archives.ages(), ARCHIVE_BYTES, |digest| size(&archives.join(digest.to_string()))),
    }
}

/// Of things with their ages: those that are too old, and those for which the newer ones leave no room.
fn excess<T>(mut things: Vec<(Duration, T)>, mut room: u64, size: impl Fn(&T) -> u64) -> Vec<T> {
    things.sort_by_key(|(age, _)| *age);
    let mut fits = |thing: &T| room.checked_sub(size(thing)).map(|left| room = left).is_some();
    things.retain(|(age, thing)| *age > MAX_AGE || (*age > MIN_AGE && !fits(thing)));
    things.into_iter().map(|(_, thing)| thing).collect()
}

/// Bytes on the disk. Follows no link.
pub(super) fn size(folder: &Path) -> u64 {
    let (mut bytes, mut paths) = (0, vec![folder.to_owned()]);
    while let Some(path) = paths.pop() {
        let Ok(found) = path.symlink_metadata() else { continue };
        bytes += found.blocks() * 512;
        if found.is_dir() {
            paths.extend(entries(&path));
        }
    }
    bytes
}

fn remove(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        return fs::remove_file(path);
    }
    if rustix::process::geteuid().is_root() {
        // Changes no modes on its way, so the app's user cannot lead it out of the directory with a link.
        // In a process of its own: a very deep tree would use up this one's open files.
        let output = std::process::Command::new("rm").arg("-rf").arg(path).output()?;
        return output
            .status
            .success()
            .then_some(())
            .ok_or_else(|| io::Error::other(String::from_utf8_lossy(&output.stderr)));
    }
    // Plain removal fails in directories that the task has made read-only.
    longshore_archive::remove(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_things_go_and_the_oldest_when_there_is_no_room() {
        let things = [(200, 1), (4, 600), (0, 5000), (2, 700), (5, 300)];
        let things = things.map(|(hours, mib)| (Duration::from_secs(hours * 3600), mib));
        assert_eq!(excess(things.into(), 1024, |mib| *mib), [600, 1]);
    }
}
