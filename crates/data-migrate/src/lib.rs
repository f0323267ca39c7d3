//! Converts what build 650837d stored: data directories, saved snapshots, environment variables, selectors.
//!
//! No other crate knows those formats. The output has the formats of release 0.1.0, which every later release reads, so this
//! crate need not change when they grow. All functions block, and do nothing to data that needs no conversion.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod command;
mod control;
mod environment;
mod records;
mod replay;
pub mod selector;
mod snapshot;
mod staging;
mod worker;

pub use environment::environment;

use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use tempfile::{NamedTempFile, TempDir};

/// Why data of build 650837d was not converted.
#[derive(Debug, thiserror::Error)]
#[error("{}: cannot migrate this data of build 650837d: {cause}; the original files are kept", path.display())]
pub struct MigrateError {
    path: PathBuf,
    cause: io::Error,
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> MigrateError {
    move |cause| MigrateError { path: path.to_owned(), cause }
}

/// Migrates the data directory of a stopped node with one role or both, or completes an interrupted migration.
///
/// # Errors
/// When the node still runs, its files are damaged, or the disk fails. The call can be repeated.
pub fn data_folder(data: &Path) -> Result<(), MigrateError> {
    for folder in [data.to_owned(), data.join("control"), data.join("worker")] {
        control::migrate(&folder).and_then(|()| worker::migrate(&folder)).map_err(at(&folder))?;
    }
    Ok(())
}

/// The same for the control role only.
///
/// # Errors
/// As [`data_folder`].
pub fn control_folder(folder: &Path) -> Result<(), MigrateError> {
    control::migrate(folder).map_err(at(folder))
}

/// A temporary converted copy of a control node's directory, for commands that must leave the original as it is.
///
/// # Errors
/// As [`data_folder`].
pub fn control_copy(folder: &Path) -> Result<Option<TempDir>, MigrateError> {
    control::copy(folder).map_err(at(folder))
}

/// A temporary converted copy of a saved snapshot, which only this user can read.
///
/// # Errors
/// When the file is damaged, or the copy cannot be written.
pub fn snapshot_copy(path: &Path) -> Result<Option<NamedTempFile>, MigrateError> {
    let convert = || {
        let (replay, meta) = snapshot::read_file(path)?;
        let copy = NamedTempFile::new()?;
        let mut out = BufWriter::new(copy.reopen()?);
        longshore_state::snapshot::write(&replay.state, &meta, &mut out)?;
        out.flush().map(|()| copy)
    };
    snapshot::is_old(path).then(convert).transpose().map_err(at(path))
}

/// Converts the payload of one snapshot block. This is the entry for the fuzzer, which would not get past the checksums.
///
/// # Errors
/// When a record is malformed.
pub fn snapshot_block(payload: &[u8]) -> io::Result<longshore_state::State> {
    let mut replay = replay::Replay::default();
    snapshot::restore_block(&mut replay, payload, &mut 0).map(|_| replay.state)
}

/// The paths in a directory, sorted. A missing directory is empty.
fn list(folder: &Path) -> io::Result<Vec<PathBuf>> {
    if !folder.is_dir() {
        return Ok(Vec::new());
    }
    let mut paths = folder.read_dir()?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

#[cfg(test)]
mod tests;
