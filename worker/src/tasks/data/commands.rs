//! The worker's side of `data list`, `data remove` and `data restore`. All three are idempotent.

use super::entry::{Entry, Record};
use super::{DataStore, now_ms};
use crate::tasks::{Supervisor, blocking, janitor, request};
use longshore_wire::data::{DataCopy, DataFilter, DataRequest};
use longshore_wire::{Code, Failure};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

impl Supervisor {
    /// Executes an operator's data request, and returns the copies that it listed, deleted or restored.
    ///
    /// # Errors
    /// [`Code::Conflict`] if the data is in use or the filter is ambiguous; [`Code::Internal`] on an I/O error.
    pub(crate) async fn data(&self, request: DataRequest) -> Result<Vec<DataCopy>, Failure> {
        // Apply pending removals first, because the janitor may not have fetched the latest `app remove` yet.
        let given = if let DataRequest::Apply(removal) = &request { Some(vec![removal.clone()]) } else { None };
        let is_required = given.is_some();
        match janitor::apply_removals(&self.context, &self.sender, given).await {
            Err(error) if is_required => return Err(failed(error)),
            Err(error) => tracing::warn!(%error, "cannot set aside the data of a removed app"),
            Ok(()) => {}
        }
        let context = Arc::clone(&self.context);
        let work = move || {
            let deleted = match request {
                DataRequest::List => return context.data.list().map_err(failed),
                DataRequest::Restore { filter, revision } => return context.data.restore(&filter, revision),
                DataRequest::Remove(filter) => context.data.remove(&filter)?,
                DataRequest::Apply(_) => Vec::new(),
            };
            janitor::empty_trash(&context.folder).map(|()| deleted).map_err(failed)
        };
        blocking(move || Ok(work())).await.map_err(failed)?
    }
}

impl DataStore {
    pub(super) fn list(&self) -> io::Result<Vec<DataCopy>> {
        self.scan(None)?.iter().filter(|entry| !entry.is_forward()).map(|entry| self.describe(entry)).collect()
    }

    pub(super) fn remove(&self, filter: &DataFilter) -> Result<Vec<DataCopy>, Failure> {
        let selected = || {
            let mut found = self.find(filter)?;
            found.retain(|entry| filter.copy.is_none() || entry.copy() == filter.copy);
            if found.iter().any(|entry| self.is_used(entry)) { Err(in_use(filter)) } else { Ok(found) }
        };
        // Measure before locking: it can be slow, and tasks cannot start while the lock is held.
        let copies: io::Result<_> = selected()?.iter().map(|entry| self.describe(entry)).collect();
        let copies = copies.map_err(failed)?;
        let _lock = self.lock();
        selected()?.iter().try_for_each(|entry| self.delete(entry)).map_err(failed)?;
        Ok(copies)
    }

    pub(super) fn restore(&self, filter: &DataFilter, revision: u64) -> Result<Vec<DataCopy>, Failure> {
        let lock = self.lock();
        let (aside, current): (Vec<_>, Vec<_>) =
            self.find(filter)?.into_iter().partition(|entry| entry.copy().is_some());
        let has = |entry: &Entry, test: fn(Record) -> bool| entry.record().is_ok_and(test);
        let repeated = current.iter().find(|entry| filter.copy.is_none() && has(entry, |record| record.restored));
        let wanted = aside.iter().filter(|entry| match filter.copy {
            Some(_) => entry.copy() == filter.copy,
            None => has(entry, |record| record.removal.is_some()),
        });
        let restored = match (repeated, wanted.max_by_key(|entry| entry.copy())) {
            (Some(entry), _) => entry.clone(),
            (None, None) => return Ok(Vec::new()),
            (None, Some(copy)) if self.is_active(copy) => return Err(in_use(filter)),
            (None, Some(copy)) => self.swap(copy, &current, revision).map_err(failed)?,
        };
        drop(lock);
        Ok(vec![self.describe(&restored).map_err(failed)?])
    }

    /// Sets the current directories aside, and moves `copy` back to its task's directory.
    fn swap(&self, copy: &Entry, current: &[Entry], revision: u64) -> io::Result<Entry> {
        current.iter().try_for_each(|entry| self.set_aside(entry, None))?;
        let record = copy.record()?;
        let holder = match copy.instance() {
            "" => request::FOLDER.to_owned(),
            instance => format!("{instance}-{}", record.short_id),
        };
        let to = Entry { holder: self.folder.tasks().join(holder), app: copy.app.clone() };
        copy.move_to(&to, Record { revision, removal: None, restored: true, ..record })?;
        Ok(to)
    }

    /// Returns all copies of the filter's instance. Fails if they belong to more than one app.
    fn find(&self, filter: &DataFilter) -> Result<Vec<Entry>, Failure> {
        let mut found = self.scan(None).map_err(failed)?;
        found.retain(|entry| !entry.is_forward() && shown_instance(entry) == filter.instance);
        found.retain(|entry| filter.app.as_ref().is_none_or(|app| *app == entry.app));
        let apps = Vec::from_iter(found.iter().map(|entry| entry.app.as_str()).collect::<BTreeSet<_>>());
        if apps.len() > 1 {
            let why = format!(
                "several apps have data for '{}' ({}); choose one with --app",
                filter.instance,
                apps.join(", ")
            );
            return Err(Failure::new(Code::Conflict, why));
        }
        Ok(found)
    }

    fn describe(&self, entry: &Entry) -> io::Result<DataCopy> {
        let in_use = self.is_used(entry);
        let record = entry.record()?;
        Ok(DataCopy {
            app: entry.app.clone(),
            instance: shown_instance(entry),
            policy: record.policy,
            size: janitor::size(&entry.path()),
            last_used: if in_use { now_ms() } else { entry.last_used() },
            in_use,
            copy: entry.copy(),
            path: entry.path().display().to_string(),
            removal: entry.copy().and(record.removal),
        })
    }
}

fn shown_instance(entry: &Entry) -> String {
    match entry.instance() {
        "" => format!("{}/{}", entry.app, request::FOLDER),
        instance => instance.to_owned(),
    }
}

fn in_use(filter: &DataFilter) -> Failure {
    let why = format!("the data of '{}' is in use; stop the instance or drain the worker first", filter.instance);
    Failure::new(Code::Conflict, why)
}

fn failed(error: io::Error) -> Failure {
    Failure::unknown(Code::Internal, format!("cannot access the worker's data directories: {error}"))
}
