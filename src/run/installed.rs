//! Lets an upgraded binary find the Troy runtime that is installed next to the original binary.
//!
//! Release 0.1.0 does not pass its installation path to the upgraded binary. However, it is the parent process during
//! the trial, so the new binary records the parent's path at that point.

use longshore_cli::args::local::UpgradePhase;
use longshore_upgrade::BinaryStore;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::symlink;
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};

/// The file that stores the path of the installed binary. It is outside `program/`, where 0.1.0 deletes unknown files.
const INSTALLED_PATH_FILE: &str = "installed-binary";
/// The file name of the binary that runs Troy flows.
const RUNTIME_BINARY: &str = "longshore-flow";

/// Creates a symlink to the `longshore-flow` runtime next to this binary, which is the first location that the worker
/// searches.
pub(super) fn link_runtime(data_dir: &Path, phase: Option<UpgradePhase>) {
    if let Err(error) = create_runtime_link(data_dir, phase)
        && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::AlreadyExists)
    {
        tracing::warn!(%error, "cannot link {RUNTIME_BINARY} next to the upgraded binary; only the PATH will be searched for it");
    }
}

/// Symlinks the installed runtime next to an upgraded binary. During the trial, first records the installed path.
fn create_runtime_link(data_dir: &Path, phase: Option<UpgradePhase>) -> io::Result<()> {
    let binaries = BinaryStore::new(data_dir);
    let record = data_dir.join(INSTALLED_PATH_FILE);
    let current_exe = std::env::current_exe()?;
    if !binaries.contains(&current_exe) {
        return Ok(());
    }
    if phase == Some(UpgradePhase::Prove) {
        let parent = fs::read_link(format!("/proc/{}/exe", parent_id()))?;
        if !binaries.contains(&parent) {
            fs::write(&record, parent.as_os_str().as_bytes())?;
            File::open(&record)?.sync_all()?;
        }
    }
    let installed = PathBuf::from(OsString::from_vec(fs::read(record)?));
    // The symlink may dangle, so that a runtime that is installed later is found too.
    symlink(installed.with_file_name(RUNTIME_BINARY), current_exe.with_file_name(RUNTIME_BINARY))
}
