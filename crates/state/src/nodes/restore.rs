//! What the cluster's record says about restores: the revisions that were lost, and the wait for old leases.

use crate::nodes::Nodes;
use crate::nodes::cluster::{Deletion, LostHistory};
use crate::outcome::{Outcome, Reply};
use longshore_wire::level::{INCIDENTS, KEPT_TASKS};
use longshore_wire::task::DesiredNodeState;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// Maximum number of earlier restores whose lost revisions are kept apart. The oldest two are then merged.
const MAX_EARLIER_RESTORES: usize = 64;

impl Nodes {
    /// Whether a revision was issued after a snapshot that has been restored since.
    pub fn is_lost_revision(&self, revision: u64) -> bool {
        self.lost_revisions().any(|lost| lost.contains(&revision))
    }

    /// Whether a revision was issued after the last restore, or there has been none.
    pub(crate) fn is_after_restore(&self, revision: u64) -> bool {
        revision >= self.restore_revision()
    }

    /// The revision at which the last restore has continued; 0 if there has been none.
    pub fn restore_revision(&self) -> u64 {
        self.lost_history().map_or(0, |lost| lost.revisions.end)
    }

    /// The Unix time of the last restore in milliseconds, or a later one. It is 0 if there has been none.
    pub fn restore_time_ms(&self) -> u64 {
        // A restore moves the revisions to its time in microseconds.
        self.restore_revision() / 1000
    }

    /// Starts tracking the runs that happened between a snapshot and its restore. Must run after the revision counter
    /// has jumped from `snapshot_revision`.
    pub(crate) fn start_lost_history(&mut self, snapshot_revision: u64) {
        let revisions = snapshot_revision + 1..self.last_revision;
        let mut earlier_revisions = Vec::new();
        if self.level() >= INCIDENTS {
            earlier_revisions.extend(self.lost_revisions().cloned());
        }
        if earlier_revisions.len() > MAX_EARLIER_RESTORES {
            let oldest = earlier_revisions.remove(0);
            earlier_revisions[0].start = oldest.start;
        }
        let drained = self.workers().filter(|node| node.desired_state == DesiredNodeState::Drained);
        let drained = drained.map(|node| node.id).filter(|_| self.level() >= KEPT_TASKS).collect();
        if self.tracks_data()
            && let Some(cluster) = self.cluster.as_mut().map(Arc::make_mut)
        {
            cluster.lost_history = Some(LostHistory { revisions, earlier_revisions, newest: BTreeMap::new(), drained });
        }
    }

    /// The record of runs from between the restored snapshot and the restore; `None` if no such record exists.
    pub(crate) fn lost_history(&self) -> Option<&LostHistory> {
        self.cluster()?.lost_history.as_ref()
    }

    pub(crate) fn lost_history_mut(&mut self) -> Option<&mut LostHistory> {
        Arc::make_mut(self.cluster.as_mut().filter(|cluster| cluster.lost_history.is_some())?).lost_history.as_mut()
    }

    /// Whether leases from before a restore may still be valid.
    pub fn is_waiting_for_old_leases(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.lease_wait)
    }

    /// Allows leases to be granted again, once those from before a restore have expired.
    pub(crate) fn end_lease_wait(&mut self) -> Outcome {
        if let Some(cluster) = &mut self.cluster {
            Arc::make_mut(cluster).lease_wait = false;
        }
        Ok(Reply::Done)
    }

    /// Cancels all pending deletions after a restore. The restored state is behind its workers, so a removed app may
    /// have been redeployed, or its data restored.
    pub(crate) fn cancel_deletions(&mut self) {
        if let Some(cluster) = self.cluster.as_mut().map(Arc::make_mut) {
            cluster.removed_apps.clear();
            for removal in &mut cluster.removals {
                removal.deletion = Deletion::Never;
            }
        }
    }

    fn lost_revisions(&self) -> impl Iterator<Item = &Range<u64>> {
        self.lost_history().into_iter().flat_map(|lost| lost.earlier_revisions.iter().chain([&lost.revisions]))
    }
}
