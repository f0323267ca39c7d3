//! The data directories of apps. Each belongs to one app and instance, and is moved when the instance's task is
//! renamed.
//!
//! ```text
//! tasks/db-3/data/APP ── new short id ──▶ tasks/db-7/data/APP ◀── data restore ── aside/db-ID/data/APP
//!                                                             ─── app remove ──▶
//! ```
//!
//! A directory is always at the path where release 0.1.0 expects it (docs/decisions/0016-data-folders.md). Unless it
//! is empty or `scratch`, only an operator's command deletes it. All functions that access the disk block.

mod commands;
mod entry;
#[cfg(test)]
mod tests;

use super::clock::millis;
use super::workload::Workload;
use super::{log, request};
use crate::data_folder::{DataFolder, make_private};
use crate::users::{User, Users};
use entry::{Entry, Record, children, instance_of, name, touch};
use longshore_wire::data::{Removal, RemovalAction};
use longshore_wire::task::TaskSpec;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;
use tokio::sync::watch;

/// Placeholder app name for migrated data whose app was not recorded. The instance's next task adopts that data.
const UNKNOWN_APP: &str = "unknown.app";

/// Identifies a data directory: the app name and the instance name.
pub(super) type Owner = (String, String);

pub(super) fn owner(spec: &TaskSpec) -> Owner {
    (spec.app.clone(), instance_of(spec.task.as_str()).to_owned())
}

/// Manages all app data directories of a worker.
pub(crate) struct DataStore {
    folder: DataFolder,
    users: Users,
    /// The directories whose instance has a task here. The actor adds a key before it calls [`DataStore::prepare`].
    pub(super) in_use: watch::Sender<BTreeSet<Owner>>,
    /// Held from a scan of the directories until the resulting renames are complete.
    lock: Mutex<()>,
}

impl DataStore {
    pub(crate) fn new(folder: DataFolder, users: Users) -> Self {
        Self { folder, users, in_use: watch::Sender::default(), lock: Mutex::default() }
    }

    /// Moves the instance's data into the task's directory, or creates an empty data directory. Returns the app's Unix
    /// user. No other task of the instance may be running.
    pub(super) fn prepare(&self, workload: &Workload) -> io::Result<Option<User>> {
        let _lock = self.lock();
        let own = Entry { holder: self.folder.task(&workload.task), app: workload.app.clone() };
        let record = Record {
            policy: workload.data.policy,
            revision: workload.revision.max(workload.data.app_removed),
            ..Record::default()
        };
        own.unlink()?;
        let found = self.scan(Some(own.instance()))?;
        let (mut forwards, found): (Vec<_>, Vec<_>) = found.into_iter().partition(Entry::is_forward);
        if let Some(data) = self.select(&own, found, workload.data.app_removed)?
            && data != own
        {
            tracing::info!(task = %workload.task, from = %data.path().display(), "moving an instance's data to its task");
            data.move_to(&own, record)?;
            if data.copy().is_none() {
                forwards.push(data);
            }
        }
        let user = self.users.make_data(&workload.task, &workload.app, workload.user.as_deref())?;
        own.write(record)?;
        for forward in forwards.iter().filter(|forward| forward.app == own.app) {
            if let Err(error) = forward.forward(&own) {
                tracing::warn!(path = %forward.path().display(), %error, "cannot link an old data path to the new one");
            }
        }
        Ok(user)
    }

    /// Selects the instance's directory that its task will use. Sets aside the directories of a removed app, and those
    /// that release 0.1.0 left under other short ids.
    fn select(&self, own: &Entry, found: Vec<Entry>, app_removed: u64) -> io::Result<Option<Entry>> {
        let mut current = Vec::new();
        let mut fallbacks = Vec::new();
        for entry in found.into_iter().filter(|entry| [&*own.app, UNKNOWN_APP].contains(&&*entry.app)) {
            let record = entry.record()?;
            match entry.copy() {
                // The cluster was restored from a snapshot that predates this removal.
                Some(_) if record.removal > Some(app_removed) && record.revision >= app_removed => {
                    fallbacks.push(entry)
                }
                Some(_) => {}
                None if entry.app != own.app => fallbacks.push(entry),
                None if record.revision >= app_removed || entry.is_undated()? => current.push(entry),
                // Release 0.1.0 may have used it since without updating the record, so this removal must not delete
                // the directory.
                None if entry.is_for_requests() => {
                    entry.write(Record { revision: app_removed, ..record })?;
                    self.set_aside(&entry, None)?;
                }
                None => self.set_aside(&entry, Some(app_removed))?,
            }
        }
        current.sort_by_cached_key(|entry| (!entry.is_empty(), entry == own, entry.last_used()));
        let selected = current.pop().or_else(|| fallbacks.into_iter().max_by_key(Entry::last_used));
        current.iter().try_for_each(|other| self.set_aside(other, None))?;
        Ok(selected)
    }

    /// Returns the apps that have unused data on this worker.
    pub(super) fn idle_apps(&self) -> io::Result<BTreeSet<String>> {
        Ok(self.scan(None)?.into_iter().filter(|entry| !self.is_used(entry)).map(|entry| entry.app).collect())
    }

    /// Sets aside or deletes the data of removed apps. Returns the task directories that contained it.
    pub(super) fn apply(&self, removals: &[Removal]) -> io::Result<BTreeSet<PathBuf>> {
        let _lock = self.lock();
        let mut emptied = BTreeSet::new();
        let mut result = Ok(());
        for entry in self.scan(None)?.into_iter().filter(|entry| !entry.is_forward() && !self.is_used(entry)) {
            let of_app: Vec<&Removal> = removals.iter().filter(|removal| removal.app == entry.app).collect();
            if !of_app.is_empty() {
                result = result.and(self.apply_to(&entry, &of_app));
                if entry.copy().is_none() && !entry.instance().is_empty() && !entry.path().exists() {
                    emptied.insert(entry.holder);
                }
            }
        }
        result.map(|()| emptied)
    }

    fn apply_to(&self, entry: &Entry, removals: &[&Removal]) -> io::Result<()> {
        let may_be_newer = entry.copy().is_none() && (entry.is_for_requests() || entry.is_undated()?);
        if may_be_newer && removals.iter().any(|removal| removal.redeployed) {
            return Ok(());
        }
        let record = entry.record()?;
        let applies =
            |removal: &&&Removal| record.revision < removal.revision || (removal.revision == 0 && !record.restored);
        let mut removals = removals.iter().filter(applies);
        let first = removals.clone().map(|removal| removal.revision).min();
        let cause = if entry.copy().is_some() { record.removal } else { first };
        let is_due = removals.any(|removal| match removal.action {
            RemovalAction::Purge => true,
            RemovalAction::Expire => cause == Some(removal.revision),
            RemovalAction::SetAside => false,
        });
        match first {
            _ if is_due => self.delete(entry),
            Some(_) if entry.copy().is_none() => self.set_aside(entry, first),
            _ => Ok(()),
        }
    }

    /// Updates the modification times of retained data. After a downgrade, release 0.1.0 would otherwise delete it as
    /// too old.
    pub(super) fn refresh(&self) -> io::Result<()> {
        let _lock = self.lock();
        for entry in self.scan(None)? {
            if entry.copy().is_none() && !entry.is_disposable()? {
                touch(&if entry.is_for_requests() { entry.path() } else { entry.holder })?;
            }
        }
        Ok(())
    }

    /// Returns the paths in a stopped task's directory that garbage collection may delete: the whole directory if it
    /// holds no retained data, otherwise only the log and the disposable data.
    pub(super) fn disposable(&self, holder: &Path) -> io::Result<Vec<PathBuf>> {
        let mut parts = Vec::new();
        let mut is_needed = name(holder) == request::FOLDER;
        for entry in Entry::all_in(holder)? {
            if !self.is_used(&entry) && entry.is_disposable()? {
                parts.push(entry.path());
            } else {
                is_needed = true;
            }
        }
        let log_dir = holder.join(log::FOLDER);
        if log_dir.exists() {
            parts.push(log_dir);
        }
        Ok(if is_needed { parts } else { vec![holder.to_owned()] })
    }

    /// Moves the disposable paths of a stopped task's directory to the trash.
    pub(super) fn clean(&self, holder: &Path) -> io::Result<()> {
        let _lock = self.lock();
        if !holder.exists() {
            return Ok(());
        }
        self.disposable(holder)?.iter().try_for_each(|path| self.folder.throw_away(path))
    }

    /// Moves a directory to `aside/`, or deletes it if it is disposable. `removal` is the revision of the app removal
    /// that causes this, if any.
    fn set_aside(&self, entry: &Entry, removal: Option<u64>) -> io::Result<()> {
        if entry.is_disposable()? {
            return self.delete(entry);
        }
        let aside = self.folder.aside();
        make_private(&aside)?;
        // Ids must increase even if the clock goes back.
        let last = self.scan(Some(entry.instance()))?.iter().filter_map(Entry::copy).max();
        let id = (now_ms() / 1000).max(last.map_or(0, |last| last.saturating_add(1)));
        let to = Entry { holder: aside.join(format!("{}-{id}", entry.instance())), app: entry.app.clone() };
        let record = Record { removal, restored: false, short_id: entry.number().unwrap_or(0), ..entry.record()? };
        entry.move_to(&to, record).inspect_err(|_| {
            if !to.path().exists() {
                to.remove_record();
            }
        })?;
        tracing::info!(app = entry.app, instance = entry.instance(), path = %to.path().display(), "data set aside");
        Ok(())
    }

    fn delete(&self, entry: &Entry) -> io::Result<()> {
        self.folder.throw_away(&entry.path())?;
        entry.remove_record();
        tracing::info!(app = entry.app, instance = entry.instance(), copy = entry.copy(), "data deleted");
        Ok(())
    }

    /// Lists the data directories of one instance, or of all instances.
    fn scan(&self, instance: Option<&str>) -> io::Result<Vec<Entry>> {
        let mut holders = [children(&self.folder.tasks())?, children(&self.folder.aside())?].concat();
        holders.retain(|holder| instance.is_none_or(|instance| instance_of(name(holder)) == instance));
        holders.sort();
        Ok(holders.iter().map(|holder| Entry::all_in(holder)).collect::<io::Result<Vec<_>>>()?.concat())
    }

    /// Whether the entry is the current data of a task or a running request handler.
    fn is_used(&self, entry: &Entry) -> bool {
        entry.copy().is_none() && self.is_active(entry)
    }

    /// Whether the entry's instance has a task on this worker, or its app has a running request handler.
    fn is_active(&self, entry: &Entry) -> bool {
        match entry.instance() {
            "" => self.users.is_answering(&entry.app),
            instance => self.in_use.borrow().contains(&(entry.app.clone(), instance.to_owned())),
        }
    }

    fn lock(&self) -> MutexGuard<'_, ()> {
        self.lock.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn now_ms() -> u64 {
    millis(UNIX_EPOCH.elapsed().unwrap_or_default())
}
