//! Bounds a worker's report, and compares it with the state.

use crate::flows::Flows;
use crate::flows::options::MAX_PARTITIONS;
use crate::flows::restore::reports::RestoredTasks;
use crate::flows::tables::{Apps, Tasks};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use longshore_wire::adoption::MAX_REFUSAL_BYTES;
use longshore_wire::deployment::DeploymentStatus;
use longshore_wire::level::{INCIDENTS, PROBLEMS};
use longshore_wire::secret::MAX_SECRETS_PER_FLOW;
use longshore_wire::task::TaskStatus;
use longshore_wire::worker::Report;
use longshore_wire::{NodeId, StatusMessage, TaskId};
use std::collections::{BTreeMap, BTreeSet};

/// A task may have its worker's configured and set labels, and the previous values of both.
const MAX_REPORTED_LABELS_BYTES: usize = 4 * longshore_wire::labels::MAX_LABELS_BYTES;
/// How many unknown tasks, and how many unknown archives, are retained from one report.
const MAX_UNKNOWN_ITEMS: usize = 16;
/// Length limit for the id of an unknown task: an instance name, a dash and a short id.
const MAX_TASK_ID_BYTES: usize = 64 + 1 + 10;
/// Length limit for the name of a secret in a report: an app name, a slash and a secret name.
const MAX_DECLARED_SECRET_BYTES: usize = 64 + 1 + 64;
/// The limits of what a status stores about the services of a Compose project.
const MAX_DOWN_SERVICES: usize = 32;
const MAX_SERVICE_NAME_BYTES: usize = 128;

/// The effect of a report on one task.
pub(super) enum TaskChange {
    /// The task has a new status; `None` if the worker no longer reports it.
    Status(Option<Box<TaskStatus>>),
    /// The task had to stop, and has exited.
    Ended,
    /// The worker has a newer task assignment than the state, from commands that were lost in a recovery.
    Ahead,
}

/// Reduces a worker's report to what the state knows, and to what has changed.
#[derive(Clone, Copy)]
pub struct ReportFilter<'a> {
    nodes: &'a Nodes,
    apps: &'a Apps,
    tasks: &'a Tasks,
    restored_tasks: RestoredTasks<'a>,
}

impl<'a> ReportFilter<'a> {
    /// Reduces a report to the parts that the state knows, which bounds a proxy's memory however much the worker
    /// reports. A few unknown tasks and archives are retained. The owner has the worker stop or delete those, and the
    /// next report then shows the next few.
    pub fn trim(self, worker: NodeId, mut report: Report) -> Report {
        let mut tasks: BTreeSet<&TaskId> = self.tasks.on(worker).map(|task| &task.id).collect();
        let mut unknown = 0;
        let mut adopting = BTreeSet::new();
        report.tasks.retain_mut(|status| {
            let has_valid_id = status.task.as_str().len() <= MAX_TASK_ID_BYTES;
            let adopter = if has_valid_id { self.restored_tasks.adopting_instance(worker, status) } else { None };
            let adopter = adopter.or_else(|| self.restored_tasks.lost_instance(status).filter(|_| has_valid_id));
            if tasks.remove(&status.task) || adopter.is_some_and(|instance| adopting.insert(&instance.name)) {
                status.partitions.retain(|partition| *partition < MAX_PARTITIONS);
                status.partitions.sort();
                status.partitions.dedup();
                status.partitions.shrink_to_fit();
                self.trim_status(status);
                return true;
            }
            unknown += 1;
            status.message = None;
            status.delivery = None;
            // See `is_unmanaged` and `late_files`.
            let has_deployments = self.nodes.has_deployments();
            status.deployment = status.deployment.take().filter(|_| has_deployments).map(|reported| {
                let DeploymentStatus { version, waiting, adoption, data, .. } = *reported;
                let data = data.filter(|_| self.nodes.level() >= longshore_wire::level::SAFE_DEFAULTS);
                Box::new(DeploymentStatus { version, waiting, adoption, data, ..Default::default() })
            });
            status.partitions = Vec::new();
            unknown <= MAX_UNKNOWN_ITEMS && has_valid_id
        });
        if report.archives.len() > MAX_UNKNOWN_ITEMS {
            let mut archives = self.apps.blobs();
            let mut unknown = 0;
            report.archives.retain(|digest| {
                unknown += usize::from(!archives.contains_key(digest));
                archives.remove(digest).is_some() || unknown <= MAX_UNKNOWN_ITEMS
            });
        }
        report.tasks.shrink_to_fit();
        report.archives.shrink_to_fit();
        report
    }

    /// Compares a full report with the state. Returns the statuses that changed, and the tasks that have disappeared.
    pub(crate) fn diff(
        self,
        worker: NodeId,
        reported: &[TaskStatus],
        ended: &[(TaskId, u64)],
    ) -> (Vec<TaskStatus>, Vec<TaskId>) {
        let mut changed: BTreeSet<_> =
            self.task_changes(worker, reported, None, ended).into_iter().map(|(task, _)| &task.id).collect();
        let tasks = reported.iter().filter(|status| changed.remove(&status.task)).cloned().collect();
        (tasks, changed.into_iter().cloned().collect())
    }

    /// Computes the changes that a report causes. Unknown tasks and older assignments are ignored, since the proxy
    /// stops or replaces them.
    pub(super) fn task_changes(
        self,
        worker: NodeId,
        reported: &[TaskStatus],
        gone: Option<&[TaskId]>,
        ended: &[(TaskId, u64)],
    ) -> Vec<(&'a Task, TaskChange)> {
        let by_id: BTreeMap<&TaskId, &TaskStatus> = reported.iter().map(|status| (&status.task, status)).collect();
        let is_ahead = |status: &TaskStatus, task: &Task| {
            (status.revision, status.update) > (task.revision, task.update)
                && status.revision <= self.nodes.last_revision
        };
        // A scheduled or deployed task reports revision 0 to request its specification again, but its results still count.
        let is_applicable = |status: &TaskStatus, task: &Task| {
            task.may_run(status.revision)
                || (status.revision == 0 && (status.schedule.is_some() || status.deployment.is_some()))
        };
        let change = |task: &Task| match by_id.get(&task.id) {
            _ if task.is_done() => None,
            None if gone.is_some_and(|gone| !gone.contains(&task.id)) => None,
            None if task.must_stop() => ended
                .iter()
                .any(|(id, revision)| *id == task.id && *revision == task.revision)
                .then_some(TaskChange::Ended),
            None => task.status.is_some().then_some(TaskChange::Status(None)),
            Some(status) if task.should_run() && is_ahead(status, task) => Some(TaskChange::Ahead),
            Some(status) if !is_applicable(status, task) || task.status.as_ref() == Some(status) => None,
            Some(status) => Some(TaskChange::Status(Some(Box::new((*status).clone())))),
        };
        self.tasks.on(worker).filter_map(|task| Some((task, change(task)?))).collect()
    }

    /// Bounds the lists in a deployment's status. Drops the fields above the cluster's feature level, which older
    /// control nodes would not store.
    fn trim_status(self, status: &mut TaskStatus) {
        if !self.nodes.has_deployments() {
            status.deployment = None;
            status.delivery = None;
        }
        if self.nodes.level() < INCIDENTS
            && let Some(schedule) = &mut status.schedule
        {
            schedule.lost_runs = 0;
        }
        if let Some(reported) = &mut status.deployment {
            if self.nodes.replays_old_rollouts() {
                reported.verdict = None;
                reported.impairment = None;
                reported.lacks_time_zone = false;
                reported.data = None;
                for change in reported.change.iter_mut().chain(&mut reported.secrets_change) {
                    change.pull_progress = 0;
                }
            }
            if self.nodes.level() < longshore_wire::level::ADOPTION {
                reported.data_note = None;
            }
            if self.nodes.level() < longshore_wire::level::CATCH_UP_WAVES {
                reported.waiting = None;
                reported.change.iter_mut().for_each(|change| change.has_missed_windows = false);
            }
            if self.nodes.level() < longshore_wire::level::ADOPTION_WAVES {
                (reported.adoption, reported.refusal) = (None, None);
                reported.unlisted_secrets.clear();
            }
            if let Some(note) =
                reported.data_note.as_mut().filter(|_| self.nodes.level() < longshore_wire::level::SITE_DIRS)
            {
                // As the control nodes of earlier releases do when they decode it.
                note.text = StatusMessage::from(std::mem::take(&mut note.text)).to_string();
                note.is_of_adoption = false;
            }
            if self.nodes.level() < longshore_wire::level::SITE_DIRS {
                (reported.start_obstacle, reported.downloaded_bytes) = (None, None);
                reported.labels = None;
            }
            reported.has_exited_unexpectedly &= self.nodes.level() >= longshore_wire::level::SAFE_DEFAULTS;
            if let Some(note) = &mut reported.data_note {
                note.has_leftovers &= self.nodes.level() >= longshore_wire::level::SAFE_DEFAULTS;
            }
            reported.labels.take_if(|labels| labels.len() > MAX_REPORTED_LABELS_BYTES);
            reported.refusal.take_if(|refusal| refusal.len() > MAX_REFUSAL_BYTES);
            let has_services = self.nodes.level() >= PROBLEMS;
            let is_kept = |service: &String| has_services && service.len() <= MAX_SERVICE_NAME_BYTES;
            reported.service_failure.take_if(|failure| !is_kept(&failure.service));
            reported.down_services.retain(is_kept);
            reported.down_services.truncate(MAX_DOWN_SERVICES);
            reported.down_services.shrink_to_fit();
            for secrets in [&mut reported.secrets, &mut reported.unlisted_secrets] {
                secrets.retain(|declared, _| declared.len() <= MAX_DECLARED_SECRET_BYTES);
                *secrets = std::mem::take(secrets).into_iter().take(MAX_SECRETS_PER_FLOW).collect();
            }
        }
    }
}

impl Flows {
    pub const fn report_filter(&self) -> ReportFilter<'_> {
        ReportFilter {
            nodes: self.nodes(),
            apps: &self.apps,
            tasks: &self.tasks,
            restored_tasks: self.restored_tasks(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::tests::populated_state;
    use longshore_wire::Digest;
    use longshore_wire::task::{NodeState, TaskState};

    #[test]
    fn oversized_report_is_trimmed_to_known_tasks_and_archives() {
        let state = populated_state();
        let worker = NodeId::from_u128(2);
        let known = state.flows.tasks.on(worker).next().unwrap().id.clone();
        let status = |task: TaskId| TaskStatus {
            task,
            revision: 1,
            state: TaskState::Running,
            restarts: 0,
            exit_code: None,
            since_ms: 0,
            message: Some("reason".to_owned().into()),
            health: None,
            schedule: None,
            update: 0,
            partitions: vec![],
            deployment: None,
            delivery: None,
        };
        let unknown = (0..1000).map(|number| TaskId(format!("unknown-{number}")));
        let tasks = [TaskId("x".repeat(1000))].into_iter().chain(unknown).chain([known.clone(), known.clone()]);
        let archives = (0..1000_u16).map(|number| Digest([number.to_be_bytes()[1]; 32])).collect();
        let report = Report { state: NodeState::Ready, tasks: tasks.map(status).collect(), archives };
        let trimmed = state.flows.report_filter().trim(worker, report);
        let with_reason: Vec<&TaskId> =
            trimmed.tasks.iter().filter(|status| status.message.is_some()).map(|status| &status.task).collect();
        assert_eq!(with_reason, [&known]);
        assert!(trimmed.tasks.len() <= MAX_UNKNOWN_ITEMS + 1, "{}", trimmed.tasks.len());
        assert!(trimmed.archives.contains(&Digest([7; 32])) && trimmed.archives.len() <= MAX_UNKNOWN_ITEMS + 1);
        assert_eq!(state.flows.report_filter().trim(worker, trimmed.clone()), trimmed);
    }
}
