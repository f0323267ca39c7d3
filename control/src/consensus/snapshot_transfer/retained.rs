//! Retains the snapshot that is being sent, and the log after it.
//!
//! After installing a snapshot, a follower continues with the log that follows it. If that log were purged during the
//! transfer, the follower would need another snapshot, and so on for as long as writes continue. So the log is retained
//! from the end of the snapshot, and later attempts send the same snapshot so that an interrupted transfer can resume.
//! Compaction limits how much log is retained for this purpose.

use longshore_storage::SnapshotFile;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// How long a snapshot is retained after the last attempt to send it. This leaves time for another attempt, or for
/// replicating the log that follows it.
const RETENTION: Duration = Duration::from_secs(60);

/// Retains the snapshot that is being sent to a follower, so that a retry can resume it. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(in crate::consensus) struct RetainedSnapshot(Arc<Mutex<RetentionState>>);

/// The snapshot that is retained for transfers to followers, and when it is released.
#[derive(Debug, Default)]
struct RetentionState {
    /// The retained snapshot, if any.
    file: Option<SnapshotFile>,
    /// Number of transfers in progress.
    active_transfers: usize,
    /// When the snapshot is released, provided that no transfer is in progress.
    expires_at: Option<Instant>,
    /// The index up to which the log has been purged.
    purged: u64,
}

/// Retains the snapshot for the duration of one transfer.
#[derive(Debug)]
pub(in crate::consensus) struct TransferGuard(RetainedSnapshot);

/// The last log index that a snapshot includes.
fn last_index(file: &SnapshotFile) -> u64 {
    file.meta.applied.map_or(0, |position| position.index)
}

impl RetentionState {
    /// The snapshot that is retained for transfers, unless its retention has expired.
    fn current(&self) -> Option<&SnapshotFile> {
        let now = Instant::now();
        let is_retained = self.active_transfers > 0 || self.expires_at.is_some_and(|expiry| now < expiry);
        if is_retained { self.file.as_ref() } else { None }
    }
}

impl RetainedSnapshot {
    fn state(&self) -> MutexGuard<'_, RetentionState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Chooses the snapshot to send: the one retained from an earlier transfer if there is one, otherwise `newest`.
    pub(in crate::consensus) fn choose(&self, newest: Option<SnapshotFile>) -> Option<SnapshotFile> {
        self.state().current().cloned().or(newest)
    }

    /// Marks a transfer of `file` as in progress until the returned guard is dropped.
    pub(in crate::consensus) fn start_transfer(&self, file: &SnapshotFile) -> TransferGuard {
        let mut state = self.state();
        let retained = state.current().map(last_index);
        // A snapshot is not worth retaining if the log after it has been purged.
        if retained.is_none_or(|retained| retained > last_index(file)) && last_index(file) >= state.purged {
            state.file = Some(file.clone());
        }
        state.active_transfers += 1;
        TransferGuard(self.clone())
    }

    /// Caps the purge index `target` so that a follower can still get the log after the snapshot that is retained for
    /// it.
    pub(in crate::consensus) fn cap_purge_index(&self, target: u64) -> u64 {
        self.state().current().map_or(target, |file| target.min(last_index(file)))
    }

    /// Releases the retained snapshot if it has more than `max_bytes`.
    pub(in crate::consensus) fn release_if_larger(&self, max_bytes: u64) {
        self.state().file.take_if(|file| file.size > max_bytes);
    }

    /// The index up to which a purge has been requested.
    pub(in crate::consensus) fn purge_index(&self) -> u64 {
        self.state().purged
    }

    /// Records that the log is purged up to `upto`, and releases the retained snapshot if it ends before that.
    pub(in crate::consensus) fn record_purge(&self, upto: u64) {
        let mut state = self.state();
        state.purged = state.purged.max(upto);
        if state.file.as_ref().is_some_and(|file| last_index(file) < upto) {
            state.file = None;
        }
    }
}

impl TransferGuard {
    /// Releases a corrupt snapshot, so that the next attempt sends a different one.
    pub(in crate::consensus) fn discard(&self) {
        self.0.state().file = None;
    }
}

impl Drop for TransferGuard {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.active_transfers -= 1;
        state.expires_at = Some(Instant::now() + RETENTION);
    }
}
