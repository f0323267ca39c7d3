//! Leaves a task running that has changed since the restored snapshot.
//!
//! Its worker is sent the restored specification with the instruction to wait. If that is what the task runs, nothing
//! else happens. Otherwise the task is *kept*: no wave takes it until an operator has changed its instance again.

use crate::flows::Flows;
use crate::flows::deployments::SwitchPolicy;
use crate::flows::options::StartFlags;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::restore::reports::RestoredTasks;
use crate::flows::rollout::{RolloutState, RolloutSubject};
use crate::flows::tasks::Task;
use crate::outcome::ApplyContext;
use longshore_wire::deployment::WaveWait;
use longshore_wire::level::KEPT_TASKS;
use longshore_wire::task::{DesiredNodeState, TaskState, TaskStatus};
use longshore_wire::{Code, Failure, NodeId};

impl<'a> RestoredTasks<'a> {
    /// Whether a status is from between the snapshot and the restore, and its process can stay.
    pub(super) fn can_keep(self, task: &Task, status: &TaskStatus) -> bool {
        self.nodes.level() >= KEPT_TASKS
            && self.nodes.is_lost_revision(status.revision.max(status.update))
            && !status.state.is_final()
            && task.id == status.task
            && !task.leased
            && self.nodes.can_stage(task.node)
    }

    /// Returns a status's task, if its record has yet to learn of that process.
    pub(super) fn task_to_keep(self, worker: NodeId, status: &TaskStatus) -> Option<&'a Task> {
        let task = self.tasks.get(self.nodes, &status.task).filter(|task| task.node == worker)?;
        let is_news =
            task.status.as_ref().is_none_or(|known| (known.revision, known.update) < (status.revision, status.update));
        // A task that had ended in the snapshot was started again since. A stop that is in progress may be newer.
        (is_news && !task.must_stop() && !task.unconfirmed && self.can_keep(task, status)).then_some(task)
    }

    /// Whether a status proves that its worker was made ready after the snapshot, in which it is drained.
    pub(super) fn ends_drain(self, worker: NodeId, status: &TaskStatus) -> bool {
        self.nodes.lost_history().is_some_and(|lost| {
            lost.drained.contains(&worker) && lost.revisions.contains(&status.revision) && !status.state.is_final()
        })
    }
}

impl Flows {
    /// Fails the rollouts that have waves in the snapshot. They may since have been completed, replaced or rolled back,
    /// so only an operator knows whether to repeat them. Their versions are not to blame, and get no warning.
    pub(crate) fn end_rollouts_after_restore(&mut self, ctx: ApplyContext) {
        if self.level() < KEPT_TASKS {
            return;
        }
        let affected = self.instances.iter().filter(|it| it.active_rollout(RolloutSubject::Spec).is_some());
        for name in Vec::from_iter(affected.filter(|it| !it.is_stopped()).map(|it| it.name.clone())) {
            let revision = self.next_revision(ctx);
            self.instances.modify(&name, |instance| {
                let Some(rollout) = &mut instance.rollout else { return };
                rollout.state = RolloutState::Failed;
                rollout.is_interrupted = true;
                rollout.wave_revision = revision;
                rollout.reason = Some("a restore has interrupted it".to_owned());
                rollout.failed_task = None;
                instance.previous_rollout.take_if(|_| rollout.has_catch_up());
            });
        }
    }

    /// Refuses a rollback that would end an adopted project, or start a version of the snapshot on a kept task's data.
    pub(crate) fn check_rollback(&self, instance: &Instance, to: u32) -> Result<(), Failure> {
        let target = instance.specification(to);
        let is_newer = |task: &&Task| task.is_kept() && task.should_run() && task.running_version() > target.version;
        let newer = self.tasks.assigned(instance).find(is_newer);
        let Some(task) = newer.filter(|_| !self.nodes().is_after_restore(target.chosen_revision)) else {
            return self.check_keeps_adopted(instance, to);
        };
        let (name, version, lost) = (&instance.name, target.version, task.running_version());
        let message = format!(
            "going back would start version {version} on the data of version {lost}, which task {} has run since before the restore; apply the version that you want, or run `longshore flow upgrade {name} --to {version}`",
            task.id
        );
        Err(Failure::new(Code::Conflict, message))
    }

    /// Records the reported tasks that have changed since the snapshot, and the drain or pause that has ended for them.
    pub(crate) fn keep_tasks(&mut self, ctx: ApplyContext, worker: NodeId, reported: &[TaskStatus]) {
        for status in reported {
            // Neither change can fail.
            if self.restored_tasks().ends_drain(worker, status) {
                let _ = self.nodes_mut().set_desired_state(&[worker], DesiredNodeState::Ready, None);
            }
            let Some(mut task) = self.restored_tasks().task_to_keep(worker, status).cloned() else { continue };
            let name = task.instance.clone();
            // A pause or a restart since the restore is newer than the status.
            let was_resumed = task.state() == TaskState::Paused
                && status.state == TaskState::Running
                && !self.nodes().is_after_restore(task.update);
            let restart_revision = task.deployment.as_ref().map_or(task.revision, |record| record.restart_revision);
            let restart = Some(restart_revision).filter(|revision| self.nodes().is_after_restore(*revision));
            let restart = restart.filter(|_| task.status.is_some());
            let revision = self.next_revision(ctx);
            // A task that still runs its old specification would not count as kept, and a catch-up would restart it.
            if let Some(instance) = self.instances.get(&name).filter(|it| self.was_due_to_catch_up(it, &task)) {
                task.deploy(instance, instance.spec(), SwitchPolicy::default(), revision);
            }
            task.keep(status, revision, restart);
            self.tasks.insert(task);
            if was_resumed {
                let _ = self.set_instance(ctx, &name, DesiredInstanceState::Running);
            }
            // An instance that was started after the restore takes its tasks over in waves.
            let instance = self.instances.get(&name).filter(|it| self.nodes().is_after_restore(it.revision));
            if instance.is_some_and(|it| self.catch_ups().missed_rollout(it, RolloutSubject::Spec).is_none()) {
                self.open_waves(ctx, &name, &StartFlags::default());
            }
            self.outdate_plans(ctx, &name);
        }
    }

    fn was_due_to_catch_up(&self, instance: &Instance, task: &Task) -> bool {
        task.spec() != instance.spec()
            && self.catch_ups().has_missed(instance, task)
            && self.nodes().node(task.node).is_some_and(|node| !instance.freeze().matches(node))
    }
}

impl Task {
    fn keep(&mut self, status: &TaskStatus, revision: u64, restart_revision: Option<u64>) {
        let started_revision = status.started_revision();
        self.stop = None;
        self.turns.spec.take_if(|turn| turn.result.is_none());
        self.status = Some(status.clone());
        self.oldest_revision = self.oldest_revision.min(started_revision);
        self.update = revision;
        let record = self.reissue(revision);
        record.attempt = revision;
        record.restart_revision = restart_revision.unwrap_or(started_revision);
        record.wave_wait = WaveWait::Always;
        record.is_kept = true;
    }

    /// Whether the task may run something that a restore has lost. `CatchUps::is_kept` says whether that stays.
    pub(crate) fn is_kept(&self) -> bool {
        self.deployment.as_ref().is_some_and(|record| record.is_kept)
    }

    /// Notes that a kept task runs what the cluster wants. Call this after its status has changed.
    pub(in crate::flows) fn track_kept(&mut self) {
        if self.runs_desired_spec()
            && let Some(record) = &mut self.deployment
        {
            record.is_kept = false;
        }
    }
}
