//! Converts the data of build 650837d: data directories and saved snapshots.
//!
//! No other crate knows those formats. The output uses the formats of release 0.1.0, which every later release reads,
//! so this crate does not change when the formats evolve. All functions block, and leave current data untouched.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod command;
mod control;
mod records;
mod replay;
mod selector;
mod snapshot;
mod staging;
mod worker;

use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use tempfile::{NamedTempFile, TempDir};

/// An error migrating data of build 650837d.
#[derive(Debug, thiserror::Error)]
#[error("{}: failed to migrate data from build 650837d: {cause}; the original files are preserved", path.display())]
pub struct MigrateError {
    path: PathBuf,
    cause: io::Error,
}

/// Returns a function for `map_err` that wraps an I/O error with the path being migrated.
fn error_at(path: &Path) -> impl FnOnce(io::Error) -> MigrateError {
    move |cause| MigrateError { path: path.to_owned(), cause }
}

/// Migrates the data directory of a stopped node with one role or both, or completes an interrupted migration.
///
/// # Errors
/// If the node is still running, its files are corrupt, or an I/O error occurs. It is safe to retry.
pub fn migrate_data_dir(data_dir: &Path) -> Result<(), MigrateError> {
    for dir in [data_dir.to_owned(), data_dir.join("control"), data_dir.join("worker")] {
        control::migrate(&dir).and_then(|()| worker::migrate(&dir)).map_err(error_at(&dir))?;
    }
    Ok(())
}

/// Like [`migrate_data_dir`], but migrates only a control node's directory.
///
/// # Errors
/// See [`migrate_data_dir`].
pub fn migrate_control_dir(dir: &Path) -> Result<(), MigrateError> {
    control::migrate(dir).map_err(error_at(dir))
}

/// Returns a temporary, converted copy of a control node's directory, for commands that must not change the original.
/// Returns `None` if the directory can be used as it is.
///
/// # Errors
/// See [`migrate_data_dir`].
pub fn converted_control_dir(dir: &Path) -> Result<Option<TempDir>, MigrateError> {
    control::converted_copy(dir).map_err(error_at(dir))
}

/// Returns a temporary, converted copy of a saved snapshot, readable only by the current user. Returns `None` if the
/// snapshot needs no conversion.
///
/// # Errors
/// If the file is corrupt, or the copy cannot be written.
pub fn converted_snapshot(path: &Path) -> Result<Option<NamedTempFile>, MigrateError> {
    if !snapshot::is_old(path) {
        return Ok(None);
    }
    let convert = || {
        let (replay, meta) = snapshot::read_file(path)?;
        let copy = NamedTempFile::new()?;
        let mut out = BufWriter::new(copy.reopen()?);
        longshore_state::snapshot::write(&replay.state, &meta, &mut out)?;
        out.flush()?;
        Ok(Some(copy))
    };
    convert().map_err(error_at(path))
}

/// Converts the payload of one snapshot block. This is the fuzzer's entry point, which bypasses the checksums.
///
/// # Errors
/// If a record is malformed.
pub fn convert_snapshot_block(payload: &[u8]) -> io::Result<longshore_state::State> {
    let mut replay = replay::Replay::default();
    snapshot::restore_block(&mut replay, payload, &mut 0)?;
    Ok(replay.state)
}

/// Lists the paths in a directory, sorted. A missing directory counts as empty.
fn list_dir(dir: &Path) -> io::Result<Vec<PathBuf>> {
    if !dir.is_dir() {
        return Ok(Vec::new());
    }
    let mut paths = dir.read_dir()?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

#[cfg(test)]
mod tests;
