//! Tracks whether a data directory has files, from which the cluster learns that a task has started without its data.

use super::entry::{DataEntry, Record};
use super::{DataStore, unix_ms};
use longshore_wire::TaskId;
use longshore_wire::data::{DataContents, DataPolicy};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::{fs, io};

/// The occasion on which a task's data directory is inspected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Inspection {
    /// Only notices the first files.
    Poll,
    /// The running process has had files. If the directory is empty, it serves as a spool.
    SpoolCheck,
    /// The process has just exited cleanly. If the directory is empty, the app has left it so.
    Exit,
    /// The process has failed, perhaps because its files were removed.
    Crash,
}

/// The result of an inspection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Inspected {
    pub(crate) contents: DataContents,
    /// Whether the directory is empty at this moment.
    pub(crate) is_empty: bool,
}

impl DataStore {
    /// Updates and returns what is known of a task's data directory; `None` if it has none from after `app_removed`.
    pub(crate) fn inspect(
        &self,
        task: &TaskId,
        app: &str,
        app_removed: u64,
        inspection: Inspection,
    ) -> io::Result<Option<Inspected>> {
        let _lock = self.lock();
        let entry = DataEntry { parent: self.data_dir.task_dir(task), app: app.to_owned() };
        if !entry.record_path().try_exists()? || !entry.path().try_exists()? {
            return Ok(None);
        }
        let record = entry.read_record()?;
        if record.revision < app_removed {
            return Ok(None);
        }
        let earlier = record.contents.unwrap_or_default();
        if entry.is_missing(&record) {
            return Ok(Some(Inspected { contents: earlier, is_empty: true }));
        }
        let (is_empty, inode) = (!entry.has_data()?, entry.inode());
        let has_files = !is_empty || (earlier.has_files && inspection != Inspection::Exit);
        let contents = DataContents { has_files, ..earlier };
        let is_spool = match inspection {
            Inspection::SpoolCheck => record.is_spool || is_empty,
            Inspection::Poll | Inspection::Exit => record.is_spool,
            Inspection::Crash => false,
        };
        if contents != earlier || is_spool != record.is_spool || inode != record.inode {
            entry.write_record(&Record { contents: Some(contents), is_spool, inode, ..record })?;
        }
        Ok(Some(Inspected { contents, is_empty }))
    }
}

impl DataEntry {
    pub(super) fn inode(&self) -> Option<u64> {
        self.path().metadata().ok().map(|dir| dir.ino())
    }

    /// Whether the directory that had the files is gone, or an empty one has taken its place, as under a disk that is
    /// not mounted. One that was only emptied does not count: the app may have done that.
    pub(super) fn is_missing(&self, record: &Record) -> bool {
        let had_files = record.contents.is_some_and(|contents| contents.has_files) && !record.is_spool;
        let is_kept = record.policy != DataPolicy::Scratch && !self.is_for_requests();
        had_files
            && is_kept
            && record.inode.is_some_and(|inode| Some(inode) != self.inode())
            && !self.has_files().unwrap_or(false)
    }

    /// Follows an operator's link to another disk, on which a new file system counts as empty.
    pub(super) fn has_files(&self) -> io::Result<bool> {
        for entry in fs::read_dir(self.path())? {
            if entry?.file_name() != "lost+found" {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Like [`Self::has_files`], without what a task can do without on another worker.
    pub(super) fn has_data(&self) -> io::Result<bool> {
        for entry in fs::read_dir(self.path())? {
            let entry = entry?;
            let is_endpoint = entry.file_type().is_ok_and(|kind| kind.is_socket() || kind.is_fifo());
            if !is_endpoint && !is_disposable(&entry.file_name().to_string_lossy()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether a name at the top of a data directory is the cache in `$HOME`, or belongs to the file system or a runtime.
fn is_disposable(name: &str) -> bool {
    // The bookkeeping of Troy's connectors.
    let is_of_connector = name.starts_with('.')
        && [".position", ".written", ".resend"].iter().any(|suffix| name.trim_end_matches(".new").ends_with(suffix));
    is_of_connector || matches!(name, ".cache" | "lost+found" | "longshore-compose.json" | "longshore-compose.tmp")
}

/// The contents when a process starts. `earlier` is the record of the directory, or the default if that had to be
/// created. `new_revision` is the task's revision, or 0 if that has run here before.
pub(super) fn at_start(earlier: &Record, entry: &DataEntry, new_revision: u64) -> DataContents {
    let has_files = entry.has_data().unwrap_or(true);
    let may_be_empty = earlier.is_spool || earlier.contents.is_some_and(|contents| !contents.has_files);
    // Release 0.9.0 has recorded a cache as files, so a directory that still has one was not lost.
    if may_be_empty || entry.has_files().unwrap_or(true) {
        DataContents { has_files, ..earlier.contents.unwrap_or_default() }
    } else {
        DataContents { has_files, empty_start_ms: unix_ms(), empty_start_revision: new_revision }
    }
}
