//! One data directory on disk, `PARENT/data/APP`, and its metadata record, `PARENT/data-APP.json`.
//!
//! The parent is a task's directory or a directory in `aside/`; both are named `INSTANCE-NUMBER`. A read error is
//! always returned, and never treated as "no data". All functions block.

use super::lineage::Lineage;
use crate::clock::millis;
use crate::data_dir::{create_traversable_dir, replace_file};
use crate::reserve;
use longshore_wire::data::{DataContents, DataPolicy, is_default};
use longshore_wire::{Labels, RequestId};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// The metadata stored next to a data directory. Release 0.1.0 neither writes nor reads it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    /// The flow's retention policy for the data.
    pub(super) policy: DataPolicy,
    /// The revision at which the data was last used. Only later removals of the app apply to it.
    pub(super) revision: u64,
    /// The revision of the app removal that set the data aside, if one did.
    pub(super) removal: Option<u64>,
    /// The short id in the task's name when the data was set aside. A restore returns the data to the same path.
    pub(super) short_id: u64,
    /// Whether an operator has restored the data and no task has used it since.
    pub(super) restored: bool,
    /// When the data was last used before it was moved, in Unix milliseconds.
    pub(super) used_ms: Option<u64>,
    /// Set if `data load` has created the directory and no task has used it since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) load: Option<LoadReceipt>,
    /// Under `--per`, the label for which the data was written. Data without one serves any group.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub(super) group: Labels,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lineage: Option<Lineage>,
    /// `None` until a task has started on the directory in its present place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) contents: Option<DataContents>,
    /// Whether the last process has emptied the directory and kept running, so that a power cut may leave it empty.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) is_spool: bool,
    /// The inode of the directory that `contents` describes; 0 if that directory is gone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) inode: Option<u64>,
}

impl Record {
    /// Whether a task has used the data without `--per`. Loaded and restored data has no group on purpose.
    pub(super) fn lacks_group(&self) -> bool {
        self.group.is_empty() && !self.restored && self.load.is_none()
    }

    /// Whether the data was written for another value of one of these labels.
    pub(super) fn is_of_other_group(&self, group: &Labels) -> bool {
        group.pairs().any(|(name, value)| self.group.get(&name).is_some_and(|recorded| recorded != value))
    }
}

/// The result of a `data load`, for a retry whose first response was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LoadReceipt {
    pub(super) id: RequestId,
    /// The id of the copy that holds the previous data.
    pub(super) set_aside: Option<u64>,
}

/// The location of one data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DataEntry {
    /// The task's directory, or a directory in `aside/`, that contains `data/APP`.
    pub(super) parent: PathBuf,
    pub(crate) app: String,
}

impl DataEntry {
    /// Lists the data directories in one parent directory, including symlinks.
    pub(super) fn list_in(parent: &Path) -> io::Result<Vec<Self>> {
        let entry = |path: PathBuf| Self { parent: parent.to_owned(), app: file_name(&path).to_owned() };
        Ok(list_dir(&parent.join("data"))?.into_iter().map(entry).collect())
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.parent.join("data").join(&self.app)
    }

    /// Returns the name of the flow instance that the data belongs to.
    pub(super) fn instance(&self) -> &str {
        instance_of(file_name(&self.parent))
    }

    /// Returns the key by which tasks use the directory; `None` if it is set aside.
    pub(crate) fn key(&self) -> Option<(String, String)> {
        self.copy_id().is_none().then(|| (self.app.clone(), self.instance().to_owned()))
    }

    /// Returns the id of the copy if the directory is set aside.
    pub(super) fn copy_id(&self) -> Option<u64> {
        let is_aside = self.parent.parent().is_some_and(|dir| dir.ends_with("aside"));
        if is_aside { self.numeric_suffix() } else { None }
    }

    /// Returns the number at the end of the parent's name: a short id, or the id of a copy.
    pub(super) fn numeric_suffix(&self) -> Option<u64> {
        file_name(&self.parent).rsplit_once('-')?.1.parse().ok()
    }

    /// Whether this is only a symlink to where the data was moved. An operator's symlink to another disk counts as
    /// data.
    pub(super) fn is_redirect(&self) -> bool {
        self.path().read_link().is_ok_and(|target| target.starts_with("../..") && target.iter().count() == 5)
    }

    /// Makes this path a symlink to the data's new location, because apps store absolute paths in their data.
    pub(super) fn redirect_to(&self, destination: &Self) -> io::Result<()> {
        let target = Path::new("../..").join(file_name(&destination.parent)).join("data").join(&destination.app);
        if self.path().read_link().is_ok_and(|existing| existing == target) {
            return Ok(());
        }
        self.remove_redirect()?;
        std::os::unix::fs::symlink(target, self.path())
    }

    /// Removes the path if it is a redirect.
    pub(super) fn remove_redirect(&self) -> io::Result<()> {
        if self.is_redirect() { fs::remove_file(self.path()) } else { Ok(()) }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.path().is_symlink() && fs::read_dir(self.path()).is_ok_and(|mut entries| entries.next().is_none())
    }

    /// Whether the directory may be deleted without an operator's command.
    pub(super) fn is_disposable(&self) -> io::Result<bool> {
        if self.is_redirect() {
            return Ok(!self.path().try_exists()?);
        }
        Ok(self.is_empty() || self.read_record()?.policy == DataPolicy::Scratch)
    }

    /// Reads the metadata stored next to the data directory, or returns defaults if there is none.
    pub(crate) fn read_record(&self) -> io::Result<Record> {
        // The maximum revision exempts data with a corrupt record from all removals.
        let corrupt = Record { revision: u64::MAX, ..Record::default() };
        let stored =
            read_if_exists(&self.record_path())?.map(|bytes| serde_json::from_slice(&bytes).unwrap_or(corrupt));
        let mut record = stored.unwrap_or_default();
        // Release 0.1.0 may have used the directory since. The plan of the last run has that revision.
        if let Some(revision) =
            read_if_exists(&self.parent.join("run.json"))?.and_then(|plan| self.revision_from_plan(&plan))
            && revision > record.revision
        {
            record = Record { revision, group: record.group, ..Record::default() };
        }
        Ok(record)
    }

    /// Whether the revision of the last use is unknown.
    pub(super) fn lacks_revision(&self) -> io::Result<bool> {
        Ok(!self.record_path().try_exists()? && self.read_record()?.revision == 0)
    }

    /// Whether this is the directory that the app's request handlers share.
    pub(super) fn is_for_requests(&self) -> bool {
        self.instance().is_empty()
    }

    /// Extracts the task's revision from a serialized run plan, if the plan belongs to this entry's app.
    fn revision_from_plan(&self, plan: &[u8]) -> Option<u64> {
        let plan: crate::tasks::runtimes::plan::RunPlan = serde_json::from_slice(plan).ok()?;
        let variable = |key: &str| plan.launch.env.iter().find(|(name, _)| name == key)?.1.to_str();
        if variable("LONGSHORE_APP")? != self.app {
            return None;
        }
        variable("LONGSHORE_LEASE")?.parse().ok()
    }

    pub(super) fn write_record(&self, record: &Record) -> io::Result<()> {
        let path = self.record_path();
        let content = serde_json::to_vec(record)?;
        if read_if_exists(&path)?.is_some_and(|existing| existing.trim_ascii_end() == content) {
            return touch(&path);
        }
        replace_file(&path, &content)
    }

    /// Returns the time of the last use in Unix milliseconds. A guard writes its status file when a run exits, and each
    /// request touches the record.
    pub(super) fn last_used(&self) -> u64 {
        let modified = |path: &PathBuf| path.symlink_metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok();
        let used = [self.record_path(), self.parent.join("guard.json")].iter().filter_map(modified).max();
        let newest = || used.or_else(|| modified(&self.path())).map(millis);
        self.read_record().ok().and_then(|record| record.used_ms).or_else(newest).unwrap_or(0)
    }

    /// Moves the directory. The new record is written first, so after a crash the data has a record at either path.
    pub(super) fn move_to(&self, destination: &Self, record: Record) -> io::Result<()> {
        let data_root = destination.parent.join("data");
        create_traversable_dir(&destination.parent)?;
        create_traversable_dir(&data_root)?;
        destination.remove_redirect()?;
        destination.write_record(&Record { used_ms: Some(self.last_used()), ..record })?;
        reserve::retry_on_full_disk(&data_root, || fs::rename(self.path(), destination.path()))
            .map_err(|error| io::Error::new(error.kind(), format!("cannot move {}: {error}", self.path().display())))?;
        data_root.ancestors().take(3).try_for_each(|dir| File::open(dir)?.sync_all())?;
        self.remove_record();
        Ok(())
    }

    /// Removes the record after the directory is gone. Errors are ignored, because a leftover record is harmless.
    pub(super) fn remove_record(&self) {
        let _ = reserve::remove_file(&self.record_path());
        if self.copy_id().is_some() {
            let _ = fs::remove_dir(self.parent.join("data")).and_then(|()| fs::remove_dir(&self.parent));
        }
    }

    /// Returns the path of the metadata file next to the data directory.
    pub(super) fn record_path(&self) -> PathBuf {
        self.parent.join(format!("data-{}.json", self.app))
    }
}

/// Returns the instance part of a task name or parent directory name. It is empty for the `requests` directory.
pub(super) fn instance_of(parent: &str) -> &str {
    parent.rsplit_once('-').map_or("", |(instance, _)| instance)
}

pub(super) fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Lists a directory. Returns an empty list if it does not exist.
pub(super) fn list_dir(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Sets the modification time of an existing file or directory to now.
pub(super) fn touch(path: &Path) -> io::Result<()> {
    File::open(path)?.set_modified(SystemTime::now())
}

fn read_if_exists(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        bytes => bytes.map(Some),
    }
}
