//! The worker's side of `data list`, `data remove` and `data restore`. All three are idempotent.

use super::entry::{DataEntry, Record};
use super::{DataStore, unix_ms};
use crate::budget::disk_usage;
use crate::tasks::data::workload::REQUESTS_DIR;
use longshore_wire::data::{DataCopy, DataFilter};
use longshore_wire::{Code, Failure, Labels};
use std::collections::BTreeSet;
use std::io;

impl DataStore {
    /// Lists all copies of app data on this worker.
    pub(crate) fn list(&self) -> io::Result<Vec<DataCopy>> {
        self.scan(None)?.iter().filter(|entry| !entry.is_redirect()).map(|entry| self.describe(entry)).collect()
    }

    /// Deletes the data copies that match the filter, and returns their descriptions. Fails if one is in use.
    pub(crate) fn remove(&self, filter: &DataFilter) -> Result<Vec<DataCopy>, Failure> {
        let select = || {
            let mut entries = self.find(filter)?;
            entries.retain(|entry| filter.copy.is_none() || entry.copy_id() == filter.copy);
            // A task that waits for its data has no process.
            let is_awaited = |entry: &DataEntry| entry.read_record().is_ok_and(|record| entry.is_missing(&record));
            if entries.iter().any(|entry| self.is_used(entry) && !is_awaited(entry)) {
                Err(in_use_failure(filter))
            } else {
                Ok(entries)
            }
        };
        // Measure before locking: it can be slow, and tasks cannot start while the lock is held.
        let copies: io::Result<_> = select()?.iter().map(|entry| self.describe(entry)).collect();
        let copies = copies.map_err(io_failure)?;
        let _lock = self.lock();
        select()?.iter().try_for_each(|entry| self.delete(entry)).map_err(io_failure)?;
        Ok(copies)
    }

    /// Makes a set-aside copy the instance's current data again. Returns that copy, or nothing if none matches.
    pub(crate) fn restore(&self, filter: &DataFilter, revision: u64) -> Result<Vec<DataCopy>, Failure> {
        let lock = self.lock();
        let (aside, current): (Vec<_>, Vec<_>) =
            self.find(filter)?.into_iter().partition(|entry| entry.copy_id().is_some());
        let record_matches =
            |entry: &DataEntry, predicate: fn(Record) -> bool| entry.read_record().is_ok_and(predicate);
        let already_restored =
            current.iter().find(|entry| filter.copy.is_none() && record_matches(entry, |record| record.restored));
        let candidates = aside.iter().filter(|entry| match filter.copy {
            Some(_) => entry.copy_id() == filter.copy,
            None => record_matches(entry, |record| record.removal.is_some()),
        });
        let restored = match (already_restored, candidates.max_by_key(|entry| entry.copy_id())) {
            (Some(entry), _) => entry.clone(),
            (None, None) => return Ok(Vec::new()),
            (None, Some(copy)) if self.has_workload(copy) => return Err(in_use_failure(filter)),
            (None, Some(copy)) => self.swap_in(copy, &current, revision).map_err(io_failure)?,
        };
        drop(lock);
        Ok(vec![self.describe(&restored).map_err(io_failure)?])
    }

    /// Sets the current directories aside, and moves `copy` back to its task's directory.
    fn swap_in(&self, copy: &DataEntry, current: &[DataEntry], revision: u64) -> io::Result<DataEntry> {
        current.iter().try_for_each(|entry| self.set_aside(entry, None))?;
        let record = copy.read_record()?;
        let parent = match copy.instance() {
            "" => REQUESTS_DIR.to_owned(),
            instance => format!("{instance}-{}", record.short_id),
        };
        let destination = DataEntry { parent: self.data_dir.tasks_dir().join(parent), app: copy.app.clone() };
        // The operator has chosen this copy, so it serves the worker's current group.
        let group = Labels::default();
        copy.move_to(&destination, Record { revision, removal: None, restored: true, group, ..record })?;
        Ok(destination)
    }

    pub(crate) fn find_to_save(&self, filter: &DataFilter) -> Result<DataEntry, Failure> {
        let _lock = self.lock();
        let entries = self.find(filter)?.into_iter().filter(|entry| entry.copy_id() == filter.copy);
        // Release 0.1.0 may have left directories under other short ids.
        entries.max_by_key(|entry| (!entry.is_empty(), entry.last_used())).ok_or_else(|| {
            let data = filter.copy.map_or_else(|| "current data".to_owned(), |id| format!("copy {id}"));
            let message = format!("this worker has no {data} of '{}'; see `longshore data list`", filter.instance);
            Failure::new(Code::NotFound, message)
        })
    }

    /// Returns all copies of the filter's instance. Fails if they belong to more than one app.
    pub(super) fn find(&self, filter: &DataFilter) -> Result<Vec<DataEntry>, Failure> {
        let mut entries = self.scan(None).map_err(io_failure)?;
        entries.retain(|entry| !entry.is_redirect() && display_instance(entry) == filter.instance);
        entries.retain(|entry| filter.app.as_ref().is_none_or(|app| *app == entry.app));
        let apps = Vec::from_iter(entries.iter().map(|entry| entry.app.as_str()).collect::<BTreeSet<_>>());
        if apps.len() > 1 {
            let message = format!(
                "several apps have data for '{}' ({}); choose one with --app",
                filter.instance,
                apps.join(", ")
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        Ok(entries)
    }

    /// Builds the entry that `data list` shows for a data directory, including its size on disk.
    fn describe(&self, entry: &DataEntry) -> io::Result<DataCopy> {
        let in_use = self.is_used(entry);
        let record = entry.read_record()?;
        Ok(DataCopy {
            app: entry.app.clone(),
            instance: display_instance(entry),
            policy: record.policy,
            size: disk_usage(&entry.path()).bytes,
            last_used: if in_use { unix_ms() } else { entry.last_used() },
            in_use,
            copy: entry.copy_id(),
            path: entry.path().display().to_string(),
            removal: entry.copy_id().and(record.removal),
            outbox: None,
        })
    }
}

/// Returns the instance name to show to users, which is `APP/requests` for the data of request handlers.
fn display_instance(entry: &DataEntry) -> String {
    match entry.instance() {
        "" => format!("{}/{}", entry.app, REQUESTS_DIR),
        instance => instance.to_owned(),
    }
}

pub(super) fn in_use_failure(filter: &DataFilter) -> Failure {
    let message = format!("the data of '{}' is in use; stop the instance or drain the worker first", filter.instance);
    Failure::new(Code::Conflict, message)
}

pub(crate) fn io_failure(error: io::Error) -> Failure {
    Failure::unknown(Code::Internal, format!("cannot access the worker's data directories: {error}"))
}

/// Converts an error that has left the instance's data unchanged.
pub(crate) fn transfer_failure(error: io::Error) -> Failure {
    let code = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Code::NoSpace,
        _ => Code::Internal,
    };
    Failure::new(code, error.to_string())
}
