//! Migrates a control node's log and snapshot. Its id, certificate and archives need no change.
//!
//! The vote, the commit index, and each entry's position and membership are preserved. Raft decides what happens to
//! uncommitted entries.

use crate::replay::Replay;
use crate::{list_dir, snapshot, staging};
use longshore_storage::{DataDir, LOG_DIR, Log, Payload, SNAPSHOT_DIR, SnapshotMetadata, Snapshots, durable};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use tokio::sync::oneshot;

/// The magic number and format version at the start of a segment. Old (2) and current (1) segments have the same
/// frames.
const OLD_SEGMENT_PREFIX: &[u8] = b"lshr-log\x02\0\0\0";
/// The magic number and format version at the start of a Raft log segment in the current format.
const NEW_SEGMENT_PREFIX: &[u8] = b"lshr-log\x01\0\0\0";
/// The size of a segment header, without its checksum.
const HEADER_BYTES: usize = 40;
/// An empty directory that build 650837d created to lock out even older builds.
const PLACEHOLDER_DIR: &str = "log.redb";
/// The staging directory that an interrupted `recover` or `snapshot restore` leaves behind.
const STAGED_GROUP_DIR: &str = "founding";
/// Limits how many entries are in memory at a time.
const MAX_BATCH_BYTES: usize = 512 * 1024;

/// Migrates a control node's directory in place. Does nothing if it has no old data.
pub(crate) fn migrate(dir: &Path) -> io::Result<()> {
    let Some(_lock) = lock_if_old(dir)? else { return Ok(()) };
    tracing::info!(dir = %dir.display(), "migrating a control node's data from build 650837d");
    staging::stage(dir, |target| convert(dir, target))?;
    staging::move_to_originals(dir, PLACEHOLDER_DIR)?;
    staging::commit(dir)?;
    let originals = dir.join(staging::ORIGINALS_DIR);
    tracing::info!(originals = %originals.display(), "migration complete; the original files are kept as a backup");
    Ok(())
}

/// Converts old data into a temporary copy. `None` if `dir` is current, or after finishing a staged migration of it.
pub(crate) fn converted_copy(dir: &Path) -> io::Result<Option<TempDir>> {
    if staging::is_staged(dir) {
        migrate(dir)?;
        return Ok(None);
    }
    let Some(_lock) = lock_if_old(dir)? else { return Ok(None) };
    let copy = TempDir::with_prefix_in("inspect-", dir)?;
    convert(dir, copy.path())?;
    fs::copy(dir.join("node-id"), copy.path().join("node-id"))?;
    Ok(Some(copy))
}

/// Locks the directory if it needs migration. The check is repeated under the lock.
fn lock_if_old(dir: &Path) -> io::Result<Option<DataDir>> {
    let has_old_log = |dir: &Path| {
        let segments = files_with_extension(&dir.join(LOG_DIR), "seg").unwrap_or_default();
        segments.iter().any(|path| read_old_header(path).is_some())
    };
    if dir.join(PLACEHOLDER_DIR).is_file() && !dir.join(LOG_DIR).exists() {
        return Err(io::Error::other(
            "cannot migrate the Raft log: its format predates build 650837d; start that build once to upgrade it",
        ));
    }
    let is_old = || staging::is_staged(dir) || has_old_log(dir) || has_old_log(&dir.join(STAGED_GROUP_DIR));
    if !is_old() {
        return Ok(None);
    }
    // Opening the directory installs a staged group, which would fail on this unexpected entry.
    durable::remove_dir_all(&dir.join(STAGED_GROUP_DIR).join(PLACEHOLDER_DIR))?;
    let lock = DataDir::open(dir).map_err(io::Error::other)?;
    Ok(is_old().then_some(lock))
}

fn files_with_extension(dir: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    Ok(list_dir(dir)?.into_iter().filter(|path| path.extension().is_some_and(|actual| actual == extension)).collect())
}

/// Returns the header without its checksum, if the segment has an intact header of the old format.
fn read_old_header(segment: &Path) -> Option<Vec<u8>> {
    let mut bytes = [0; HEADER_BYTES + 4];
    File::open(segment).ok()?.read_exact(&mut bytes).ok()?;
    let (header, checksum) = bytes.split_at(HEADER_BYTES);
    let is_valid = header.starts_with(OLD_SEGMENT_PREFIX) && crc32fast::hash(header).to_le_bytes() == checksum;
    is_valid.then(|| header.to_vec())
}

/// Copies the old log to `copy_dir` and opens it with the current reader, which verifies it and discards a torn write.
pub(crate) fn open_old_log(dir: &Path, copy_dir: &Path) -> io::Result<Log> {
    staging::create_dir(copy_dir)?;
    for segment in files_with_extension(&dir.join(LOG_DIR), "seg")? {
        let path = copy_dir.join(segment.file_name().unwrap_or_default());
        fs::copy(&segment, &path)?;
        if let Some(mut header) = read_old_header(&path) {
            header[..NEW_SEGMENT_PREFIX.len()].copy_from_slice(NEW_SEGMENT_PREFIX);
            header.extend(crc32fast::hash(&header).to_le_bytes());
            File::options().write(true).open(&path)?.write_all_at(&header, 0)?;
        }
    }
    Log::open(copy_dir).map_err(|error| {
        let original = dir.join(LOG_DIR);
        io::Error::other(error.to_string().replace(&*copy_dir.to_string_lossy(), &original.to_string_lossy()))
    })
}

/// Writes the newest snapshot and the log of `dir` to `target`, in the current format.
fn convert(dir: &Path, target: &Path) -> io::Result<()> {
    let snapshots = Snapshots::open(&target.join(SNAPSHOT_DIR)).map_err(io::Error::other)?;
    let mut replay = Replay::default();
    let mut meta = SnapshotMetadata::default();
    if let Some(newest) = files_with_extension(&dir.join(SNAPSHOT_DIR), "snap")?.pop() {
        let (restored, encoded_meta) = snapshot::read_file(&newest)?;
        replay = restored;
        meta = longshore_wire::decode(&encoded_meta).map_err(io::Error::other)?;
        snapshots.save(&replay.state, &meta).map_err(io::Error::other)?;
    }
    let scratch = target.join("old-log");
    let old = open_old_log(dir, &scratch)?;
    let new = Log::open(&target.join(LOG_DIR)).map_err(io::Error::other)?;
    let translation = async {
        // The log would wait for disk space indefinitely. Fail instead, so that the operator sees why startup stopped.
        let mut space_error = new.space_error();
        tokio::select! {
            result = translate(&old, &new, replay, &meta) => result,
            _ = space_error.wait_for(Option::is_some) => Err(io::ErrorKind::StorageFull.into()),
        }
    };
    // Use a separate thread, because the calling thread may belong to an async runtime.
    let run = || tokio::runtime::Builder::new_current_thread().build()?.block_on(translation);
    let result =
        std::thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    old.close();
    new.close();
    result?;
    durable::remove_dir_all(&scratch)
}

/// Translates the entries after the snapshot. Earlier entries are purged, because translating them would need the state
/// before them.
async fn translate(old: &Log, new: &Log, mut replay: Replay, snapshot: &SnapshotMetadata) -> io::Result<()> {
    let mut next = snapshot.applied.map_or(0, |applied| applied.index + 1);
    if let (Some(purged), _) = old.bounds()
        && purged.index >= next
    {
        return Err(io::Error::other(format!(
            "cannot migrate the Raft log: log entries {next} to {} are missing",
            purged.index
        )));
    }
    // The commit position is persisted with the next write.
    new.set_committed(old.committed().into_iter().chain(snapshot.applied).max_by_key(|position| position.index));
    if let Some(vote) = old.vote() {
        new.save_vote(vote).await.map_err(io::Error::other)?;
    }
    if let Some(applied) = snapshot.applied {
        new.purge(applied).await.map_err(io::Error::other)?;
    }
    loop {
        let mut entries = old.read(next, u64::MAX, MAX_BATCH_BYTES).map_err(io::Error::other)?;
        if entries.is_empty() {
            return Ok(());
        }
        for entry in &mut entries {
            if let Payload::Proposals(payload) = &mut entry.payload {
                let entry_error = |error| io::Error::other(format!("log entry {next}: {error}"));
                *payload = replay.translate_entry(next, payload).map_err(entry_error)?.into();
            }
            next += 1;
        }
        let (sender, synced) = oneshot::channel();
        new.append(entries, Box::new(|result| drop(sender.send(result)))).await.map_err(io::Error::other)?;
        synced.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
    }
}
