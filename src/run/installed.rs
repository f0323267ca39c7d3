//! Lets an upgraded binary find the Troy runtime that was installed beside the original one.
//!
//! Release 0.1.0 does not say where it is installed when it hands over. But it is the parent process during the trial, so the new
//! binary records the path then.

use crate::args::local::UpgradePart;
use longshore_upgrade::Programs;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::symlink;
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};

/// Holds the path of the installed binary. Not in `program/`, where 0.1.0 deletes what it does not know.
const RECORD: &str = "installed-binary";
const RUNTIME: &str = "longshore-flow";

/// Puts a link to the runtime beside this binary, where the worker looks first.
pub(super) fn link_runtime(data_dir: &Path, part: Option<UpgradePart>) {
    if let Err(error) = link(data_dir, part)
        && !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::AlreadyExists)
    {
        tracing::warn!(%error, "cannot link {RUNTIME} beside the upgraded binary; it is searched on the PATH only");
    }
}

fn link(data_dir: &Path, part: Option<UpgradePart>) -> io::Result<()> {
    let (programs, record, own) = (Programs::new(data_dir), data_dir.join(RECORD), std::env::current_exe()?);
    if !programs.contains(&own) {
        return Ok(());
    }
    if part == Some(UpgradePart::Prove) {
        let parent = fs::read_link(format!("/proc/{}/exe", parent_id()))?;
        if !programs.contains(&parent) {
            fs::write(&record, parent.as_os_str().as_bytes())?;
            File::open(&record)?.sync_all()?;
        }
    }
    let installed = PathBuf::from(OsString::from_vec(fs::read(record)?));
    // The target may be missing: a runtime that is installed later is found too.
    symlink(installed.with_file_name(RUNTIME), own.with_file_name(RUNTIME))
}
