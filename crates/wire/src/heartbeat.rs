//! Periodic messages from an attached worker: constant-size heartbeats and incremental reports.

use crate::data::is_default;
use crate::lease::LeaseLength;
use crate::task::{NodeState, TaskStatus};
use crate::worker::Report;
use crate::{ClusterUri, Digest, ShortId, TaskId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The default heartbeat interval. A task with the default lease survives five missed heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The heartbeat interval on a metered link, for a worker without leases. Many NATs expire a UDP mapping after 30 s.
pub const METERED_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(25);

/// A granted lease: the task, the revision of its assignment, and its length, counted from when the heartbeat was sent.
pub type LeaseGrant = (TaskId, u64, LeaseLength);

/// A worker's liveness signal, optionally with a request for leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Requests leases. The value is the [`Leases::number`] of the last list received in this session, or 0 for the
    /// empty list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leases: Option<u64>,
    /// Requests the owner's time, because the one that it sent last differs from the worker's.
    #[serde(default, skip_serializing_if = "is_default")]
    pub time: bool,
}

/// The reply to a [`Heartbeat`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// A committed log index, for [`crate::kv::WriteId::since`] of the next write.
    pub index: u64,
    /// The requested leases. If `None`, the list that the heartbeat referred to is renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leases: Option<Leases>,
    /// Whether the control node that manages the worker needs a status report even if nothing has changed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub report: bool,
    /// The short ids of other workers with the same name. A long list is truncated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub same_name: Vec<ShortId>,
    /// The addresses of the control node that will own this worker if its owner fails. Sent when that node changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub successor: Vec<ClusterUri>,
    /// The owner's Unix time, if it was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_ms: Option<u64>,
}

/// The exclusive tasks that a worker may run.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Leases {
    /// Identifies this list within the session.
    pub number: u64,
    /// The granted leases, each as task, assignment revision and lease length.
    pub tasks: Vec<LeaseGrant>,
}

/// The difference between a [`Report`] and the previous one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReportChanges {
    /// The [`crate::worker::ReportReply::number`] of the previous report.
    pub base: u64,
    /// The worker's state.
    #[serde(deserialize_with = "NodeState::or_standby")]
    pub state: NodeState,
    /// The tasks that are new or have changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tasks: Vec<TaskStatus>,
    /// The tasks that the worker no longer has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "gone")]
    pub removed: Vec<TaskId>,
    /// The full list of the worker's archives, if it has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archives: Option<Vec<Digest>>,
}

impl ReportChanges {
    /// Computes the changes from the previous report, whose number is `base`, to the current one.
    pub fn between(base: u64, previous: &Report, current: &Report) -> Self {
        let mut unmatched: BTreeMap<_, _> = previous.tasks.iter().map(|status| (&status.task, status)).collect();
        let tasks =
            current.tasks.iter().filter(|status| unmatched.remove(&status.task) != Some(status)).cloned().collect();
        let archives = (current.archives != previous.archives).then(|| current.archives.clone());
        Self { base, state: current.state, tasks, removed: unmatched.into_keys().cloned().collect(), archives }
    }

    /// Applies the changes to the previous report.
    pub fn apply(self, mut previous: Report) -> Report {
        let replaced: BTreeSet<_> = self.tasks.iter().map(|status| &status.task).chain(&self.removed).collect();
        previous.tasks.retain(|status| !replaced.contains(&status.task));
        previous.tasks.extend(self.tasks);
        previous.tasks.sort_by(|one, other| one.task.cmp(&other.task));
        Report { state: self.state, tasks: previous.tasks, archives: self.archives.unwrap_or(previous.archives) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{decode, encode};
    use serde_json::json;

    /// Builds a ready worker's report. Each task is given as its number and restart count, and each archive as the byte
    /// that fills its digest.
    fn report(tasks: impl IntoIterator<Item = (u32, u32)>, archives: &[u8]) -> Report {
        let status = |(number, restarts)| {
            let task = format!("t-{number:03}");
            json!({"task": task, "revision": 1, "state": "running", "restarts": restarts, "since_ms": 0})
        };
        let tasks = serde_json::from_value(tasks.into_iter().map(status).collect()).unwrap();
        Report { state: NodeState::Ready, tasks, archives: archives.iter().map(|byte| Digest([*byte; 32])).collect() }
    }

    #[test]
    fn applying_changes_reproduces_the_new_report() {
        let standby = Report { state: NodeState::Standby, ..report([(2, 0)], &[1]) };
        let reports = [report([], &[]), report([(1, 0), (2, 0)], &[1]), report([(0, 0), (2, 1)], &[1, 2]), standby];
        for (previous, current) in
            reports.iter().flat_map(|previous| reports.iter().map(move |current| (previous, current)))
        {
            let changes: ReportChanges = decode(&encode(&ReportChanges::between(1, previous, current))).unwrap();
            assert_eq!(changes.apply(previous.clone()), *current);
        }
    }

    #[test]
    fn size_of_changes_is_independent_of_unchanged_tasks() {
        let bytes = |others| {
            let with = |restarts| report((0..=others).map(|task| (task, if task == 0 { restarts } else { 0 })), &[1]);
            encode(&ReportChanges::between(1, &with(0), &with(1))).len()
        };
        assert_eq!(bytes(100), bytes(0));
    }
}
