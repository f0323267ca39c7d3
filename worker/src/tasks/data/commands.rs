//! The worker's side of `data list`, `data remove` and `data restore`. All three are idempotent.

use super::entry::{DataEntry, Record};
use super::{DataStore, unix_ms};
use crate::budget::disk_usage;
use crate::tasks::{Supervisor, blocking, janitor, request};
use longshore_wire::data::{DataCopy, DataFilter, DataRequest};
use longshore_wire::{Code, Failure, Labels};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long a reply waits for the disk space to be freed. That continues afterwards, and the cluster must learn of the
/// removal before its request times out.
const TRASH_WAIT: Duration = Duration::from_secs(5);

impl Supervisor {
    /// Executes an operator's data request, and returns the copies that it listed, deleted or restored.
    ///
    /// # Errors
    /// [`Code::Conflict`] if the data is in use or the filter is ambiguous; [`Code::Internal`] on an I/O error.
    pub(crate) async fn handle_data_request(&self, request: DataRequest) -> Result<Vec<DataCopy>, Failure> {
        // Apply pending removals first, because the janitor may not have fetched the latest `app remove` yet.
        let removals = if let DataRequest::Apply(removal) = &request { Some(vec![removal.clone()]) } else { None };
        let is_required = removals.is_some();
        match janitor::apply_removals(&self.context, &self.sender, removals).await {
            Err(error) if is_required => return Err(io_failure(error)),
            Err(error) => tracing::warn!(%error, "cannot move the data of a removed app to the aside/ directory"),
            Ok(()) => {}
        }
        let context = Arc::clone(&self.context);
        let deletes = matches!(request, DataRequest::Remove(_) | DataRequest::Apply(_));
        let work = move || match request {
            DataRequest::List => context.data.list().map_err(io_failure),
            DataRequest::Restore { filter, revision } => context.data.restore(&filter, revision),
            DataRequest::Remove(filter) => context.data.remove(&filter),
            DataRequest::Apply(_) => Ok(Vec::new()),
        };
        let copies = blocking(move || Ok(work())).await.map_err(io_failure)??;
        if deletes {
            let context = Arc::clone(&self.context);
            let emptied = blocking(move || janitor::empty_trash(&context.data_dir));
            tokio::time::timeout(TRASH_WAIT, emptied).await.unwrap_or(Ok(())).map_err(io_failure)?;
        }
        Ok(copies)
    }
}

impl DataStore {
    /// Lists all copies of app data on this worker.
    pub(super) fn list(&self) -> io::Result<Vec<DataCopy>> {
        self.scan(None)?.iter().filter(|entry| !entry.is_redirect()).map(|entry| self.describe(entry)).collect()
    }

    /// Deletes the data copies that match the filter, and returns their descriptions. Fails if one is in use.
    pub(super) fn remove(&self, filter: &DataFilter) -> Result<Vec<DataCopy>, Failure> {
        let select = || {
            let mut entries = self.find(filter)?;
            entries.retain(|entry| filter.copy.is_none() || entry.copy_id() == filter.copy);
            if entries.iter().any(|entry| self.is_used(entry)) { Err(in_use_failure(filter)) } else { Ok(entries) }
        };
        // Measure before locking: it can be slow, and tasks cannot start while the lock is held.
        let copies: io::Result<_> = select()?.iter().map(|entry| self.describe(entry)).collect();
        let copies = copies.map_err(io_failure)?;
        let _lock = self.lock();
        select()?.iter().try_for_each(|entry| self.delete(entry)).map_err(io_failure)?;
        Ok(copies)
    }

    /// Makes a set-aside copy the instance's current data again. Returns that copy, or nothing if none matches.
    pub(super) fn restore(&self, filter: &DataFilter, revision: u64) -> Result<Vec<DataCopy>, Failure> {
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
            "" => request::DIR_NAME.to_owned(),
            instance => format!("{instance}-{}", record.short_id),
        };
        let destination = DataEntry { parent: self.data_dir.tasks_dir().join(parent), app: copy.app.clone() };
        // The operator has chosen this copy, so it serves the worker's current group.
        let group = Labels::default();
        copy.move_to(&destination, Record { revision, removal: None, restored: true, group, ..record })?;
        Ok(destination)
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
        "" => format!("{}/{}", entry.app, request::DIR_NAME),
        instance => instance.to_owned(),
    }
}

pub(super) fn in_use_failure(filter: &DataFilter) -> Failure {
    let message = format!("the data of '{}' is in use; stop the instance or drain the worker first", filter.instance);
    Failure::new(Code::Conflict, message)
}

fn io_failure(error: io::Error) -> Failure {
    Failure::unknown(Code::Internal, format!("cannot access the worker's data directories: {error}"))
}
