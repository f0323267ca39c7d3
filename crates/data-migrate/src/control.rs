//! Migrates a control node's log and snapshot. Its id, certificate and archives need no change.
//!
//! The vote, the commit index, and each entry's position and membership are preserved. Raft decides what happens to
//! uncommitted entries.

use crate::replay::Replay;
use crate::{list, snapshot, staging};
use longshore_storage::{DataFolder, LOG_FOLDER, Log, Meta, Payload, SNAPSHOT_FOLDER, Snapshots, durable};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use tokio::sync::oneshot;

/// The magic number and format version at the start of a segment. Old (2) and current (1) segments have the same
/// frames.
const OLD_SEGMENT: &[u8] = b"lshr-log\x02\0\0\0";
const NEW_SEGMENT: &[u8] = b"lshr-log\x01\0\0\0";
/// The size of a segment header, without its checksum.
const HEADER: usize = 40;
/// An empty directory that build 650837d created to lock out even older builds.
const PLACEHOLDER: &str = "log.redb";
/// The staging directory that an interrupted `recover` or `snapshot restore` leaves behind.
const FOUNDING: &str = "founding";
/// Limits how many entries are in memory at a time.
const BATCH: usize = 512 * 1024;

pub(crate) fn migrate(folder: &Path) -> io::Result<()> {
    let Some(_lock) = lock_if_old(folder)? else { return Ok(()) };
    tracing::info!(dir = %folder.display(), "migrating a control node's data from build 650837d");
    staging::stage(folder, |to| convert(folder, to))?;
    staging::retire(folder, PLACEHOLDER)?;
    staging::commit(folder)?;
    let originals = folder.join(staging::ORIGINALS);
    tracing::info!(originals = %originals.display(), "migration complete; delete the original files once the cluster is healthy");
    Ok(())
}

pub(crate) fn copy(folder: &Path) -> io::Result<Option<TempDir>> {
    if staging::is_staged(folder) {
        migrate(folder)?;
        return Ok(None);
    }
    let Some(_lock) = lock_if_old(folder)? else { return Ok(None) };
    let copy = TempDir::with_prefix_in("inspect-", folder)?;
    convert(folder, copy.path())?;
    fs::copy(folder.join("node-id"), copy.path().join("node-id"))?;
    Ok(Some(copy))
}

/// Locks the directory if it needs migration. The check is repeated under the lock.
fn lock_if_old(folder: &Path) -> io::Result<Option<DataFolder>> {
    let has_old_log = |folder: &Path| {
        let segments = files(&folder.join(LOG_FOLDER), "seg").unwrap_or_default();
        segments.iter().any(|path| old_header(path).is_some())
    };
    if folder.join(PLACEHOLDER).is_file() && !folder.join(LOG_FOLDER).exists() {
        return Err(io::Error::other("the log predates build 650837d; start that build once to upgrade it"));
    }
    let is_old = || staging::is_staged(folder) || has_old_log(folder) || has_old_log(&folder.join(FOUNDING));
    if !is_old() {
        return Ok(None);
    }
    // Opening the directory installs a staged group, which would fail on this unexpected entry.
    durable::remove(&folder.join(FOUNDING).join(PLACEHOLDER))?;
    let lock = DataFolder::open(folder).map_err(io::Error::other)?;
    Ok(is_old().then_some(lock))
}

fn files(folder: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    Ok(list(folder)?.into_iter().filter(|path| path.extension().is_some_and(|actual| actual == extension)).collect())
}

/// Returns the header without its checksum, if the segment has an intact header of the old format.
fn old_header(segment: &Path) -> Option<Vec<u8>> {
    let mut bytes = [0; HEADER + 4];
    File::open(segment).ok()?.read_exact(&mut bytes).ok()?;
    let (header, checksum) = bytes.split_at(HEADER);
    let is_valid = header.starts_with(OLD_SEGMENT) && crc32fast::hash(header).to_le_bytes() == checksum;
    is_valid.then(|| header.to_vec())
}

/// Copies the old log to `copy_dir` and opens it with the current reader, which verifies it and discards a torn write.
pub(crate) fn open_old_log(folder: &Path, copy: &Path) -> io::Result<Log> {
    staging::make_folder(copy)?;
    for segment in files(&folder.join(LOG_FOLDER), "seg")? {
        let path = copy.join(segment.file_name().unwrap_or_default());
        fs::copy(&segment, &path)?;
        if let Some(mut header) = old_header(&path) {
            header[..NEW_SEGMENT.len()].copy_from_slice(NEW_SEGMENT);
            header.extend(crc32fast::hash(&header).to_le_bytes());
            File::options().write(true).open(&path)?.write_all_at(&header, 0)?;
        }
    }
    Log::open(copy).map_err(|error| {
        let original = folder.join(LOG_FOLDER);
        io::Error::other(error.to_string().replace(&*copy.to_string_lossy(), &original.to_string_lossy()))
    })
}

fn convert(folder: &Path, to: &Path) -> io::Result<()> {
    let snapshots = Snapshots::open(&to.join(SNAPSHOT_FOLDER)).map_err(io::Error::other)?;
    let mut replay = Replay::default();
    let mut meta = Meta::default();
    if let Some(newest) = files(&folder.join(SNAPSHOT_FOLDER), "snap")?.pop() {
        let (restored, encoded_meta) = snapshot::read_file(&newest)?;
        replay = restored;
        meta = longshore_wire::decode(&encoded_meta).map_err(io::Error::other)?;
        snapshots.save(&replay.state, &meta).map_err(io::Error::other)?;
    }
    let scratch = to.join("old-log");
    let old = open_old_log(folder, &scratch)?;
    let new = Log::open(&to.join(LOG_FOLDER)).map_err(io::Error::other)?;
    let translation = async {
        // The log would wait for disk space indefinitely. Fail instead, so that the operator sees why startup stopped.
        let mut space_error = new.space();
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
    durable::remove(&scratch)
}

/// Translates the entries after the snapshot. Earlier entries are purged, because translating them would need the state
/// before them.
async fn translate(old: &Log, new: &Log, mut replay: Replay, snapshot: &Meta) -> io::Result<()> {
    let mut next = snapshot.applied.map_or(0, |applied| applied.index + 1);
    if let (Some(purged), _) = old.ends()
        && purged.index >= next
    {
        return Err(io::Error::other(format!("log entries {next} to {} are missing", purged.index)));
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
        let mut entries = old.read(next, u64::MAX, BATCH).map_err(io::Error::other)?;
        if entries.is_empty() {
            return Ok(());
        }
        for entry in &mut entries {
            if let Payload::Proposals(payload) = &mut entry.payload {
                let failed = |error| io::Error::other(format!("log entry {next}: {error}"));
                *payload = replay.entry(next, payload).map_err(failed)?.into();
            }
            next += 1;
        }
        let (done, synced) = oneshot::channel();
        new.append(entries, Box::new(|result| drop(done.send(result)))).await.map_err(io::Error::other)?;
        synced.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
    }
}
