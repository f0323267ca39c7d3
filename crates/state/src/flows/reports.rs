//! Applies workers' task reports to the state.

mod filter;

use crate::flows::deployments::failure_message;
use crate::flows::reports::filter::TaskChange;
use crate::flows::stability::ends_long_run;
use crate::flows::tasks::Task;
use crate::flows::{Flows, replay};
use crate::nodes::registry::stale_epoch_error;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::deployment::{Phase, WaveWait};
use longshore_wire::level::{PROBLEMS, SAFE_DEFAULTS};
use longshore_wire::task::TaskStatus;
use longshore_wire::verdict::{Lifetime, Verdict};
use longshore_wire::{Epoch, NodeId, StatusMessage, TaskId};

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
        self.keep_tasks(ctx, worker, reported);
        self.record_lost_tasks(worker, reported, ctx.now_ms);
        self.pin_late_files(worker, reported);
        let changes = self
            .report_filter()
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
                    let can_stage = self.nodes().can_stage(worker);
                    let keeps_trial =
                        !self.nodes().replays_old_rollouts() && self.catalog().knows_versions(&instance, reported);
                    self.tasks.modify(&instance, worker, |task| {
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

    fn store_status(&mut self, name: &str, worker: NodeId, status: Option<TaskStatus>, now_ms: u64) {
        let Some(mut task) = self.tasks.at(name, worker).cloned() else { return };
        task.assigned |= status.as_ref().is_some_and(|status| self.ended_jobs().must_reinstate(&task, status));
        self.overdue().track_success(&mut task, status.as_ref(), now_ms);
        if self.level() >= PROBLEMS {
            task.stability.track(task.status.as_ref(), status.as_ref(), now_ms);
        }
        if self.level() >= SAFE_DEFAULTS && !task.partitions.is_empty() {
            task.has_worked |=
                task.status.as_ref().zip(status.as_ref()).is_some_and(|(old, new)| ends_long_run(old, new));
        }
        let failure = if self.nodes().replays_old_rollouts() {
            task.apply_status(status);
            task.status.as_ref().filter(|_| task.is_failing()).map(failure_message)
        } else {
            task.has_been_healthy = replay::verdict::has_been_healthy(&task, status.as_ref());
            task.apply_status(status);
            task.track_kept();
            self.track_running_spec(&mut task);
            self.track_completion(&task);
            self.verdicts()
                .of(&task)
                .fault()
                .map(|fault| fault.message.clone().unwrap_or_else(|| "its process exited".to_owned().into()))
        };
        let min_ready_ms = self.instances.min_ready_ms(&task);
        let works = self.level() >= PROBLEMS && self.verdicts().works(&task) && !task.awaits_first_run();
        task.track_deployment(failure, works, min_ready_ms, now_ms);
        if self.level() >= PROBLEMS {
            let works = self.verdicts().works_with_secrets(&task);
            task.track_recovery(works, now_ms);
        }
        self.tasks.modify(name, worker, |stored| *stored = task);
    }

    /// A task that completes shows its instance to be a job, whose next run may be short.
    fn track_completion(&mut self, task: &Task) {
        if self.verdicts().of(task) == Verdict::Completed && self.catalog().lifetime(task) == Lifetime::LongRunning {
            self.instances.modify(&task.instance, |instance| {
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
        let is_lost_start =
            task.status.as_ref().is_some_and(|status| self.nodes().is_lost_revision(status.started_revision()));
        let (Some(instance), Some(record)) = (self.instances.get(&task.instance), &mut task.deployment) else { return };
        // The cluster has sent this version after the snapshot that was restored. Its secrets must keep reaching it.
        if is_lost_start && self.level() >= PROBLEMS && self.apps.flow_of(instance, version).is_some() {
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
            self.tasks.insert(Task { start_error: Some(error.clone()), ..task.clone() });
        }
        Ok(Reply::Done)
    }
}
