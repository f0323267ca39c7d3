//! Task records, and the commands that act on a single task.
//!
//! **Invariant:** a task counts toward its instance's task count, and holds its partitions, until its process is known
//! to have exited.

use crate::flows::Flows;
use crate::flows::delivery::TaskDelivery;
use crate::flows::deployments::{CatchUp, DeploymentRecord};
use crate::flows::groups::with_group;
use crate::flows::options::{Distribution, WhenLost};
use crate::flows::record::Instance;
use crate::flows::rollout::Turns;
use crate::flows::schedules::ScheduledRuns;
use crate::flows::secrets::HeldSecrets;
use crate::flows::stability::Stability;
use crate::nodes::record::Node;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::deployment::{Phase, WaveWait};
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{DesiredNodeState, TaskState, TaskStatus};
use longshore_wire::{Code, Failure, Labels, NodeId, StatusMessage, TaskId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One copy of an instance on one worker. A task can outlive its instance, whose name is reusable immediately.
///
/// The order of the fields is that of the stored bytes. These write them:
///
/// | writer | fields |
/// |---|---|
/// | the placer | `id`, `instance`, `app`, `node`, the groups, `assigned`, `exclusive`, the lease, the partitions, `data_note` |
/// | rollout plans | `version`, `spec`, `deployment`, `turns` |
/// | secret rollouts | `secrets` |
/// | operators and restores | `stop`, `unconfirmed` |
/// | schedules | `runs` |
/// | the worker's reports | `status`, `stability`, `has_been_healthy`, `has_worked`, `delivery` |
/// | the worker's owner | `start_error` |
/// | every change that the worker must hear of | `revision`, `oldest_revision`, `update` |
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    pub id: TaskId,
    pub instance: String,
    pub app: String,
    /// The app version that the task should run.
    pub version: u32,
    /// The number of the specification that the task should run; `None` if none is stored, in which case `version`
    /// identifies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) spec: Option<u32>,
    /// The worker that the task is placed on.
    pub node: NodeId,
    /// Under `--per`, the label that the worker had when the task was placed.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub(crate) group: Labels,
    /// Set if the worker had data of another group when the task was placed.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub(crate) previous_group: Labels,
    /// Set if an operator has given `group` the data that the worker wrote for another. The worker is then told no
    /// group, so that it does not set that data aside.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub(crate) is_regrouped: bool,
    /// The revision of the assignment. It increases when the task gets another specification or other secret
    /// values, or must restart.
    pub revision: u64,
    /// The oldest revision whose process may still be running.
    #[serde(rename = "oldest")]
    pub(crate) oldest_revision: u64,
    /// A counter of changes that need no restart. It increases when the task is paused or resumed, and when its
    /// partitions change.
    pub(crate) update: u64,
    #[serde(flatten)]
    pub runs: ScheduledRuns,
    /// Whether the task belongs on this worker. An unassigned task's record remains until its process has exited.
    pub assigned: bool,
    /// Whether the task's work must never run on another worker at the same time.
    pub exclusive: bool,
    /// Whether the task may only run while its worker holds a lease.
    pub leased: bool,
    /// The lease length. It never changes, because the leader relies on it to wait for granted leases to expire.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub lease: LeaseLength,
    /// Set after a restore until the worker reports the task. An unconfirmed task is not started, since it may have
    /// moved.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) unconfirmed: bool,
    /// Set if an operator has stopped the task.
    pub(crate) stop: Option<StopState>,
    /// The task's partitions, as a map from partition number to fencing number.
    pub partitions: BTreeMap<u32, u64>,
    /// Revoked partitions that the task has not released yet.
    #[serde(rename = "leaving")]
    pub(crate) revoked: BTreeMap<u32, RevokedPartition>,
    /// The last reported status, which may belong to an older revision.
    pub(crate) status: Option<TaskStatus>,
    #[serde(flatten)]
    pub(crate) stability: Stability,
    /// Why the control node that manages the task's worker could not start the task there.
    #[serde(rename = "problem")]
    pub start_error: Option<StatusMessage>,
    /// A note for the operator, set if the task was placed on a worker that lacks its instance's newest data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_note: Option<String>,
    /// The conditions under which the worker switches to the task's latest specification; `None` until the task's
    /// revision first increases without a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) deployment: Option<Box<DeploymentRecord>>,
    #[serde(flatten)]
    pub(crate) turns: Turns,
    /// For a worker that sends no verdict: whether an earlier run of this attempt was ready for long enough.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_been_healthy: bool,
    /// For a task with partitions: whether any of its runs has been ready for more than a moment. Recorded from
    /// feature level 14.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_worked: bool,
    #[serde(flatten)]
    pub(crate) secrets: HeldSecrets,
    /// Set once the task has lost events, and while it has a backlog or an announced blockage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) delivery: Option<Box<TaskDelivery>>,
}

/// The progress of an operator's request to stop a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StopState {
    /// The stop was requested, but the process may still be running.
    #[serde(rename = "ordered")]
    Requested,
    /// The process is known to have exited.
    Done,
}

/// A partition that was revoked from a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RevokedPartition {
    /// The fencing number under which the task held the partition.
    pub(crate) fence: u64,
    /// The task's `update` counter when the partition was revoked. Only a report of this or a later update can prove
    /// that the partition was released.
    pub(crate) update: u64,
}

impl Task {
    pub(crate) fn new(instance: &Instance, node: &Node, revision: u64) -> Self {
        Self {
            id: TaskId::new(&instance.name, node.short_id),
            instance: instance.name.clone(),
            app: instance.app.clone(),
            version: instance.version,
            spec: instance.spec,
            node: node.id,
            group: with_group(&Labels::default(), instance.per.as_deref(), Some(node)),
            previous_group: Labels::default(),
            is_regrouped: false,
            revision,
            oldest_revision: revision,
            update: 0,
            runs: ScheduledRuns::default(),
            assigned: true,
            exclusive: instance.on != Distribution::All,
            leased: instance.when_lost == WhenLost::Replace,
            lease: instance.lease,
            unconfirmed: false,
            stop: None,
            partitions: BTreeMap::new(),
            revoked: BTreeMap::new(),
            status: None,
            start_error: None,
            data_note: None,
            deployment: None,
            turns: Turns::default(),
            has_been_healthy: false,
            has_worked: false,
            stability: Stability::default(),
            secrets: HeldSecrets::default(),
            delivery: None,
        }
    }

    /// The last reported status, if it belongs to the current revision.
    pub fn current_status(&self) -> Option<&TaskStatus> {
        self.status.as_ref().filter(|status| status.revision == self.revision)
    }

    /// The worker's latest report, which may be about an earlier revision.
    pub fn last_status(&self) -> Option<&TaskStatus> {
        self.status.as_ref()
    }

    /// Whether the worker has not reported the task, or still fetches its archive, and nothing runs in its place.
    pub fn has_yet_to_start(&self) -> bool {
        let has_no_process = self.status.as_ref().is_none_or(|status| status.state == TaskState::Fetching);
        has_no_process && self.running_version() == self.version && !self.unconfirmed && !self.is_hand_run()
    }

    /// The state of the current revision; `Pending` until the worker has reported it.
    pub fn state(&self) -> TaskState {
        match self.stop {
            Some(StopState::Done) => TaskState::Stopped,
            _ => self.current_status().map_or(TaskState::Pending, |status| status.state),
        }
    }

    /// Whether the worker should run the task.
    pub fn should_run(&self) -> bool {
        self.assigned && self.stop.is_none()
    }

    /// Whether the cluster is waiting for the task to exit.
    pub(crate) fn must_stop(&self) -> bool {
        !self.assigned || self.stop == Some(StopState::Requested)
    }

    /// Whether the task has completed or was stopped by an operator. Such a task is never replaced, whatever happens to
    /// its worker.
    pub fn is_done(&self) -> bool {
        !self.must_stop() && (self.stop.is_some() || self.has_completed())
    }

    /// See [`TaskStatus::has_completed`].
    pub fn has_completed(&self) -> bool {
        self.state() == TaskState::Complete && self.status.as_ref().is_some_and(TaskStatus::has_completed)
    }

    /// Whether the worker is granted a lease for this task.
    pub(crate) fn has_lease(&self) -> bool {
        self.leased && !self.is_done()
    }

    /// Whether a process of this revision may still be running for the task.
    pub(crate) fn may_run(&self, revision: u64) -> bool {
        (self.oldest_revision..=self.revision).contains(&revision) && self.stop != Some(StopState::Done)
    }

    /// The partitions that no other task may get: the task's own, and revoked ones that it has not released.
    pub(crate) fn held_partitions(&self) -> impl Iterator<Item = u32> {
        self.partitions.keys().chain(self.revoked.keys()).copied()
    }

    /// Moves the task to a new revision, which makes the worker replace its process.
    pub(crate) fn restart(&mut self, revision: u64) {
        if self.stop.take() == Some(StopState::Done) {
            self.oldest_revision = revision;
        }
        self.revision = revision;
        self.start_error = None;
        if let Some(record) = &mut self.deployment {
            record.restart_revision = revision;
        }
    }

    /// Restarts the task, and immediately invalidates the leases and fencing numbers of all earlier revisions.
    pub(crate) fn restart_and_fence(&mut self, revision: u64) {
        self.restart(revision);
        self.oldest_revision = revision;
        self.update = revision;
        for fence in self.partitions.values_mut() {
            *fence = revision;
        }
    }

    /// Stores a reported status, and updates the partitions, run request and oldest revision that depend on it.
    pub(crate) fn apply_status(&mut self, status: Option<TaskStatus>) {
        if let Some(status) = status.as_ref().filter(|status| status.revision == self.revision) {
            // A transfer error stands for as long as the download makes no progress.
            let received = |status: &TaskStatus| {
                let change = status.deployment.as_ref()?.change.as_ref()?;
                (change.phase == Phase::Downloading).then(|| change.download.map_or(0, |download| download.bytes))
            };
            if received(status).is_none() || received(status) != self.status.as_ref().and_then(received) {
                self.start_error = None;
            }
            self.revoked.retain(|number, revoked| status.update < revoked.update || status.partitions.contains(number));
            if status.has_completed() {
                // The task completed before it received its newer partitions, so their work is still outstanding.
                self.partitions.retain(|_, fence| *fence <= status.update);
                self.revoked.clear();
            }
            if status.schedule.as_ref().is_some_and(|schedule| schedule.run_request >= self.runs.request) {
                self.runs.request = 0;
            }
            if matches!(status.state, TaskState::Running | TaskState::Scheduled) || status.state.is_final() {
                // A process that outlives a deployment still writes under the revision that it was started for.
                let started = status.deployment.as_ref().map_or(self.revision, |reported| reported.started_revision);
                self.oldest_revision = started.min(self.revision).max(self.oldest_revision);
            }
        }
        self.status = status;
    }
}

impl Flows {
    /// Looks up a task by id.
    ///
    /// # Errors
    /// [`Code::NotFound`] if it does not exist.
    pub fn find_task(&self, id: &TaskId) -> Result<&Task, Failure> {
        let missing = || Failure::new(Code::NotFound, format!("there is no task '{id}'; see `longshore task list`"));
        self.task(id).ok_or_else(missing)
    }

    /// Has the worker replace a task's process, or start a task that has exited or was stopped.
    pub(crate) fn restart_task(&mut self, ctx: ApplyContext, id: &TaskId) -> Outcome {
        let mut task = self.find_task(id)?.clone();
        if task.stop == Some(StopState::Requested) && !self.nodes().replays_old_rollouts() {
            self.record_started_spec(&task.instance, task.node);
        }
        let instance = self.instances.find_active(&task.instance)?;
        if !task.assigned
            || self.nodes().node(task.node).is_some_and(|node| node.desired_state == DesiredNodeState::Drained)
        {
            let message = format!(
                "cannot restart the task '{id}': it is being removed from its worker; see `longshore flow show {}`",
                task.instance
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        self.capacity().check_room_to_restart(instance, &task)?;
        // Rollouts skip stopped tasks, so this one may have an outdated specification.
        let was_stopped = task.stop.is_some();
        if was_stopped {
            task.set_spec(instance, self.new_tasks().spec_on(instance, task.node));
            task.deployment = None;
        }
        let is_frozen = self.nodes().node(task.node).is_some_and(|node| instance.freeze().matches(node));
        let revision = self.next_revision(ctx);
        if task.phase() == Some(Phase::RolledBack) && !is_frozen {
            // The switch to the desired specification is the restart.
            let record = task.reissue(revision);
            record.attempt = revision;
            record.wave_wait = WaveWait::Never;
            record.uses_window = false;
            record.catch_up = Some(CatchUp::default());
        } else {
            task.restart(revision);
        }
        if was_stopped {
            self.new_tasks().initialize(self.instances.find(&task.instance)?, &mut task);
        }
        self.tasks.insert(task.clone());
        if task.unconfirmed {
            self.confirm_task(&task.instance, task.node, task.revision);
        }
        Ok(Reply::Done)
    }

    /// Records an operator's request to stop a task until it is restarted.
    pub(crate) fn stop_task(&mut self, id: &TaskId) -> Outcome {
        let task = self.find_task(id)?;
        if task.should_run() && !task.is_done() {
            self.tasks.insert(Task { stop: Some(StopState::Requested), ..task.clone() });
        }
        Ok(Reply::Done)
    }

    /// Records that no process of the task is running or can still start.
    pub(crate) fn mark_task_exited(&mut self, instance: &str, node: NodeId) {
        if !self.tasks.at(instance, node).is_some_and(|task| task.assigned && task.stop.is_some()) {
            return self.remove_task(instance, node);
        }
        self.record_started_spec(instance, node);
        self.retain_values(instance, node);
        self.record_task_data(instance, node);
        self.tasks.modify(instance, node, |task| {
            task.stop = Some(StopState::Done);
            task.clear_status();
            task.runs.request = 0;
            task.runs.claimed_tick_ms = 0;
            task.partitions.clear();
            task.secrets = HeldSecrets::default();
            task.revoked.clear();
        });
    }

    /// Removes the tasks of a removed worker. Completed work is recorded in their instances.
    pub(crate) fn remove_tasks_on(&mut self, node: NodeId) {
        let tasks: Vec<Task> = self.tasks.on(node).cloned().collect();
        for task in tasks {
            if task.exclusive && task.assigned && task.has_completed() {
                self.instances.modify(&task.instance, |instance| {
                    instance.completed += 1;
                    if let Some(value) = instance.per.as_ref().and_then(|label| task.group.get(label)?) {
                        *instance.completed_by_group.entry(value.to_owned()).or_default() += 1;
                    }
                    instance.completed_partitions.extend(task.partitions.keys());
                });
            }
            self.remove_task(&task.instance, node);
        }
    }

    pub(crate) fn remove_task(&mut self, instance: &str, node: NodeId) {
        self.record_started_spec(instance, node);
        self.retain_values(instance, node);
        self.record_task_data(instance, node);
        self.retain_losses(instance, node);
        self.retain_success(instance, node);
        self.tasks.remove(instance, node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The groups of fields are flattened, and must leave the bytes of release 0.8.0 as they are.
    #[test]
    fn groups_of_fields_are_stored_flat_and_in_order() {
        let turn = r#"{"rollout":9,"baseline":"working","result":null}"#;
        let stored = format!(
            r#"{{"id":"a-1","instance":"a","app":"a","version":1,"node":"{}","revision":3,"oldest":2,"update":0,
            "run_request":4,"claimed_tick_ms":5,"success_ms":6,"successful_run_ms":7,"assigned":true,"exclusive":false,
            "leased":false,"stop":null,"partitions":{{"1":3}},"leaving":{{}},"status":null,"down_since_ms":8,
            "crashes":{{"count":1,"last_ms":8}},"problem":null,"turn":{turn},"secret_turn":{turn},
            "has_been_healthy":true,"previous_secrets":{{"key":10}},"lost_secrets":{{"key":11}}}}"#,
            NodeId::from_u128(1)
        );
        let stored: String = stored.split_whitespace().collect();
        let task: Task = serde_json::from_str(&stored).unwrap();
        assert_eq!(serde_json::to_string(&task).unwrap(), stored);
        let bytes = longshore_wire::encode(&task);
        assert_eq!(bytes[..3], [0xde, 0, 27], "a map of 27 entries");
        assert_eq!(longshore_wire::decode::<Task>(&bytes).unwrap(), task);
    }
}
