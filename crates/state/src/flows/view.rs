//! The displayed state of tasks. The last reported state is shown only while it can still be true.

use crate::flows::Flows;
use crate::flows::catalog::Catalog;
use crate::flows::exclusive::Leases;
use crate::flows::rollout::{CatchUps, RolloutSubject};
use crate::flows::secrets::SecretResolver;
use crate::flows::tables::{Apps, Instances};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use longshore_wire::delivery::{Backlog, Blockage};
use longshore_wire::deployment::Phase;
use longshore_wire::level::FLOOR_RELEASE;
use longshore_wire::task::{NodeState, TaskState, TaskStatus};

/// A task is displayed as lost once its worker has been disconnected for this long.
const LOST_AFTER_MS: u64 = 60_000;

/// A task's displayed state at one point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskView {
    pub state: TaskState,
    /// When the task entered this state, in Unix milliseconds, if known.
    pub since_ms: Option<u64>,
    /// Why the task is not in its desired state, if known.
    pub reason: Option<String>,
}

/// Decides how tasks are displayed.
#[derive(Clone, Copy)]
pub struct TaskViews<'a> {
    nodes: &'a Nodes,
    apps: &'a Apps,
    instances: &'a Instances,
    catalog: Catalog<'a>,
    leases: Leases<'a>,
    catch_ups: CatchUps<'a>,
    resolver: SecretResolver<'a>,
}

impl TaskViews<'_> {
    /// The displayed state of a task at `now_ms`. `worker` is the displayed state of its worker, if known.
    pub fn of(self, task: &Task, worker: Option<NodeState>, now_ms: u64) -> TaskView {
        let status = task.current_status().or_else(|| unaffected_status(task));
        let last_state = match status {
            Some(status) if task.stop.is_none() => status.state,
            _ => task.state(),
        };
        let is_final = last_state.is_final();
        let reported = TaskView {
            state: if task.should_run() || is_final { last_state } else { TaskState::Stopping },
            since_ms: status.map(|status| status.since_ms),
            reason: self.status_reason(task, status),
        };
        let name = || self.nodes.node_name(task.node);
        let never_started = task.status.is_none() && task.assigned;
        let lease_note = || match self.nodes.node(task.node).and_then(|node| node.closing) {
            Some(closing) if task.leased => {
                format!("; its lease expires {}", closing.format_deadline(task.lease, now_ms))
            }
            _ => String::new(),
        };
        let is_being_sent = never_started && task.should_run() && task.start_error.is_none();
        if task.should_run()
            && status.is_none()
            && matches!(worker, Some(NodeState::Ready | NodeState::Standby))
            && let Some(reason) = self.worker_too_old_reason(task).or_else(|| self.resolver.secret_error(task))
        {
            return TaskView { state: TaskState::Pending, since_ms: None, reason: Some(reason) };
        }
        if matches!(worker, Some(NodeState::Ready | NodeState::Standby))
            && let Some(reason) = self.leases.restore_wait_reason(task)
        {
            return TaskView { state: TaskState::Pending, since_ms: None, reason: Some(reason) };
        }
        let reported = self.with_failure(task, reported);
        match worker {
            Some(NodeState::Ready | NodeState::Standby) if is_being_sent => {
                TaskView { state: TaskState::Fetching, ..reported }
            }
            Some(NodeState::Ready | NodeState::Standby | NodeState::Stopping | NodeState::Stopped) => reported,
            _ if is_final => reported,
            _ if never_started => TaskView {
                reason: Some(format!("its worker '{}' is not connected{}", name(), lease_note())),
                ..reported
            },
            Some(NodeState::NotConnected) => {
                let since = self.nodes.node(task.node).map_or(0, |node| node.since_ms);
                let (name, lease_note) = (name(), lease_note());
                let withdrawn_note = task.withdrawn_version().map_or_else(String::new, |version| {
                    format!(
                        "; unless it reconnects, the worker switches to the withdrawn version {version} in the window"
                    )
                });
                let is_lost = now_ms.saturating_sub(since) >= LOST_AFTER_MS;
                TaskView {
                    state: if is_lost { TaskState::Lost } else { TaskState::Unknown },
                    since_ms: Some(since),
                    reason: Some(format!(
                        "its worker '{name}' is not connected; before that, the task was {last_state}{lease_note}{withdrawn_note}"
                    )),
                }
            }
            Some(NodeState::Launching | NodeState::Connecting) | None => TaskView {
                state: TaskState::Unknown,
                since_ms: None,
                reason: Some(format!("no status from its worker '{}'; before that, the task was {last_state}", name())),
            },
        }
    }

    /// The reason why a task is not sent to its worker, if the worker's binary is too old for it.
    pub fn worker_too_old_reason(self, task: &Task) -> Option<String> {
        let node = self.nodes.node(task.node).filter(|node| node.level < self.nodes.level())?;
        let (name, supported) = (&node.name, node.level);
        if node.is_below_floor() {
            let is_waiting =
                task.should_run() && !task.is_done() && task.current_status().is_none_or(|it| it.update < task.update);
            return is_waiting.then(|| {
                format!("upgrade this worker: '{name}' runs a release before {FLOOR_RELEASE}, which gets no changes")
            });
        }
        let (app, _) = self.apps.flow_of(self.instances.get(&task.instance)?, task.version)?;
        let needed = app.manifest.level();
        (needed > supported).then(|| {
            format!("upgrade this worker: the app needs feature level {needed}, and '{name}' has level {supported}")
        })
    }

    /// Why the task is blocked, if it is displayed as running. `worker` is the displayed state of its worker.
    pub fn blockage(self, task: &Task, worker: Option<NodeState>, now_ms: u64) -> Option<&Blockage> {
        let blockage = task.reported_blockage()?;
        (self.of(task, worker, now_ms).state == TaskState::Running).then_some(blockage)
    }

    /// The task's backlog, or zero if its last report may be outdated.
    pub fn backlog(self, task: &Task, worker: Option<NodeState>, now_ms: u64) -> Backlog {
        let Some(status) = task.delivery_status() else { return Backlog::default() };
        match self.of(task, worker, now_ms).state {
            TaskState::Starting | TaskState::Running | TaskState::Paused => status.backlog,
            _ => Backlog::default(),
        }
    }

    /// Shows a waiting task as failed if its last scheduled run, the preparation for that, or its adoption has failed.
    fn with_failure(self, task: &Task, reported: TaskView) -> TaskView {
        match task.failed_run().and_then(|run| run.failure.as_ref()) {
            Some(error) if reported.state == TaskState::Scheduled => {
                TaskView { state: TaskState::Failed, reason: Some(format!("its last run failed: {error}")), ..reported }
            }
            _ if task.is_hand_run() && task.phase() == Some(Phase::RolledBack) => {
                TaskView { state: TaskState::Failed, ..reported }
            }
            // A job that cannot be prepared has no process that could fail.
            _ if reported.state == TaskState::Pending
                && task.phase() == Some(Phase::PrepareFailed)
                && self.catalog.schedule_of(task).is_some() =>
            {
                TaskView { state: TaskState::Failed, ..reported }
            }
            _ => reported,
        }
    }

    /// Explains a task's status: an unfinished change, and why the task is not running.
    fn status_reason(self, task: &Task, status: Option<&TaskStatus>) -> Option<String> {
        let mut reason = match status {
            Some(status) if task.stop.is_none() => status.message.as_ref().map(ToString::to_string),
            _ => not_running_reason(task),
        };
        if !task.should_run() || status.is_none() {
            return reason;
        }
        let secrets = self.resolver.secret_error(task).or_else(|| self.resolver.withheld_secret_reason(task));
        let secrets = task.lost_secret_reason().or(secrets);
        let held_back = self.worker_too_old_reason(task).or_else(|| self.held_back_reason(task));
        let is_staged = matches!(task.phase(), Some(Phase::Staged | Phase::Due));
        let change = change_reason(task).filter(|_| held_back.is_none() || !is_staged);
        let notes = [held_back, change, secrets.or_else(|| secrets_change_reason(task))];
        let notes = notes.into_iter().flatten().collect::<Vec<_>>().join("; ");
        // The worker may have put the reason of a failed change into its message too.
        reason.take_if(|reason| notes.contains(reason.as_str()));
        match reason {
            _ if notes.is_empty() => reason,
            Some(reason) => Some(format!("{notes}; {reason}")),
            None => Some(notes),
        }
    }

    /// Says why no wave brings a task the instance's specification or its secret values, if none does.
    fn held_back_reason(self, task: &Task) -> Option<String> {
        let (instance, node) = self.instances.get(&task.instance).zip(self.nodes.node(task.node))?;
        let is_halted = instance.active_rollout(RolloutSubject::Spec).is_none()
            && self.catch_ups.halted_rollout(instance, RolloutSubject::Spec).is_some();
        let has_failed_values = instance
            .secret_rollout
            .as_ref()
            .is_some_and(|last| last.holds_values_back() && instance.running_secret_rollout().is_none());
        if self.catch_ups.is_frozen_behind(instance, task, node) {
            Some(format!("frozen at version {}", task.running_version()))
        } else if self.catch_ups.is_kept(instance, task) && task.is_staged() {
            Some("keeps what it ran before the restore, until its instance is changed".to_owned())
        } else if is_halted && self.catch_ups.has_missed(instance, task) {
            Some(format!("does not catch up with version {}, which has failed on too many workers", instance.version))
        } else if has_failed_values && self.resolver.awaits_secrets(task) {
            let values = if task.secrets.previous.is_empty() { "labels" } else { "secret values" };
            Some(format!("keeps its {values}, because new values have failed on too many workers"))
        } else {
            None
        }
    }
}

impl Flows {
    pub const fn task_views(&self) -> TaskViews<'_> {
        TaskViews {
            nodes: self.nodes(),
            apps: &self.apps,
            instances: &self.instances,
            catalog: self.catalog(),
            leases: self.leases(),
            catch_ups: self.catch_ups(),
            resolver: self.resolver(),
        }
    }
}

/// The last status, if the worker has not received the latest revision and that revision forces no restart.
fn unaffected_status(task: &Task) -> Option<&TaskStatus> {
    let status = task.status.as_ref().filter(|status| status.deployment.is_some() && !status.state.is_final())?;
    (status.revision >= task.deployment.as_ref()?.restart_revision).then_some(status)
}

/// Describes the progress of a task's change to its desired specification.
fn change_reason(task: &Task) -> Option<String> {
    let change = task.change()?;
    let version = task.version;
    let detail = match (&task.start_error, change.download, &change.reason) {
        (Some(error), ..) => format!(": {error}"),
        (None, Some(download), _) => format!(": {download}"),
        (None, None, Some(step)) => format!(": {step}"),
        (None, None, None) => String::new(),
    };
    Some(match change.phase {
        Phase::Downloading => format!("downloading version {version}{detail}"),
        Phase::Preparing => format!("preparing version {version}{detail}"),
        Phase::PrepareFailed | Phase::RolledBack => task.recorded_change_failure()?.to_string(),
        Phase::Staged => format!("version {version} is staged, and waits for the window"),
        Phase::Due => format!("version {version} is staged, and waits for its rollout wave"),
        Phase::AfterRun => format!("version {version} takes effect after the current run"),
        Phase::Switching => return None,
    })
}

/// Explains why a task's process still has older secret values or labels than its worker.
pub(crate) fn secrets_change_reason(task: &Task) -> Option<String> {
    let change = task.deployment_status()?.secrets_change.as_ref()?;
    match (change.phase, &change.reason) {
        (Phase::AfterRun, _) => Some("new secret values take effect after the current run".to_owned()),
        (Phase::Downloading, _) => Some(format!(
            "cannot restart with the new values until it has the archive of version {} again",
            task.running_version()
        )),
        (Phase::PrepareFailed, Some(reason)) => Some(format!("cannot restart with the new values: {reason}")),
        _ => None,
    }
}

/// The reason why a task on a connected worker is not running.
fn not_running_reason(task: &Task) -> Option<String> {
    match (task.current_status(), &task.start_error) {
        _ if task.assigned && task.must_stop() => Some("an operator has asked it to stop".to_owned()),
        _ if task.assigned && task.stop.is_some() => {
            Some(format!("stopped by an operator; `longshore task restart {}` starts it again", task.id))
        }
        (Some(status), _) => status.message.as_ref().map(ToString::to_string),
        _ if !task.assigned => None,
        (None, Some(error)) => Some(error.to_string()),
        (None, None) => match &task.status {
            Some(status) if status.revision == 0 => status.message.as_ref().map(ToString::to_string),
            Some(_) => Some("its old process is being replaced".to_owned()),
            None => Some("the task is being sent to its worker".to_owned()),
        },
    }
}
