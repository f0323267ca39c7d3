//! Saves a snapshot and its archives to a directory at a fixed interval, and retains the newest ones.
//!
//! The last good snapshot is removed only after the new one is complete and synced. On the node's own disk, snapshots
//! share their archives and the files of topics with its store, and leave the room that writes need. Each failure is
//! logged as an error, and `/v1/cluster` shows it until the next success. Only files whose names match this schedule's
//! pattern are removed.

use super::blobs::Blobs;
use super::history::History;
use crate::clock::now_ms;
use crate::consensus::Group;
use crate::options::SnapshotOptions;
use crate::secret_keys::SecretKeys;
use longshore_api::snapshots::SnapshotSchedule;
use longshore_archive::ArchiveDir;
use longshore_state::{SegmentFiles as _, State};
use longshore_storage::{DiskSpace, TopicFiles, durable, saved_snapshot};
use std::collections::HashMap;
use std::fs;
use std::future::pending;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const FILE_SUFFIX: &str = ".snap";
/// The delay after a failure, unless the schedule's interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long a snapshot waits for archives that this node lacks, unless the schedule's interval is shorter.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the disk is checked for room that snapshots take from records.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Each snapshot checks about this much of the files that it takes over from the previous one.
const CHECKED_BYTES: u64 = 1 << 30;
/// It checks more if that would take more snapshots than this to get to each file.
const MAX_CHECK_ROUNDS: u64 = 16;

/// This node's snapshot schedule and its last result. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Schedule(Arc<Inner>);

/// The state that all clones of the snapshot schedule share.
#[derive(Debug)]
struct Inner {
    /// The snapshot directory, interval and retention; `None` if scheduled snapshots are disabled.
    config: Option<SnapshotOptions>,
    /// The cluster's name. It prefixes the file names, so that several clusters can share a directory.
    cluster: String,
    last_result: Mutex<LastResult>,
}

/// The result of the most recent scheduled snapshot.
#[derive(Debug, Default)]
struct LastResult {
    /// When the newest snapshot was taken, in Unix milliseconds.
    taken_ms: Option<u64>,
    /// The path of the newest saved snapshot.
    file: Option<PathBuf>,
    /// Why the last attempt failed.
    failure: Option<String>,
    /// Why the last snapshot lacks an archive, or has displaced others. This causes no early retry, which would displace older snapshots.
    incomplete: Option<String>,
}

impl Schedule {
    pub(crate) fn new(config: Option<SnapshotOptions>, cluster: String) -> Self {
        Self(Arc::new(Inner { config, cluster, last_result: Mutex::default() }))
    }

    /// Returns the last result for `/v1/cluster`, or `None` if no schedule is configured.
    pub(crate) fn describe(&self) -> Option<SnapshotSchedule> {
        let config = self.0.config.as_ref()?;
        let last_result = self.0.last_result.lock().unwrap_or_else(PoisonError::into_inner);
        Some(SnapshotSchedule {
            folder: config.dir.display().to_string(),
            every_ms: u64::try_from(config.interval.as_millis()).unwrap_or(u64::MAX),
            keep: config.keep,
            file: last_result.file.as_ref().map(|file| file.display().to_string()),
            taken_ms: last_result.taken_ms,
            age_ms: last_result.taken_ms.map(|taken_ms| now_ms().saturating_sub(taken_ms)),
            failure: last_result.failure.as_ref().or(last_result.incomplete.as_ref()).cloned(),
        })
    }

    /// Saves snapshots forever. The first interval starts at the newest existing file.
    pub(crate) async fn run(self, group: Group, blobs: Blobs, history: History, keys: SecretKeys) {
        let Some(config) = self.0.config.clone() else { return pending().await };
        let newest = match self.newest_snapshot(&config.dir) {
            Ok(file) => Ok(Some(file)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        };
        self.record_result(newest);
        loop {
            drop(timeout(self.time_until_due(&config), self.yield_to_records(&config, blobs.disk())).await);
            let result = self.save(&group, &config, blobs.clone(), &history, &keys).await;
            self.record_result(result.map(Some));
            if self.0.last_result.lock().unwrap_or_else(PoisonError::into_inner).incomplete.is_some() {
                // The store replaces a corrupt archive once it has noticed it.
                let archives = group.state().flows().apps().blobs();
                for digest in archives.into_keys() {
                    blobs.verify(digest).await;
                }
            }
        }
    }

    /// Removes old snapshots whenever they keep dropped records on a disk that needs the room. Returns if the newest must
    /// be replaced for that.
    async fn yield_to_records(&self, config: &SnapshotOptions, disk: &DiskSpace) {
        loop {
            sleep(ROOM_CHECK_INTERVAL).await;
            // Twice the reserve frees space before appends are rejected. If that is too much, the reserve must do.
            let goals = [2, 1].map(|factor| disk.shortfall(&config.dir, factor * disk.record_reserve()));
            let (this, config) = (self.clone(), config.clone());
            let needs_newest = longshore_spawn::spawn_blocking(move || {
                let snapshots = this.list_snapshots(&config.dir)?;
                let files = |file: &Path| files_in(TopicFiles::of_snapshot(file).dir());
                let count = goals.iter().find_map(|bytes| count_to_free(&snapshots, *bytes, files)).unwrap_or(0);
                if (1..snapshots.len()).contains(&count) {
                    let displaced = displace(&snapshots[..count], snapshots.len() - count, config.keep)?;
                    this.0.last_result.lock().unwrap_or_else(PoisonError::into_inner).incomplete = displaced;
                }
                io::Result::Ok(count > 0 && count == snapshots.len())
            });
            if matches!(needs_newest.await, Ok(Ok(true))) {
                return;
            }
        }
    }

    /// Returns the time until the next scheduled snapshot, which comes sooner after a failure.
    fn time_until_due(&self, config: &SnapshotOptions) -> Duration {
        let last_result = self.0.last_result.lock().unwrap_or_else(PoisonError::into_inner);
        if last_result.failure.is_some() {
            return RETRY_DELAY.min(config.interval);
        }
        let age = last_result
            .taken_ms
            .map_or(config.interval, |taken_ms| Duration::from_millis(now_ms().saturating_sub(taken_ms)));
        config.interval.saturating_sub(age)
    }

    fn record_result(&self, result: io::Result<Option<PathBuf>>) {
        let mut last_result = self.0.last_result.lock().unwrap_or_else(PoisonError::into_inner);
        match result {
            Ok(file) => {
                last_result.failure = None;
                last_result.taken_ms = file.as_deref().and_then(|file| self.parse_timestamp(file));
                last_result.file = file;
            }
            Err(error) => {
                tracing::error!(%error, "failed to save a scheduled snapshot; will retry");
                last_result.failure = Some(error.to_string());
            }
        }
    }

    async fn save(
        &self,
        group: &Group,
        config: &SnapshotOptions,
        blobs: Blobs,
        history: &History,
        keys: &SecretKeys,
    ) -> io::Result<PathBuf> {
        group.read_index().await.map_err(|failure| io::Error::other(failure.to_string()))?;
        super::tickets::ensure_ticket_key(group).await;
        let files = history.files().clone();
        let _pin = files.pin();
        let (state, applied) = group.state_with_position();
        let missing =
            Vec::from_iter(state.topics().segments(0).map(|(_, it)| it).filter(|it| files.needs(it)).cloned());
        for segment in missing {
            history.repair(&segment).await.map_err(io::Error::other)?;
        }
        let keys = keys.wrap_on_all_nodes().await.map_err(|failure| io::Error::other(failure.to_string()))?;
        // A version exists once a majority has its archive, so this node may still be fetching it.
        let (archives, mut arrivals) = (state.flows().apps().blobs(), blobs.subscribe_arrivals());
        let complete = arrivals.wait_for(|_| archives.keys().all(|digest| blobs.contains(digest)));
        drop(timeout(FETCH_TIMEOUT.min(config.interval), complete).await);
        let this = self.clone();
        let config = config.clone();
        let save_task = longshore_spawn::spawn_blocking(move || {
            let index = applied.map_or(0, |position| position.index);
            let name = format!("{}-{:014}-{index}{FILE_SUFFIX}", this.0.cluster, now_ms());
            let with_dir_context =
                |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", config.dir.display()));
            fs::create_dir_all(&config.dir)
                .and_then(|()| this.remove_unfinished(&config.dir))
                .map_err(with_dir_context)?;
            let file = config.dir.join(&name);
            let previous = this.newest_snapshot(&config.dir).ok();
            let shortfall = |bytes| blobs.disk().shortfall(&config.dir, bytes);
            let mut size = ByteCount(0);
            saved_snapshot::write(&state, applied, &keys, &mut size, &mut |_| Ok(None))?;
            let displaced = this.make_room(&config, shortfall(size.0)).map_err(with_dir_context)?;
            // Write the state first: archives can be deployed again, and must not use up the space that it needs.
            let segments = TopicFiles::of_snapshot(&file);
            let round = now_ms() / config.interval.as_millis().max(1) as u64;
            save_segments(
                &state,
                &files,
                previous.as_deref().map(TopicFiles::of_snapshot),
                &segments,
                round,
                &shortfall,
            )
            .and_then(|()| saved_snapshot::write_file(&state, applied, &keys, &config.dir, &name))
            .inspect_err(|_| drop(durable::remove_dir_all(segments.dir())))
            .map_err(with_dir_context)?;
            let previous = previous.as_deref().map(ArchiveDir::for_snapshot);
            let sources = Vec::from_iter([blobs.archive_dir()].into_iter().chain(previous));
            let incomplete =
                save_archives(&state, &sources, &ArchiveDir::for_snapshot(&file), &shortfall).or(displaced);
            this.0.last_result.lock().unwrap_or_else(PoisonError::into_inner).incomplete = incomplete;
            tracing::info!(file = %file.display(), index, "snapshot saved");
            this.prune(&config).map_err(with_dir_context)?;
            Ok(file)
        });
        save_task.await.map_err(io::Error::other)?
    }

    /// Removes all but the newest `keep` snapshots.
    fn prune(&self, config: &SnapshotOptions) -> io::Result<()> {
        let mut snapshots = self.list_snapshots(&config.dir)?;
        snapshots.truncate(snapshots.len().saturating_sub(config.keep.max(1)));
        snapshots.iter().try_for_each(|file| remove_snapshot(file))
    }

    /// Frees `bytes` by removing the oldest snapshots, but never the newest, and none if that would not be enough. Says
    /// so if fewer than `keep` remain.
    fn make_room(&self, config: &SnapshotOptions, bytes: u64) -> io::Result<Option<String>> {
        let snapshots = self.list_snapshots(&config.dir)?;
        let files = |file: &Path| {
            let archives = files_in(&ArchiveDir::for_snapshot(file).0);
            [files_in(TopicFiles::of_snapshot(file).dir()), archives, vec![file.to_owned()]].concat()
        };
        let count = count_to_free(&snapshots[..snapshots.len().saturating_sub(1)], bytes, files).ok_or_else(no_room)?;
        displace(&snapshots[..count], snapshots.len() - count + 1, config.keep)
    }

    /// Removes what interrupted snapshots have left behind.
    fn remove_unfinished(&self, dir: &Path) -> io::Result<()> {
        for path in files_in(dir) {
            let file = path.with_extension("");
            if self.parse_timestamp(&file).is_none() || file.exists() {
                continue;
            }
            if path == TopicFiles::of_snapshot(&file).dir() {
                durable::remove_dir_all(&path)?;
            } else if path == file.with_added_extension("tmp") {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    fn newest_snapshot(&self, dir: &Path) -> io::Result<PathBuf> {
        self.list_snapshots(dir)?.pop().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Lists this cluster's snapshot files, oldest first. One from the future was saved under a wrong clock, and counts
    /// as old.
    fn list_snapshots(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut snapshots = Vec::new();
        for entry in fs::read_dir(dir)? {
            snapshots.push(entry?.path());
        }
        snapshots.retain(|path| self.parse_timestamp(path).is_some());
        let now_ms = now_ms();
        snapshots.sort_by_cached_key(|path| self.parse_timestamp(path).map(|time_ms| (time_ms <= now_ms, time_ms)));
        Ok(snapshots)
    }

    /// Parses the Unix time in milliseconds from a file's name. Returns `None` if it is not a snapshot of this cluster.
    fn parse_timestamp(&self, path: &Path) -> Option<u64> {
        let name = path.file_name()?.to_str()?.strip_suffix(FILE_SUFFIX)?;
        let (timestamp, index) = name.strip_prefix(&self.0.cluster)?.strip_prefix('-')?.split_once('-')?;
        index.parse::<u64>().ok()?;
        if timestamp.len() != 14 {
            return None;
        }
        timestamp.parse().ok()
    }
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// How many of the first snapshots must go, so that their `files` free `bytes`. `None` if all are not enough.
fn count_to_free(snapshots: &[PathBuf], bytes: u64, files: impl Fn(&Path) -> Vec<PathBuf>) -> Option<usize> {
    let (mut count, mut freed, mut links) = (0, 0, HashMap::<u64, u64>::new());
    while freed < bytes {
        for file in files(snapshots.get(count)?).iter().flat_map(fs::metadata) {
            let removed_links = links.entry(file.ino()).or_default();
            *removed_links += 1;
            freed += if *removed_links == file.nlink() { file.len() } else { 0 };
        }
        count += 1;
    }
    Some(count)
}

/// Removes snapshots for lack of room, and says so if the `kept` ones are fewer than `keep`.
fn displace(snapshots: &[PathBuf], kept: usize, keep: usize) -> io::Result<Option<String>> {
    snapshots.iter().try_for_each(|file| remove_snapshot(file))?;
    let is_short = !snapshots.is_empty() && kept < keep;
    Ok(is_short.then(|| format!("the snapshot was saved, but the disk has room for only {kept} of {keep} snapshots")))
}

fn remove_snapshot(file: &Path) -> io::Result<()> {
    durable::remove_dir_all(TopicFiles::of_snapshot(file).dir())?;
    ArchiveDir::for_snapshot(file).retain(&[]).and_then(|()| fs::remove_file(file))
}

/// Saves the files of the topics: as hard links to the node's own or to those of the previous snapshot, or else as
/// copies. Of a file that no node has whole, it saves what is left.
fn save_segments(
    state: &State,
    own: &TopicFiles,
    previous: Option<TopicFiles>,
    target: &TopicFiles,
    round: u64,
    shortfall: &dyn Fn(u64) -> u64,
) -> io::Result<()> {
    let rounds = state.topics().usage().0.div_ceil(CHECKED_BYTES).clamp(1, MAX_CHECK_ROUNDS);
    for (_, segment) in state.topics().segments(0) {
        let is_due = u64::from(segment.id.checksum) % rounds == round % rounds;
        // A file from before a crash may have the name of a segment that is not written yet.
        let own_file = (segment.unwritten().is_none() && !own.is_lost(segment)).then_some(own);
        let previous = previous.iter().filter(|it| !is_due || it.check(segment));
        if own_file.into_iter().chain(previous).any(|source| target.link(source, segment.id).is_ok()) {
            continue;
        }
        let file = own.load(segment)?;
        if !segment.is_intact(&file) && !own.is_lost(segment) {
            // The node fetches it again, in time for the next attempt.
            own.check(segment);
            return Err(io::Error::other(format!("{} is damaged", own.path(segment.id).display())));
        }
        if shortfall(file.len() as u64) > 0 {
            return Err(no_room());
        }
        target.write([(segment.id, &*file)])?;
    }
    if target.dir().exists() { durable::sync(target.dir()) } else { Ok(()) }
}

fn no_room() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, "the control node needs the rest of this disk to accept writes")
}

/// Saves as many archives as possible: as hard links to one of `sources`, or else as copies from the first. Returns the
/// last failure.
fn save_archives(
    state: &State,
    sources: &[ArchiveDir],
    dir: &ArchiveDir,
    shortfall: &dyn Fn(u64) -> u64,
) -> Option<String> {
    let mut failure = None;
    for (digest, size) in state.flows().apps().blobs() {
        if sources.iter().any(|source| dir.link(source, digest).is_ok()) {
            continue;
        }
        let copied = if shortfall(size) == 0 { dir.copy(&sources[0].path(digest), digest) } else { Err(no_room()) };
        if let Err(error) = copied {
            tracing::error!(%digest, %error, "failed to save an archive with the snapshot");
            failure = Some(format!("the snapshot was saved, but not the archive {digest}: {error}"));
        }
    }
    failure
}

/// Discards what is written, and counts it.
struct ByteCount(u64);

impl io::Write for ByteCount {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prune_removes_only_the_oldest_snapshots_of_this_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let config = SnapshotOptions { dir: dir.path().to_owned(), interval: RETRY_DELAY, keep: 2 };
        let schedule = Schedule::new(Some(config.clone()), "prod".to_owned());
        let names = [
            "prod-00000000000001-9.snap",
            "prod-00000000000002-5.snap",
            "prod-00000000000003-7.snap",
            "prod-00000000000000-1.snap.tmp",
            "prod-2-00000000000001-1.snap",
            "precious.snap",
            "prod-99999999999999-1.snap",
        ];
        names.iter().for_each(|name| fs::write(dir.path().join(name), "").unwrap());
        schedule.prune(&config).unwrap();
        let exists: Vec<bool> = names.iter().map(|name| dir.path().join(name).exists()).collect();
        assert_eq!(exists, [false, true, true, true, true, true, false]);
        assert_eq!(schedule.newest_snapshot(dir.path()).unwrap().file_name().unwrap(), names[2]);
    }

    #[test]
    fn the_oldest_snapshots_make_room_but_the_newest_stays() {
        let dir = tempfile::tempdir().unwrap();
        let config = SnapshotOptions { dir: dir.path().to_owned(), interval: RETRY_DELAY, keep: 4 };
        let schedule = Schedule::new(Some(config.clone()), "prod".to_owned());
        let files = [1, 2, 3, 4].map(|time| dir.path().join(format!("prod-{time:014}-1.snap")));
        files.iter().for_each(|file| fs::write(file, [0; 10]).unwrap());
        assert_eq!(schedule.make_room(&config, 31).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(schedule.make_room(&config, 10).unwrap(), None);
        assert!(schedule.make_room(&config, 11).unwrap().unwrap().contains("only 2 of 4"));
        assert_eq!(files.map(|file| file.exists()), [false, false, false, true]);
    }

    #[test]
    fn next_snapshot_is_due_one_interval_after_the_last_or_soon_after_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let config = SnapshotOptions { dir: dir.path().to_owned(), interval: 10 * RETRY_DELAY, keep: 2 };
        let schedule = Schedule::new(Some(config.clone()), "prod".to_owned());
        assert_eq!(schedule.time_until_due(&config), Duration::ZERO, "the first snapshot is due immediately");
        let taken_ms = now_ms() - 1000;
        schedule.record_result(Ok(Some(dir.path().join(format!("prod-{taken_ms:014}-1.snap")))));
        assert!(
            schedule.time_until_due(&config) > 9 * RETRY_DELAY && schedule.time_until_due(&config) < 10 * RETRY_DELAY
        );
        schedule.record_result(Err(io::Error::other("full")));
        assert_eq!(schedule.time_until_due(&config), RETRY_DELAY);
        let status = schedule.describe().unwrap();
        assert_eq!((status.failure.as_deref(), status.taken_ms), (Some("full"), Some(taken_ms)));
    }
}
