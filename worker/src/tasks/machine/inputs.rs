//! What a specification needs to start: its archive, which may have to be downloaded, and a value for each secret.

use super::{Process, Specs};
use longshore_wire::Digest;
use longshore_wire::deployment::{Download, NO_SECRET_VALUE, PROGRESS_INTERVAL_MS};
use longshore_wire::task::TaskSpec;
use std::collections::BTreeSet;

/// How often the progress of an awaited download is read.
const DOWNLOAD_POLL_INTERVAL_MS: u64 = 1000;

#[derive(Debug, Clone, Default)]
pub(crate) struct Inputs {
    /// The archives of the task's specifications that are not in the cache.
    missing_archives: BTreeSet<Digest>,
    /// The archive whose download `progress` and `download_failure` describe.
    awaited_archive: Option<Digest>,
    /// The reported progress of the download, and when it was measured.
    pub(super) progress: Option<(Download, u64)>,
    /// The bytes on the line for the desired archive.
    pub(super) downloaded_bytes: Option<u64>,
    /// Why the download has failed, unless it has advanced since.
    pub(super) download_failure: Option<String>,
    /// When the desired specification was last requested.
    requested_at: u64,
}

impl Inputs {
    pub(super) fn has_archive(&self, spec: &TaskSpec) -> bool {
        !self.missing_archives.contains(&spec.digest)
    }

    pub(super) fn are_complete(&self, spec: &TaskSpec) -> bool {
        self.has_archive(spec) && missing_secret(spec).is_none()
    }

    pub(super) fn observe(&mut self, cached: &BTreeSet<Digest>, specs: &Specs, process: &Process) {
        self.missing_archives = specs.startable().map(|spec| spec.digest).filter(|it| !cached.contains(it)).collect();
        let desired = match &specs.staged {
            Some(staged) if staged.trial_failure.is_some() => None,
            Some(staged) => Some(staged.spec.digest),
            None if process.is_finished() => None,
            None => Some(specs.active.digest),
        };
        let awaited = desired.filter(|digest| self.missing_archives.contains(digest));
        if self.awaited_archive != awaited {
            self.awaited_archive = awaited;
            self.progress = None;
            self.download_failure = None;
        }
    }

    /// Returns the archive of the desired specification while it is missing. The owner has the worker download it.
    pub(crate) const fn awaited_archive(&self) -> Option<Digest> {
        self.awaited_archive
    }

    /// Records how many of the awaited archive's `size` bytes have arrived.
    pub(crate) fn record_download(&mut self, bytes: u64, size: u64, now: u64) {
        let bytes_per_second = match self.progress {
            Some((_, measured_at)) if now < measured_at + PROGRESS_INTERVAL_MS => return,
            Some((previous, measured_at)) => bytes.saturating_sub(previous.bytes) * 1000 / (now - measured_at),
            None => 0,
        };
        if bytes_per_second > 0 {
            self.download_failure = None;
        }
        self.progress = Some((Download { bytes, size, bytes_per_second }, now));
    }

    /// Records the bytes on the line for the desired archive. During a download they change only with its progress,
    /// because each change is a report.
    pub(crate) fn record_downloaded_bytes(&mut self, bytes: Option<u64>, now: u64) {
        if self.progress.is_none_or(|(_, measured_at)| measured_at == now) {
            self.downloaded_bytes = bytes;
        }
    }

    /// Records that this worker cannot store or unpack the awaited archive, unless it has been requested again since.
    pub(crate) fn record_download_failure(&mut self, failed_at: u64, reason: String) {
        if failed_at > self.requested_at {
            self.download_failure = Some(reason);
        }
    }

    pub(super) fn request_again(&mut self, now: u64) {
        self.requested_at = now;
        self.download_failure = None;
    }

    pub(super) fn deadline(&self, now: u64) -> Option<u64> {
        self.awaited_archive.map(|_| now + DOWNLOAD_POLL_INTERVAL_MS)
    }
}

/// Returns a secret without a value, which keeps a specification from starting.
pub(super) fn missing_secret(spec: &TaskSpec) -> Option<&str> {
    spec.secrets.iter().find(|(_, version)| **version == NO_SECRET_VALUE).map(|(declared, _)| declared.as_str())
}
