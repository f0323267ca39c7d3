//! Applies workers' task reports to the state.

use crate::flows::Flows;
use crate::flows::deployments::failure_message;
use crate::flows::legacy;
use crate::flows::options::MAX_PARTITIONS;
use crate::flows::restore::instance_of;
use crate::flows::tasks::Task;
use crate::nodes::registry::stale_epoch_error;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::adoption::MAX_REFUSAL_BYTES;
use longshore_wire::deployment::{DeploymentStatus, Phase, WaveWait};
use longshore_wire::level::{INCIDENTS, PROBLEMS};
use longshore_wire::secret::MAX_SECRETS_PER_FLOW;
use longshore_wire::task::TaskStatus;
use longshore_wire::verdict::{Lifetime, Verdict};
use longshore_wire::worker::Report;
use longshore_wire::{Epoch, NodeId, StatusMessage, TaskId};
use std::collections::{BTreeMap, BTreeSet};

/// How many unknown tasks, and how many unknown archives, are retained from one report.
const MAX_UNKNOWN_ITEMS: usize = 16;
/// Length limit for the id of an unknown task: an instance name, a dash and a short id.
const MAX_TASK_ID_BYTES: usize = 64 + 1 + 10;
/// Length limit for the name of a secret in a report: an app name, a slash and a secret name.
const MAX_DECLARED_SECRET_BYTES: usize = 64 + 1 + 64;

/// The effect of a report on one task.
enum TaskChange {
    /// The task has a new status; `None` if the worker no longer reports it.
    Status(Option<Box<TaskStatus>>),
    /// The task had to stop, and has exited.
    Ended,
    /// The worker has a newer task assignment than the state, from commands that were lost in a recovery.
    Ahead,
}

/// The limits of what a status stores about the services of a Compose project.
const MAX_DOWN_SERVICES: usize = 32;
const MAX_SERVICE_NAME_BYTES: usize = 128;

impl Flows {
    /// Applies a report. If `gone` is set, the report lists only changes, and tasks in neither list are unchanged.
    pub(crate) fn report_tasks(
        &mut self,
        ctx: ApplyContext,
        (worker, epoch): (NodeId, Epoch),
        reported: &[TaskStatus],
        gone: Option<&[TaskId]>,
        ended: &[(TaskId, u64)],
    ) -> Outcome {
        match self.nodes().owner_of(worker) {
            Some((_, current)) if current == epoch => {}
            current => return Err(stale_epoch_error(worker, epoch, current.map(|(_, epoch)| epoch))),
        }
        self.adopt_tasks(worker, reported);
        self.record_lost_runs(worker, reported);
        self.record_lost_secrets(worker, reported);
        let changes = self
            .task_changes(worker, reported, gone, ended)
            .into_iter()
            .map(|(task, change)| (task.instance.clone(), change));
        for (instance, change) in changes.collect::<Vec<_>>() {
            match change {
                TaskChange::Status(status) => {
                    self.store_status(&instance, worker, status.map(|status| *status), ctx.now_ms);
                    self.track_adoption(ctx, &instance, worker);
                    self.track_delivery(&instance, worker, ctx.now_ms);
                }
                TaskChange::Ended => self.mark_task_exited(&instance, worker),
                TaskChange::Ahead => {
                    self.nodes_mut().last_revision += 1;
                    let new_revision = self.nodes().last_revision;
                    let can_stage = self.can_stage(worker);
                    let keeps_trial = !self.has_legacy_rollouts() && self.knows_versions(&instance, reported);
                    self.modify_task(&instance, worker, |task| {
                        if task.exclusive || !can_stage {
                            return task.restart_and_fence(new_revision);
                        }
                        // There is nothing to fence, so the worker restarts the task only if it has changed.
                        let record = task.reissue(new_revision);
                        if record.wave_wait == WaveWait::Never && !keeps_trial {
                            record.trial = None;
                        }
                    });
                }
            }
        }
        Ok(Reply::Done)
    }

    /// Whether a reported task could roll back only to a version that the cluster has, and whose secrets it can replace.
    fn knows_versions(&self, name: &str, reported: &[TaskStatus]) -> bool {
        let status = reported.iter().find(|status| instance_of(&status.task) == name);
        let Some((instance, deployment)) = self.instance(name).zip(status.and_then(|it| it.deployment.as_ref())) else {
            return false;
        };
        deployment
            .last_good_version
            .into_iter()
            .chain([deployment.version])
            .all(|version| self.flow_of(instance, version).is_some())
    }

    fn store_status(&mut self, name: &str, worker: NodeId, status: Option<TaskStatus>, now_ms: u64) {
        let Some(mut task) = self.task_at(name, worker).cloned() else { return };
        task.assigned |= status.as_ref().is_some_and(|status| self.must_reinstate(&task, status));
        self.track_success(&mut task, status.as_ref(), now_ms);
        if self.level() >= PROBLEMS {
            task.track_stability(status.as_ref(), now_ms);
        }
        let failure = if self.has_legacy_rollouts() {
            task.apply_status(status);
            task.status.as_ref().filter(|_| task.is_failing()).map(failure_message)
        } else {
            task.has_been_healthy = legacy::verdict::has_been_healthy(&task, status.as_ref());
            task.apply_status(status);
            self.track_running_spec(&mut task);
            self.track_completion(&task);
            self.verdict(&task)
                .fault()
                .map(|fault| fault.message.clone().unwrap_or_else(|| "its process exited".to_owned().into()))
        };
        let min_ready_ms = self.min_ready_ms(&task);
        let works = self.level() >= PROBLEMS && self.works(&task) && !task.awaits_first_run();
        task.track_deployment(failure, works, min_ready_ms, now_ms);
        if self.level() >= PROBLEMS {
            let works = self.works_with_secrets(&task);
            task.track_recovery(works, now_ms);
        }
        self.modify_task(name, worker, |stored| *stored = task);
    }

    /// A task that completes shows its instance to be a job, whose next run may be short.
    fn track_completion(&mut self, task: &Task) {
        if self.verdict(task) == Verdict::Completed && self.lifetime(task) == Lifetime::LongRunning {
            self.modify_instance(&task.instance, |instance| {
                if task.spec() == instance.spec()
                    && let Some(spec) = instance.specs.get_mut(&task.spec())
                {
                    spec.long_running = false;
                    spec.was_long_running = true;
                }
            });
        }
    }

    /// Follows a worker that runs another version than the cluster has expected, because it switched or rolled back by
    /// itself.
    pub(super) fn track_running_spec(&self, task: &mut Task) {
        if task.is_hand_run() {
            return;
        }
        let version = task.running_version();
        let is_lost_start = task.status.as_ref().is_some_and(|status| self.is_lost_revision(status.started_revision()));
        let (Some(instance), Some(record)) = (self.instance(&task.instance), &mut task.deployment) else { return };
        // The cluster has sent this version after the snapshot that was restored. Its secrets must keep reaching it.
        if is_lost_start && self.level() >= PROBLEMS && self.flow_of(instance, version).is_some() {
            record.versions.insert(version);
        }
        if ![task.version, record.previous_version].contains(&version)
            && let Some((number, _)) = instance.specs.iter().rfind(|(_, spec)| spec.version == version)
        {
            record.previous_spec = *number;
            record.previous_version = version;
        }
    }

    /// Records why a task could not be started. Ignored if the revision is stale, or its worker has the archive.
    pub(crate) fn set_start_error(&mut self, id: &TaskId, revision: u64, error: &StatusMessage) -> Outcome {
        let is_unreceived = |task: &Task| task.current_status().is_none() || task.phase() == Some(Phase::Downloading);
        if let Some(task) = self.task(id).filter(|task| task.revision == revision && is_unreceived(task)) {
            self.insert_task(Task { start_error: Some(error.clone()), ..task.clone() });
        }
        Ok(Reply::Done)
    }

    /// Reduces a report to the parts that the state knows, which bounds a proxy's memory however much the worker
    /// reports. A few unknown tasks and archives are retained. The owner has the worker stop or delete those, and the
    /// next report then shows the next few.
    pub fn trim_report(&self, worker: NodeId, mut report: Report) -> Report {
        let mut tasks: BTreeSet<&TaskId> = self.tasks_on(worker).map(|task| &task.id).collect();
        let mut unknown = 0;
        let mut adopting = BTreeSet::new();
        report.tasks.retain_mut(|status| {
            let has_valid_id = status.task.as_str().len() <= MAX_TASK_ID_BYTES;
            let adopter = if has_valid_id { self.adopting_instance(worker, status) } else { None };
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
            // See `is_unmanaged`.
            let adoption = status.deployment.take().and_then(|reported| reported.adoption);
            status.deployment = adoption.map(|_| Box::new(DeploymentStatus { adoption, ..Default::default() }));
            status.partitions = Vec::new();
            unknown <= MAX_UNKNOWN_ITEMS && has_valid_id
        });
        if report.archives.len() > MAX_UNKNOWN_ITEMS {
            let mut archives = self.blobs();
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

    /// Bounds the lists in a deployment's status. Drops the fields above the cluster's feature level, which older
    /// control nodes would not store.
    fn trim_status(&self, status: &mut TaskStatus) {
        if !self.has_deployments() {
            status.deployment = None;
            status.delivery = None;
        }
        if self.level() < INCIDENTS
            && let Some(schedule) = &mut status.schedule
        {
            schedule.lost_runs = 0;
        }
        if let Some(reported) = &mut status.deployment {
            if self.has_legacy_rollouts() {
                reported.verdict = None;
                reported.impairment = None;
                reported.lacks_time_zone = false;
                reported.data = None;
                for change in reported.change.iter_mut().chain(&mut reported.secrets_change) {
                    change.pull_progress = 0;
                }
            }
            if self.level() < longshore_wire::level::ADOPTION {
                reported.data_note = None;
            }
            if self.level() < longshore_wire::level::CATCH_UP_WAVES {
                reported.waiting = None;
                reported.change.iter_mut().for_each(|change| change.has_missed_windows = false);
            }
            if self.level() < longshore_wire::level::ADOPTION_WAVES {
                (reported.adoption, reported.refusal) = (None, None);
                reported.unlisted_secrets.clear();
            }
            if let Some(note) = reported.data_note.as_mut().filter(|_| self.level() < longshore_wire::level::SITE_DIRS)
            {
                // As the control nodes of earlier releases do when they decode it.
                note.text = longshore_wire::StatusMessage::from(std::mem::take(&mut note.text)).to_string();
                note.is_of_adoption = false;
            }
            reported.refusal.take_if(|refusal| refusal.len() > MAX_REFUSAL_BYTES);
            let has_services = self.level() >= PROBLEMS;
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

    /// Compares a full report with the state. Returns the statuses that changed, and the tasks that have disappeared.
    pub(crate) fn diff_report(
        &self,
        worker: NodeId,
        reported: &[TaskStatus],
        ended: &[(TaskId, u64)],
    ) -> (Vec<TaskStatus>, Vec<TaskId>) {
        let mut changed: BTreeSet<_> =
            self.task_changes(worker, reported, None, ended).into_iter().map(|(task, _)| &task.id).collect();
        let tasks = reported.iter().filter(|status| changed.remove(&status.task)).cloned().collect();
        (tasks, changed.into_iter().cloned().collect())
    }

    /// The tasks on a worker that must stop and are absent from its report, with their revisions. The worker's proxy
    /// must exclude those for which a start command is still in flight.
    pub fn ended_tasks(&self, worker: NodeId, reported: &[TaskStatus]) -> Vec<(TaskId, u64)> {
        let ended = self.tasks_on(worker).filter(|task| task.must_stop());
        // After a restore, the task may still be running under an id with the worker's earlier short id.
        let ended = ended.filter(|task| reported.iter().all(|status| instance_of(&status.task) != task.instance));
        ended.map(|task| (task.id.clone(), task.revision)).collect()
    }

    /// Computes the changes that a report causes. Unknown tasks and older assignments are ignored, since the proxy
    /// stops or replaces them.
    fn task_changes(
        &self,
        worker: NodeId,
        reported: &[TaskStatus],
        gone: Option<&[TaskId]>,
        ended: &[(TaskId, u64)],
    ) -> Vec<(&Task, TaskChange)> {
        let by_id: BTreeMap<&TaskId, &TaskStatus> = reported.iter().map(|status| (&status.task, status)).collect();
        let is_ahead = |status: &TaskStatus, task: &Task| {
            (status.revision, status.update) > (task.revision, task.update)
                && status.revision <= self.nodes().last_revision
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
        self.tasks_on(worker).filter_map(|task| Some((task, change(task)?))).collect()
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
        let known = state.flows.tasks_on(worker).next().unwrap().id.clone();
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
        let trimmed = state.flows.trim_report(worker, report);
        let with_reason: Vec<&TaskId> =
            trimmed.tasks.iter().filter(|status| status.message.is_some()).map(|status| &status.task).collect();
        assert_eq!(with_reason, [&known]);
        assert!(trimmed.tasks.len() <= MAX_UNKNOWN_ITEMS + 1, "{}", trimmed.tasks.len());
        assert!(trimmed.archives.contains(&Digest([7; 32])) && trimmed.archives.len() <= MAX_UNKNOWN_ITEMS + 1);
        assert_eq!(state.flows.trim_report(worker, trimmed.clone()), trimmed);
    }
}
