//! What a task depends on outside itself: archives and their downloads, the session, the time zone and the window.

use super::{Leftovers, TaskMachine, Waiting};
use longshore_archive::LocalZone;
use longshore_archive::window::{self, WindowState};
use longshore_wire::Digest;
use longshore_wire::deployment::{Download, OFFLINE_AFTER_MS, PROGRESS_INTERVAL_MS, Window};
use longshore_wire::task::TaskSpec;
use std::collections::BTreeSet;

/// How often the progress of an awaited download is read.
const DOWNLOAD_POLL_INTERVAL_MS: u64 = 1000;
/// The maximum interval between two evaluations of a maintenance window, because the wall clock can be set at any time.
const WINDOW_POLL_INTERVAL_MS: u64 = 10_000;

/// A snapshot of the worker, as input for [`TaskMachine::observe`].
#[derive(Debug, Clone)]
pub(crate) struct Environment<'a> {
    /// The archives in the worker's cache.
    pub(crate) archives: &'a BTreeSet<Digest>,
    /// Since when the worker has had no session, in boot-clock milliseconds. `None` while it has one.
    pub(crate) offline_since: Option<u64>,
    pub(crate) time_zone: LocalZone,
    /// The wall-clock time.
    pub(crate) unix_ms: u64,
    /// The time by which windows are evaluated. It follows the cluster's clock.
    pub(crate) window_time_ms: u64,
}

/// What the task has last observed of its environment.
#[derive(Debug, Clone, Default)]
pub(super) struct Observations {
    /// The archives of the task's specifications that are not in the cache.
    missing_archives: BTreeSet<Digest>,
    /// Since when the worker has had no session, in boot-clock milliseconds. `None` while it has one.
    offline_since: Option<u64>,
    /// The state of the maintenance window, if there is one, or why this worker cannot evaluate it.
    pub(super) window: Option<Result<WindowState, String>>,
    pub(super) time_zone: LocalZone,
    pub(super) unix_ms: u64,
    /// What the engine may have of the task's project.
    pub(super) leftovers: Leftovers,
    /// What keeps the supervisor from starting the task, with a message for users.
    pub(super) obstacle: Option<(Waiting, String)>,
    window_time_ms: u64,
    /// The archive whose download `progress` and `download_failure` describe.
    awaited_archive: Option<Digest>,
    /// The reported progress of the download, and when it was measured.
    pub(super) progress: Option<(Download, u64)>,
    /// Why the download has failed, unless it has advanced since.
    pub(super) download_failure: Option<String>,
}

impl Observations {
    pub(super) fn has_archive(&self, spec: &TaskSpec) -> bool {
        !self.missing_archives.contains(&spec.digest)
    }

    /// Returns when the worker counts as offline, if it has no session.
    pub(super) fn offline_at(&self) -> Option<u64> {
        self.offline_since.map(|since| since + OFFLINE_AFTER_MS)
    }

    /// Returns the state of the maintenance window, if there is one and it could be evaluated.
    pub(super) fn window_state(&self) -> Option<&WindowState> {
        self.window.as_ref()?.as_ref().ok()
    }

    /// Returns when the environment must be observed again, given that it was last observed at `now`.
    pub(super) fn deadline(&self, now: u64) -> Option<u64> {
        let download = self.awaited_archive.map(|_| now + DOWNLOAD_POLL_INTERVAL_MS);
        let window = self.window.as_ref().map(|_| {
            let changes_ms = self.window_state().and_then(|window| window.changes_ms).unwrap_or(u64::MAX);
            now + changes_ms.saturating_sub(self.window_time_ms).clamp(1, WINDOW_POLL_INTERVAL_MS)
        });
        [download, window, self.offline_at().filter(|time| *time > now)].into_iter().flatten().min()
    }
}

impl TaskMachine {
    /// Returns the maintenance window that a pending change of specification must wait for, if any.
    pub(super) fn window(&self) -> Option<&Window> {
        self.staged().and(self.deployment.window.as_ref())
    }

    pub(crate) const fn set_leftovers(&mut self, leftovers: Leftovers) {
        self.observed.leftovers = leftovers;
    }

    pub(crate) fn set_obstacle(&mut self, obstacle: Option<(Waiting, String)>) {
        self.observed.obstacle = obstacle;
    }

    /// Records the state of the worker. Call this before [`TaskMachine::tick`].
    pub(crate) fn observe(&mut self, environment: Environment) {
        let Environment { archives, offline_since, time_zone, unix_ms, window_time_ms } = environment;
        let window = self
            .window()
            .map(|window| window::state(window, window_time_ms, &time_zone).map_err(|error| error.to_string()));
        let digests = self.startable_specs().map(|spec| spec.digest);
        let missing_archives: BTreeSet<_> = digests.filter(|digest| !archives.contains(digest)).collect();
        let awaited_archive = match self.staged() {
            Some(staged) if staged.trial_failure.is_some() => None,
            Some(staged) => Some(staged.spec.digest),
            None if self.is_finished() => None,
            None => Some(self.spec.digest),
        };
        let awaited_archive = awaited_archive.filter(|digest| missing_archives.contains(digest));
        let mut previous = std::mem::take(&mut self.observed);
        if previous.awaited_archive != awaited_archive {
            previous.progress = None;
            previous.download_failure = None;
        }
        self.observed = Observations {
            missing_archives,
            offline_since,
            window,
            time_zone,
            unix_ms,
            window_time_ms,
            awaited_archive,
            ..previous
        };
        self.deployment.windows_missed_ms = self.windows_missed_ms();
    }

    /// A window is missed unless the worker is connected at some time while it is open, so that a wave could take it.
    fn windows_missed_ms(&self) -> Option<u64> {
        let Observations { offline_since, time_zone, window_time_ms, .. } = &self.observed;
        let window = self.window()?;
        if offline_since.is_none() && self.observed.window_state()?.is_open {
            return None;
        }
        self.deployment.windows_missed_ms.or_else(|| window::second_close_ms(window, *window_time_ms, time_zone))
    }

    pub(super) fn has_missed_windows(&self) -> bool {
        self.deployment.windows_missed_ms.is_some_and(|time_ms| time_ms <= self.observed.window_time_ms)
    }

    /// Returns the archive of the desired specification while it is missing. The owner has the worker download it.
    pub(crate) const fn awaited_archive(&self) -> Option<Digest> {
        self.observed.awaited_archive
    }

    /// Returns the archive of the active specification if it is missing and is not the desired one. The owner does not
    /// know that it is needed, so the worker must download it by itself.
    pub(crate) fn archive_to_restore(&self) -> Option<Digest> {
        let is_missing = !self.observed.has_archive(&self.spec);
        let is_desired = self.staged()?.spec.digest == self.spec.digest;
        (is_missing && !is_desired && !self.is_finished()).then_some(self.spec.digest)
    }

    /// Records how many of the awaited archive's `size` bytes have arrived.
    pub(crate) fn record_download(&mut self, bytes: u64, size: u64, now: u64) {
        let bytes_per_second = match self.observed.progress {
            Some((_, measured_at)) if now < measured_at + PROGRESS_INTERVAL_MS => return,
            Some((previous, measured_at)) => bytes.saturating_sub(previous.bytes) * 1000 / (now - measured_at),
            None => 0,
        };
        if bytes_per_second > 0 {
            self.observed.download_failure = None;
        }
        self.observed.progress = Some((Download { bytes, size, bytes_per_second }, now));
    }

    /// Records that this worker cannot store or unpack the awaited archive, unless the failure is that of an earlier
    /// attempt.
    pub(crate) fn record_download_failure(&mut self, failed_at: u64, reason: String) {
        if failed_at > self.deployment.attempt_received_at {
            self.observed.download_failure = Some(reason);
        }
    }
}
