//! The jobs of `map --out`. A result gets its name only when it is complete and on disk.

use super::tally::{Subject, Tally};
use crate::common::map::{Body, Event, Map, interrupted};
use crate::error::CliError;
use anyhow::Context as _;
use longshore_archive::TEMP_FILE_PREFIX;
use longshore_spawn::JoinSet;
use longshore_util::atomic_file::{DEFAULT_MODE, parent_dir};
use std::collections::hash_map::{Entry, HashMap};
use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use tempfile::NamedTempFile;

/// No job starts while this many results are being synced.
const MAX_COMMITS: usize = 64;
const PARTIAL_SUFFIX: &str = ".partial";

pub(super) struct Files {
    dir: PathBuf,
    /// The inputs that have no result yet, each with the path of its result.
    jobs: Vec<(PathBuf, PathBuf)>,
    skipped_count: usize,
}

impl Files {
    /// Checks the inputs, and leaves out those that have their results.
    pub(super) fn list(inputs: &[PathBuf], dir: &Path) -> Result<Self, CliError> {
        let real_dir = dir.canonicalize().ok();
        if real_dir.as_ref().is_some_and(|dir| !dir.is_dir()) {
            return Err(CliError::usage(format!("--out {} is not a directory", dir.display())));
        }
        let (mut names, mut jobs) = (HashMap::new(), Vec::new());
        for input in inputs {
            let refuse = |reason: &str| Err(CliError::usage(format!("{}: {reason}", input.display())));
            let real = match input.canonicalize() {
                Ok(real) => real,
                Err(error) => return refuse(&error.to_string()),
            };
            let homes = [parent_dir(input).canonicalize().ok(), real.parent().map(Path::to_owned), Some(real.clone())];
            if real_dir.is_some() && homes.contains(&real_dir) {
                return refuse("the output directory is among the inputs, or contains one; choose another --out");
            }
            let Some(name) = input.file_name().filter(|_| real.is_file()) else { return refuse("not a regular file") };
            if let Some(other) = names.insert(name, input) {
                return refuse(&format!("its result would have the same name as that of {}", other.display()));
            }
            match dir.join(name) {
                result if result.is_dir() => return refuse(&format!("{} is a directory", result.display())),
                result if result.exists() => {}
                result => jobs.push((input.clone(), result)),
            }
        }
        Ok(Self { dir: dir.to_owned(), skipped_count: inputs.len() - jobs.len(), jobs })
    }

    pub(super) const fn job_count(&self) -> usize {
        self.jobs.len()
    }

    pub(super) const fn skipped_count(&self) -> usize {
        self.skipped_count
    }

    fn subject(&self, number: u32) -> Subject {
        Subject::File(self.jobs[number as usize].0.display().to_string())
    }

    pub(super) async fn run(&self, map: &mut Map<'_>, tally: &mut Tally) -> anyhow::Result<()> {
        let mut interrupted = pin!(interrupted()?);
        let cannot_write = || format!("cannot write to {}", self.dir.display());
        fs::create_dir_all(&self.dir).and_then(|()| self.create_partial()).with_context(cannot_write)?;
        self.remove_orphans();
        let mut unsent = (0..).zip(&self.jobs).peekable();
        let (mut partials, mut commits) = (HashMap::new(), JoinSet::new());
        let mut broken = None;
        loop {
            while map.takes_job()
                && broken.is_none()
                && commits.len() < MAX_COMMITS
                && let Some((number, (input, _))) = unsent.next()
            {
                map.submit(number, Body::File(input.clone()));
            }
            tally.show_progress();
            let has_jobs = broken.is_none() && (unsent.peek().is_some() || !map.is_idle());
            tokio::select! {
                Some(committed) = commits.join_next() => {
                    let (number, worker, result): (u32, String, io::Result<()>) = committed?;
                    result.with_context(cannot_write)?;
                    tally.add(&self.subject(number), &Ok(worker), None)?;
                }
                error = &mut interrupted, if has_jobs => broken = Some(error.into()),
                event = map.next_event(), if has_jobs => match event {
                    Ok(Event::Wanted) => {}
                    Ok(Event::Reply(number, chunk)) => {
                        let partial = match partials.entry(number) {
                            Entry::Occupied(entry) => entry.into_mut(),
                            Entry::Vacant(entry) => entry.insert(self.create_partial().with_context(cannot_write)?),
                        };
                        partial.as_file_mut().write_all(&chunk).with_context(cannot_write)?;
                    }
                    Ok(Event::Repeated(number)) => drop(partials.remove(&number)),
                    Ok(Event::Ended(number, Ok(worker))) => {
                        let partial = partials.remove(&number).map_or_else(|| self.create_partial(), Ok);
                        let path = self.jobs[number as usize].1.clone();
                        commits.spawn_blocking(move || (number, worker, commit(partial, &path)));
                    }
                    Ok(Event::Ended(number, failed)) => {
                        partials.remove(&number);
                        tally.add(&self.subject(number), &failed, None)?;
                    }
                    Err(error) => broken = Some(error),
                },
                else => break,
            }
        }
        for number in (0..).take(self.jobs.len()).filter(|number| map.is_cut_off(*number)) {
            tally.cancelled(self.subject(number))?;
        }
        // A directory without read permission cannot be synced.
        fs::File::open(&self.dir).map_or(Ok(()), |dir| dir.sync_all()).with_context(cannot_write)?;
        broken.map_or(Ok(()), Err)
    }

    fn create_partial(&self) -> io::Result<NamedTempFile> {
        let partial = tempfile::Builder::new()
            .prefix(TEMP_FILE_PREFIX)
            .suffix(PARTIAL_SUFFIX)
            .permissions(Permissions::from_mode(DEFAULT_MODE))
            .tempfile_in(&self.dir)?;
        // A file system without locks keeps its orphans.
        let _ = partial.as_file().try_lock();
        Ok(partial)
    }

    /// Removes the partial results of commands that were killed. Those of a running command are locked.
    fn remove_orphans(&self) {
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let is_partial = |name: &str| name.starts_with(TEMP_FILE_PREFIX) && name.ends_with(PARTIAL_SUFFIX);
            if entry.file_name().to_str().is_some_and(is_partial)
                && fs::File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok())
            {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// Without the sync, a power cut could leave an empty result, whose input would then be skipped.
fn commit(partial: io::Result<NamedTempFile>, path: &Path) -> io::Result<()> {
    let partial = partial?;
    partial.as_file().sync_data()?;
    partial.persist(path)?;
    Ok(())
}
