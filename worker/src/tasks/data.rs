//! The data directories of apps. Each belongs to one app and instance, and is moved when the instance's task is
//! renamed.
//!
//! ```text
//! tasks/db-3/data/APP ── new short id ──▶ tasks/db-7/data/APP ◀── data restore ── aside/db-ID/data/APP
//!                                                             ─── app remove ──▶
//! ```
//!
//! A directory is always at the path where release 0.1.0 expects it (docs/internals/decisions/0016-data-directories.md). Unless
//! it is empty or `scratch`, only an operator's command deletes it. All functions that access the disk block.

mod commands;
mod contents;
mod entry;
pub(super) mod lineage;
pub(super) mod staging;
#[cfg(test)]
mod tests;
pub(super) mod workload;

pub(super) use commands::io_failure;
pub(crate) use commands::transfer_failure;
pub(super) use contents::Inspection;

use crate::clock::millis;
use crate::data_dir::{DataDir, create_private_dir, create_traversable_dir, instance_link};
use crate::tasks::data::workload::REQUESTS_DIR;
use crate::tasks::logs;
use crate::users::{AppUser, AppUsers};
use entry::{DataEntry, Record, file_name, instance_of, list_dir, touch};
use lineage::{DataUse, Lineage};
use longshore_wire::data::{DataPolicy, DataSpec, Removal, RemovalAction};
use longshore_wire::task::TaskSpec;
use longshore_wire::{Digest, TaskId};
use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;
use std::{fs, io};
use tokio::sync::watch;
use workload::Workload;

/// Placeholder app name for migrated data whose app was not recorded. The instance's next task adopts that data.
const UNKNOWN_APP: &str = "unknown.app";

/// Identifies a data directory: the app name and the instance name.
pub(super) type DataKey = (String, String);

pub(super) fn data_key(spec: &TaskSpec) -> DataKey {
    (spec.app.clone(), instance_of(spec.task.as_str()).to_owned())
}

/// Manages all app data directories of a worker.
pub(crate) struct DataStore {
    data_dir: DataDir,
    /// Allocates a Unix user to each app.
    users: AppUsers,
    /// The directories whose instance has a task here. The actor adds a key before it calls [`DataStore::prepare`].
    pub(super) in_use: watch::Sender<BTreeSet<DataKey>>,
    /// Those of them whose task has a process, or will start one.
    pub(super) active: watch::Sender<BTreeSet<DataKey>>,
    /// Held from a scan of the directories until the resulting renames are complete.
    lock: Mutex<()>,
}

impl DataStore {
    pub(crate) fn new(data_dir: DataDir, users: AppUsers) -> Self {
        Self {
            data_dir,
            users,
            in_use: watch::Sender::default(),
            active: watch::Sender::default(),
            lock: Mutex::default(),
        }
    }

    /// Moves the instance's data into the task's directory, or creates an empty data directory. Returns the app's Unix
    /// user. No other task of the instance may be running.
    pub(super) fn prepare(&self, workload: &Workload) -> io::Result<Option<AppUser>> {
        self.set_aside_undone(&self.data_dir.task_dir(&workload.task), &workload.app)?;
        let _lock = self.lock();
        let target = DataEntry { parent: self.data_dir.task_dir(&workload.task), app: workload.app.clone() };
        let mut record = Record {
            policy: workload.data.policy,
            revision: workload.revision.max(workload.data.app_removed),
            group: workload.data.group.clone(),
            ..Record::default()
        };
        let new_revision = if target.read_record()?.revision == record.revision { 0 } else { workload.revision };
        target.remove_redirect()?;
        let entries = self.scan(Some(target.instance()))?;
        let (mut redirects, entries): (Vec<_>, Vec<_>) = entries.into_iter().partition(DataEntry::is_redirect);
        let source = self.select(&target, entries, &workload.data)?;
        if let Some(source) = source.as_ref().filter(|source| !source.is_for_requests()) {
            let earlier = source.read_record()?;
            record.lineage = earlier.lineage;
            record.contents = earlier.contents;
            record.is_spool = earlier.is_spool;
            // The task may yet fail to start. See `DataUse::record`.
            if record.policy == DataPolicy::Scratch {
                record.policy = earlier.policy;
            }
        }
        if let Some(source) = source
            && source != target
        {
            tracing::info!(task = %workload.task, from = %source.path().display(), "moving the instance's data into the task's directory");
            source.move_to(&target, record.clone())?;
            if source.copy_id().is_none() {
                redirects.push(source);
            }
        }
        let earlier = target.read_record()?;
        let is_missing = earlier.revision >= workload.data.app_removed && target.is_missing(&earlier);
        if is_missing {
            // The new directory may get the same inode.
            target.write_record(&Record { inode: Some(0), ..earlier })?;
        }
        let user = self.users.create_task_data_dir(&workload.task, &workload.app, workload.user.as_deref())?;
        if is_missing {
            let (path, instance) = (target.path(), target.instance());
            return Err(io::Error::other(format!(
                "its data is missing from {}; mount its disk, or give it up with `longshore data remove {instance} WORKER`",
                path.display()
            )));
        }
        record.inode = target.inode();
        record.contents = Some(contents::at_start(&record, &target, new_revision));
        record.is_spool = false;
        target.write_record(&record)?;
        for redirect in redirects.iter().filter(|redirect| redirect.app == target.app) {
            if let Err(error) = redirect.redirect_to(&target) {
                tracing::warn!(path = %redirect.path().display(), %error, "cannot link an old data path to the new one");
            }
        }
        self.link_instance(&workload.task, &workload.app);
        Ok(user)
    }

    /// Points the instance's link to a task's data directory, if that exists, and removes the links that lead nowhere. A
    /// failure does not keep the task from starting.
    pub(super) fn link_instance(&self, task: &TaskId, app: &str) {
        let (root, instance) = (self.data_dir.root(), instance_of(task.as_str()));
        let (link, data) = (instance_link(root, instance), self.data_dir.task_data_dir(task, app));
        let target = Path::new("..").join(data.strip_prefix(root).unwrap_or(&data));
        if instance.is_empty() || !data.exists() || fs::read_link(&link).is_ok_and(|it| it == target) {
            return;
        }
        let replace = || {
            let dir = link.parent().unwrap_or(root);
            create_traversable_dir(dir)?;
            list_dir(dir)?.iter().filter(|other| **other == link || !other.exists()).try_for_each(fs::remove_file)?;
            symlink(&target, &link)
        };
        if let Err(error) = replace() {
            tracing::warn!(path = %link.display(), %error, "cannot create the link to an instance's data");
        }
    }

    /// Returns what has run on the current data of a task's instance.
    pub(super) fn lineage(&self, spec: &TaskSpec) -> io::Result<Option<Lineage>> {
        let _lock = self.lock();
        let mut entries = self.scan(Some(instance_of(spec.task.as_str())))?;
        entries.retain(|entry| entry.app == spec.app && entry.copy_id().is_none() && !entry.is_redirect());
        let Some(entry) = entries.into_iter().max_by_key(DataEntry::last_used) else { return Ok(None) };
        let record = entry.read_record()?;
        // A task with a lease and no data could start on any other worker, so nothing ties its version to this one.
        let is_unrelated = record.is_of_other_group(&spec.data.group) || (spec.exclusive && !entry.has_data()?);
        Ok(if is_unrelated { None } else { record.lineage })
    }

    /// Whether an instance has current data with any file.
    pub(super) fn has_files(&self, app: &str, instance: &str) -> io::Result<bool> {
        let is_current = |entry: &&DataEntry| entry.app == app && entry.copy_id().is_none();
        Ok(self.scan(Some(instance))?.iter().filter(is_current).any(|entry| entry.has_files().unwrap_or(false)))
    }

    /// Returns the archives of the last and the last good version of each instance's current data.
    pub(super) fn last_archives(&self) -> io::Result<Vec<Digest>> {
        let mut digests = Vec::new();
        for entry in self.scan(None)?.iter().filter(|entry| entry.copy_id().is_none() && !entry.is_redirect()) {
            digests.extend(entry.read_record()?.lineage.iter().flat_map(Lineage::archives));
        }
        Ok(digests)
    }

    /// Records how a task uses its data directory, if it has one yet.
    pub(super) fn record_use(&self, task: &TaskId, app: &str, usage: &DataUse) -> io::Result<()> {
        let _lock = self.lock();
        let entry = DataEntry { parent: self.data_dir.task_dir(task), app: app.to_owned() };
        let earlier = entry.read_record()?;
        let mut record = earlier.clone();
        usage.record(&mut record.policy, &mut record.lineage);
        if record != earlier && entry.record_path().try_exists()? { entry.write_record(&record) } else { Ok(()) }
    }

    /// Selects which of an instance's data directories its task will use. Moves to `aside/` the directories of a
    /// removed app or another group, and those that release 0.1.0 left under other short ids.
    fn select(&self, target: &DataEntry, entries: Vec<DataEntry>, data: &DataSpec) -> io::Result<Option<DataEntry>> {
        let app_removed = data.app_removed;
        let mut current = Vec::new();
        let mut fallbacks = Vec::new();
        for entry in entries.into_iter().filter(|entry| [&*target.app, UNKNOWN_APP].contains(&&*entry.app)) {
            let mut record = entry.read_record()?;
            let is_of_this_app = record.revision >= app_removed;
            let is_current = is_of_this_app && entry.app == target.app && entry.copy_id().is_none();
            if is_current && record.lacks_group() && !data.previous_group.is_empty() {
                record.group = data.previous_group.clone();
                entry.write_record(&record)?;
            }
            let is_of_this_group = !data.group.is_empty() && record.group == data.group;
            match entry.copy_id() {
                Some(_) if record.is_of_other_group(&data.group) => {}
                // The worker has its earlier label back.
                Some(_) if is_of_this_app && is_of_this_group && record.removal.is_none() => fallbacks.push(entry),
                // The cluster was restored from a snapshot that predates this removal.
                Some(_) if record.removal > Some(app_removed) && is_of_this_app => fallbacks.push(entry),
                Some(_) => {}
                None if entry.app != target.app => fallbacks.push(entry),
                None if is_of_this_app && record.is_of_other_group(&data.group) => self.set_aside(&entry, None)?,
                None if is_of_this_app || entry.lacks_revision()? => current.push(entry),
                // Release 0.1.0 may have used it since without updating the record, so this removal must not delete
                // the directory.
                None if entry.is_for_requests() => {
                    entry.write_record(&Record { revision: app_removed, ..record })?;
                    self.set_aside(&entry, None)?;
                }
                None => self.set_aside(&entry, Some(app_removed))?,
            }
        }
        current.sort_by_cached_key(|entry| (!entry.is_empty(), entry == target, entry.last_used()));
        let selected = current.pop().or_else(|| fallbacks.into_iter().max_by_key(DataEntry::last_used));
        current.iter().try_for_each(|other| self.set_aside(other, None))?;
        Ok(selected)
    }

    /// Returns the apps that have unused data on this worker.
    pub(super) fn apps_with_unused_data(&self) -> io::Result<BTreeSet<String>> {
        Ok(self.scan(None)?.into_iter().filter(|entry| !self.is_used(entry)).map(|entry| entry.app).collect())
    }

    /// Deletes the data of removed apps, or moves it to `aside/`. Returns the task directories that contained it.
    pub(super) fn apply_removals(&self, removals: &[Removal]) -> io::Result<BTreeSet<PathBuf>> {
        let _lock = self.lock();
        let mut emptied = BTreeSet::new();
        let mut result = Ok(());
        for entry in self.scan(None)?.into_iter().filter(|entry| !entry.is_redirect() && !self.is_used(entry)) {
            let app_removals: Vec<&Removal> = removals.iter().filter(|removal| removal.app == entry.app).collect();
            if !app_removals.is_empty() {
                result = result.and(self.apply_removals_to(&entry, &app_removals));
                if entry.copy_id().is_none() && !entry.instance().is_empty() && !entry.path().exists() {
                    emptied.insert(entry.parent);
                }
            }
        }
        result.map(|()| emptied)
    }

    /// Deletes or sets aside one data directory, as the given removals of its app require.
    fn apply_removals_to(&self, entry: &DataEntry, removals: &[&Removal]) -> io::Result<()> {
        let may_be_newer = entry.copy_id().is_none() && (entry.is_for_requests() || entry.lacks_revision()?);
        if may_be_newer && removals.iter().any(|removal| removal.redeployed) {
            return Ok(());
        }
        let record = entry.read_record()?;
        let applies =
            |removal: &&&Removal| record.revision < removal.revision || (removal.revision == 0 && !record.restored);
        let mut removals = removals.iter().filter(applies);
        let first_revision = removals.clone().map(|removal| removal.revision).min();
        let should_delete = removals.any(|removal| removal.action == RemovalAction::Purge);
        match first_revision {
            _ if should_delete => self.delete(entry),
            Some(_) if entry.copy_id().is_none() => self.set_aside(entry, first_revision),
            _ => Ok(()),
        }
    }

    /// Updates the modification times of retained data. After a downgrade, release 0.1.0 would otherwise delete it as
    /// too old.
    pub(super) fn refresh_mtimes(&self) -> io::Result<()> {
        let _lock = self.lock();
        for entry in self.scan(None)? {
            if entry.copy_id().is_none() && !entry.is_disposable()? {
                touch(&if entry.is_for_requests() { entry.path() } else { entry.parent })?;
            }
        }
        Ok(())
    }

    /// Returns the paths in a stopped task's directory that garbage collection may delete: the whole directory if it
    /// holds no retained data, otherwise only the log and the disposable data.
    pub(super) fn disposable_paths(&self, parent: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        let mut is_needed = file_name(parent) == REQUESTS_DIR;
        for entry in DataEntry::list_in(parent)? {
            if !self.is_used(&entry) && entry.is_disposable()? {
                paths.push(entry.path());
            } else {
                is_needed = true;
            }
        }
        let log_dir = parent.join(logs::DIR_NAME);
        if log_dir.exists() {
            paths.push(log_dir);
        }
        Ok(if is_needed { paths } else { vec![parent.to_owned()] })
    }

    /// Moves the disposable paths of a stopped task's directory to the trash.
    pub(super) fn trash_disposable(&self, parent: &Path) -> io::Result<()> {
        let _lock = self.lock();
        if !parent.exists() {
            return Ok(());
        }
        self.disposable_paths(parent)?.iter().try_for_each(|path| self.data_dir.move_to_trash(path))
    }

    /// Moves a directory to `aside/`, or deletes it if it is disposable. `removal` is the revision of the app removal
    /// that causes this, if any.
    fn set_aside(&self, entry: &DataEntry, removal: Option<u64>) -> io::Result<()> {
        if entry.is_disposable()? {
            return self.delete(entry);
        }
        let aside = self.data_dir.aside_dir();
        create_private_dir(&aside)?;
        // Ids must increase even if the clock goes back.
        let last_id = self.scan(Some(entry.instance()))?.iter().filter_map(DataEntry::copy_id).max();
        let id = (unix_ms() / 1000).max(last_id.map_or(0, |last_id| last_id.saturating_add(1)));
        let destination =
            DataEntry { parent: aside.join(format!("{}-{id}", entry.instance())), app: entry.app.clone() };
        let record = Record {
            removal,
            restored: false,
            load: None,
            contents: None,
            is_spool: false,
            short_id: entry.numeric_suffix().unwrap_or(0),
            ..entry.read_record()?
        };
        entry.move_to(&destination, record).inspect_err(|_| {
            if !destination.path().exists() {
                destination.remove_record();
            }
        })?;
        tracing::info!(app = entry.app, instance = entry.instance(), path = %destination.path().display(), "data set aside");
        Ok(())
    }

    /// Moves a data directory to the trash, and removes its metadata record.
    fn delete(&self, entry: &DataEntry) -> io::Result<()> {
        self.data_dir.move_to_trash(&entry.path())?;
        entry.remove_record();
        tracing::info!(app = entry.app, instance = entry.instance(), copy = entry.copy_id(), "data deleted");
        Ok(())
    }

    /// Lists the data directories of one instance, or of all instances.
    fn scan(&self, instance: Option<&str>) -> io::Result<Vec<DataEntry>> {
        let mut parents = [list_dir(&self.data_dir.tasks_dir())?, list_dir(&self.data_dir.aside_dir())?].concat();
        parents.retain(|parent| instance.is_none_or(|instance| instance_of(file_name(parent)) == instance));
        parents.sort();
        Ok(parents.iter().map(|parent| DataEntry::list_in(parent)).collect::<io::Result<Vec<_>>>()?.concat())
    }

    /// Whether the entry is the current data of a task or a running request handler.
    fn is_used(&self, entry: &DataEntry) -> bool {
        entry.copy_id().is_none() && self.has_workload(entry)
    }

    /// Whether a process may write to the entry. A job that has finished keeps its data in use, but writes nothing.
    pub(super) fn may_change(&self, entry: &DataEntry) -> bool {
        let key = (entry.app.clone(), entry.instance().to_owned());
        self.is_used(entry) && (entry.instance().is_empty() || self.active.borrow().contains(&key))
    }

    /// Whether the entry's instance has a task on this worker, or its app has a running request handler.
    fn has_workload(&self, entry: &DataEntry) -> bool {
        match entry.instance() {
            "" => self.users.has_active_request(&entry.app),
            instance => self.in_use.borrow().contains(&(entry.app.clone(), instance.to_owned())),
        }
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.lock.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn unix_ms() -> u64 {
    millis(UNIX_EPOCH.elapsed().unwrap_or_default())
}
