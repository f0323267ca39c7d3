//! Saves a snapshot and its archives to a directory at a fixed interval, and retains the newest ones.
//!
//! Older files are removed only after the new one is complete and synced, so a failure never loses the last good
//! snapshot. Each failure is logged as an error, and `/v1/cluster` shows it until the next success. Only files whose
//! names match this schedule's pattern are removed.

use super::blobs::Blobs;
use crate::clock::now_ms;
use crate::consensus::Group;
use crate::options::Scheduled;
use longshore_api::snapshots::SnapshotSchedule;
use longshore_archive::ArchiveDir;
use longshore_state::State;
use longshore_storage::saved_snapshot;
use std::fs;
use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::sleep;

const SUFFIX: &str = ".snap";
/// The delay after a failure, unless the schedule's interval is shorter.
const RETRY: Duration = Duration::from_secs(60);

/// This node's snapshot schedule and its last result. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Schedule(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    wanted: Option<Scheduled>,
    /// The cluster's name. It prefixes the file names, so that several clusters can share a directory.
    cluster: String,
    last: Mutex<Last>,
}

#[derive(Debug, Default)]
struct Last {
    taken_ms: Option<u64>,
    file: Option<PathBuf>,
    /// Why the last attempt failed.
    failure: Option<String>,
    /// Why the last snapshot lacks an archive. This causes no early retry, which would displace older snapshots.
    incomplete: Option<String>,
}

impl Schedule {
    pub(crate) fn new(wanted: Option<Scheduled>, cluster: String) -> Self {
        Self(Arc::new(Inner { wanted, cluster, last: Mutex::default() }))
    }

    /// Returns the last result for `/v1/cluster`, or `None` if no schedule is configured.
    pub(crate) fn describe(&self) -> Option<SnapshotSchedule> {
        let wanted = self.0.wanted.as_ref()?;
        let last = self.0.last.lock().unwrap_or_else(PoisonError::into_inner);
        Some(SnapshotSchedule {
            folder: wanted.folder.display().to_string(),
            every_ms: u64::try_from(wanted.every.as_millis()).unwrap_or(u64::MAX),
            keep: wanted.keep,
            file: last.file.as_ref().map(|file| file.display().to_string()),
            taken_ms: last.taken_ms,
            age_ms: last.taken_ms.map(|taken_ms| now_ms().saturating_sub(taken_ms)),
            failure: last.failure.as_ref().or(last.incomplete.as_ref()).cloned(),
        })
    }

    /// Saves snapshots forever. The first interval starts at the newest existing file.
    pub(crate) async fn run(self, group: Group, blobs: Blobs) {
        let Some(wanted) = self.0.wanted.clone() else { return pending().await };
        let newest = match self.newest(&wanted.folder) {
            Ok(file) => Ok(Some(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        };
        self.note(newest);
        loop {
            sleep(self.pause(&wanted)).await;
            let saved = self.save(&group, &wanted, blobs.clone()).await;
            self.note(saved.map(Some));
        }
    }

    fn pause(&self, wanted: &Scheduled) -> Duration {
        let last = self.0.last.lock().unwrap_or_else(PoisonError::into_inner);
        if last.failure.is_some() {
            return RETRY.min(wanted.every);
        }
        let age =
            last.taken_ms.map_or(wanted.every, |taken_ms| Duration::from_millis(now_ms().saturating_sub(taken_ms)));
        wanted.every.saturating_sub(age)
    }

    fn note(&self, saved: io::Result<Option<PathBuf>>) {
        let mut last = self.0.last.lock().unwrap_or_else(PoisonError::into_inner);
        match saved {
            Ok(file) => {
                last.failure = None;
                last.taken_ms = file.as_deref().and_then(|file| self.taken(file));
                last.file = file;
            }
            Err(error) => {
                tracing::error!(%error, "failed to save a scheduled snapshot; will retry");
                last.failure = Some(error.to_string());
            }
        }
    }

    async fn save(&self, group: &Group, wanted: &Scheduled, blobs: Blobs) -> io::Result<PathBuf> {
        group.read_index().await.map_err(|failure| io::Error::other(failure.to_string()))?;
        super::tickets::ensure_key(group).await;
        let (state, applied) = group.image();
        let this = self.clone();
        let wanted = wanted.clone();
        let saving = tokio::task::spawn_blocking(move || {
            let index = applied.map_or(0, |position| position.index);
            let name = format!("{}-{:014}-{index}{SUFFIX}", this.0.cluster, now_ms());
            let within =
                |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", wanted.folder.display()));
            fs::create_dir_all(&wanted.folder).map_err(within)?;
            let file = wanted.folder.join(&name);
            let previous = this.newest(&wanted.folder).ok().map(|file| ArchiveDir::beside(&file));
            // Write the state first: archives can be deployed again, and must not use up the space that it needs.
            saved_snapshot::write_file(&state, applied, &wanted.folder, &name).map_err(within)?;
            let incomplete = save_archives(&state, &blobs, previous.as_ref(), &ArchiveDir::beside(&file));
            this.0.last.lock().unwrap_or_else(PoisonError::into_inner).incomplete = incomplete;
            tracing::info!(file = %file.display(), index, "snapshot saved");
            this.prune(&wanted).map_err(within)?;
            Ok(file)
        });
        saving.await.map_err(io::Error::other)?
    }

    /// Removes all but the newest `keep` snapshots, together with their archives.
    fn prune(&self, wanted: &Scheduled) -> io::Result<()> {
        let mut found = self.found(&wanted.folder)?;
        found.truncate(found.len().saturating_sub(wanted.keep.max(1)));
        found.iter().try_for_each(|file| ArchiveDir::beside(file).retain(&[]).and_then(|()| fs::remove_file(file)))
    }

    fn newest(&self, folder: &Path) -> io::Result<PathBuf> {
        self.found(folder)?.pop().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Lists this cluster's snapshot files, oldest first.
    fn found(&self, folder: &Path) -> io::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for item in fs::read_dir(folder)? {
            found.push(item?.path());
        }
        found.retain(|path| self.taken(path).is_some());
        found.sort_by_key(|path| self.taken(path));
        Ok(found)
    }

    /// Parses the Unix time in milliseconds from a file's name. Returns `None` if it is not a snapshot of this cluster.
    fn taken(&self, path: &Path) -> Option<u64> {
        let name = path.file_name()?.to_str()?.strip_suffix(SUFFIX)?;
        let (timestamp, index) = name.strip_prefix(&self.0.cluster)?.strip_prefix('-')?.split_once('-')?;
        index.parse::<u64>().ok()?;
        if timestamp.len() != 14 {
            return None;
        }
        timestamp.parse().ok()
    }
}

/// Saves as many archives as possible, hard-linking those that the previous snapshot has. Returns the last failure.
fn save_archives(state: &State, blobs: &Blobs, previous: Option<&ArchiveDir>, dir: &ArchiveDir) -> Option<String> {
    let mut failure = None;
    for digest in state.blobs().into_keys() {
        if previous.is_none_or(|previous| dir.link(previous, digest).is_err())
            && let Err(error) = dir.copy(&blobs.path(&digest), digest)
        {
            tracing::error!(%digest, %error, "failed to save an archive with the snapshot");
            failure = Some(format!("the snapshot was saved, but not the archive {digest}: {error}"));
        }
    }
    failure
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prune_removes_only_the_oldest_snapshots_of_this_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let wanted = Scheduled { folder: folder.path().to_owned(), every: RETRY, keep: 2 };
        let schedule = Schedule::new(Some(wanted.clone()), "prod".to_owned());
        let names = [
            "prod-00000000000001-9.snap",
            "prod-00000000000002-5.snap",
            "prod-00000000000003-7.snap",
            "prod-00000000000000-1.snap.tmp",
            "prod-2-00000000000001-1.snap",
            "precious.snap",
        ];
        names.iter().for_each(|name| fs::write(folder.path().join(name), "").unwrap());
        schedule.prune(&wanted).unwrap();
        let left: Vec<bool> = names.iter().map(|name| folder.path().join(name).exists()).collect();
        assert_eq!(left, [false, true, true, true, true, true]);
        assert_eq!(schedule.newest(folder.path()).unwrap().file_name().unwrap(), names[2]);
    }

    #[test]
    fn next_snapshot_is_due_one_interval_after_the_last_or_soon_after_a_failure() {
        let folder = tempfile::tempdir().unwrap();
        let wanted = Scheduled { folder: folder.path().to_owned(), every: 10 * RETRY, keep: 2 };
        let schedule = Schedule::new(Some(wanted.clone()), "prod".to_owned());
        assert_eq!(schedule.pause(&wanted), Duration::ZERO, "the first snapshot is due immediately");
        let taken = now_ms() - 1000;
        schedule.note(Ok(Some(folder.path().join(format!("prod-{taken:014}-1.snap")))));
        assert!(schedule.pause(&wanted) > 9 * RETRY && schedule.pause(&wanted) < 10 * RETRY);
        schedule.note(Err(io::Error::other("full")));
        assert_eq!(schedule.pause(&wanted), RETRY);
        let told = schedule.describe().unwrap();
        assert_eq!((told.failure.as_deref(), told.taken_ms), (Some("full"), Some(taken)));
    }
}
