//! Replaces an instance's data with a loaded directory. All functions block.
//!
//! ```text
//! staging/ID/data/APP ── 2 ──▶ tasks/db-7/data/APP ── 1 ──▶ aside/db-ID/data/APP
//! ```

use super::commands::in_use_failure;
use super::entry::{DataEntry, LoadReceipt, Record, list_dir};
use super::lineage::Lineage;
use super::{DataStore, transfer_failure};
use crate::data_dir::{DataDir, create_private_dir};
use crate::tasks::data::workload::REQUESTS_DIR;
use crate::tasks::runtimes::compose::Adoption;
use crate::users::AppUser;
use longshore_archive::space::Usage;
use longshore_wire::app::check_name;
use longshore_wire::data::{DataContents, DataFilter, DataPolicy};
use longshore_wire::data_transfer::{DataLoad, Loaded};
use longshore_wire::{Code, Failure, Labels};
use std::io;
use std::path::{Path, PathBuf};
use ulid::Ulid;

/// A directory that is being filled. It belongs to the app, which cannot reach it yet. It is discarded on drop.
pub(crate) struct Staging {
    data_dir: DataDir,
    entry: DataEntry,
    /// The app's user, or `None` if that is the worker's.
    pub(crate) user: Option<AppUser>,
    /// The record that came with the tar.
    pub(crate) lineage: Option<Lineage>,
}

impl Staging {
    pub(crate) fn create(store: &DataStore, app: &str, run_as: Option<&str>) -> io::Result<Self> {
        let _lock = store.lock();
        create_private_dir(&store.data_dir.staging_dir())?;
        let parent = store.data_dir.staging_dir().join(Ulid::generate().to_string());
        let entry = DataEntry { parent, app: app.to_owned() };
        let mut staging = Self { data_dir: store.data_dir.clone(), entry, user: None, lineage: None };
        staging.user = store.users.create_data_dir(&staging.path(), app, run_as)?;
        Ok(staging)
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.entry.path()
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // If this fails, the worker's next start discards the directory.
        let _ = self.data_dir.move_to_trash(&self.entry.parent);
    }
}

impl DataStore {
    /// Discards the unfinished loads of an earlier worker process.
    pub(crate) fn discard_staging(&self) -> io::Result<()> {
        list_dir(&self.data_dir.staging_dir())?.iter().try_for_each(|path| self.data_dir.move_to_trash(path))
    }

    /// Returns the result of a load that has been done. Otherwise checks that the data is unused, and the new data fits.
    pub(crate) fn check_load(&self, request: &DataLoad, needed_bytes: u64) -> Result<Option<Loaded>, Failure> {
        let _lock = self.lock();
        for entry in self.current_entries(request)? {
            if let Some(LoadReceipt { id, set_aside }) = entry.read_record().map_err(transfer_failure)?.load
                && id == request.id
            {
                return Ok(Some(Loaded { path: entry.path().display().to_string(), set_aside }));
            }
        }
        self.unused_destination(request)?;
        let budget = self.data_dir.budget();
        budget.check_room(&budget.disk().map_err(transfer_failure)?, Usage::file(needed_bytes))?;
        Ok(None)
    }

    /// Sets the instance's data aside, and moves the staged directory into its place.
    pub(crate) fn install(&self, staging: &Staging, request: &DataLoad) -> Result<Loaded, Failure> {
        // A task that arrives after the check waits for this lock before it uses the directory.
        let _lock = self.lock();
        let destination = self.unused_destination(request)?;
        let current = self.current_entries(request)?;
        let replace = || {
            let mut set_aside = None;
            for entry in &current {
                set_aside = self.displace(entry)?.or(set_aside);
            }
            let mut lineage = staging.lineage.clone();
            if let Some(lineage) = &mut lineage {
                // Only a command after this load can start an older version on the data.
                lineage.last_run.chosen_revision = request.revision;
            }
            let load = Some(LoadReceipt { id: request.id, set_aside });
            let record = Record {
                policy: retained(request.policy),
                revision: request.revision,
                load,
                lineage,
                ..Record::default()
            };
            staging.entry.move_to(&destination, record)?;
            Ok(Loaded { path: destination.path().display().to_string(), set_aside })
        };
        replace().map_err(|error: io::Error| {
            let message = format!("{error}; the previous data may have been set aside, see `longshore data list`");
            Failure::unknown(Code::Internal, message)
        })
    }

    /// Sets aside the copy of an adoption that has been undone, if there is one. The next start is then as empty as the
    /// first, and no loss. Returns a note for users.
    pub(crate) fn set_aside_undone(&self, task_dir: &Path, app: &str) -> io::Result<Option<String>> {
        let Some(adoption) = Adoption::read_undone(task_dir)? else { return Ok(None) };
        let _lock = self.lock();
        let entry = DataEntry { parent: task_dir.to_owned(), app: app.to_owned() };
        let record = entry.read_record()?;
        if entry.has_files().unwrap_or(false) {
            // A task of the same group would otherwise return to the copy by itself.
            entry.write_record(&Record { group: Labels::default(), ..record.clone() })?;
            self.displace(&entry)?;
        }
        self.users.create_data_dir(&entry.path(), app, None)?;
        let contents = record.contents.map(|contents| DataContents { has_files: false, ..contents });
        entry.write_record(&Record { contents, lineage: None, ..record })?;
        Adoption::forget(task_dir).map(|()| adoption.describe_aftermath())
    }

    /// Sets a directory aside, even a `scratch` one. Returns the id of the copy, unless the directory was empty.
    fn displace(&self, entry: &DataEntry) -> io::Result<Option<u64>> {
        if entry.is_empty() {
            return self.delete(entry).map(|()| None);
        }
        let record = entry.read_record()?;
        entry.write_record(&Record { policy: retained(record.policy), used_ms: Some(entry.last_used()), ..record })?;
        self.set_aside(entry, None)?;
        Ok(self.scan(Some(entry.instance()))?.iter().filter_map(DataEntry::copy_id).max())
    }

    fn current_entries(&self, request: &DataLoad) -> Result<Vec<DataEntry>, Failure> {
        let mut entries = self.find(&filter_of(request))?;
        entries.retain(|entry| entry.copy_id().is_none());
        Ok(entries)
    }

    /// Returns the directory that the instance's next task will use. Fails if it has a task now.
    fn unused_destination(&self, request: &DataLoad) -> Result<DataEntry, Failure> {
        let DataLoad { instance, app, short_id, .. } = request;
        let invalid = |reason| Failure::new(Code::Invalid, reason);
        check_name("app", app).map_err(invalid)?;
        let parent = if instance.split_once('/') == Some((app, REQUESTS_DIR)) {
            REQUESTS_DIR.to_owned()
        } else {
            check_name("instance", instance).map_err(invalid)?;
            format!("{instance}-{short_id}")
        };
        let destination = DataEntry { parent: self.data_dir.tasks_dir().join(parent), app: app.clone() };
        if self.has_workload(&destination) { Err(in_use_failure(&filter_of(request))) } else { Ok(destination) }
    }
}

fn filter_of(request: &DataLoad) -> DataFilter {
    DataFilter { instance: request.instance.clone(), app: Some(request.app.clone()), copy: None }
}

/// Exempts data from garbage collection until a task has used it.
fn retained(policy: DataPolicy) -> DataPolicy {
    if policy == DataPolicy::Scratch { DataPolicy::Keep } else { policy }
}
