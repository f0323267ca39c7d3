//! What may be shown of tasks: what was reported last, as long as it can still be true.

use crate::flows::Flows;
use crate::flows::tasks::Task;
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{NodeState, TaskState};

/// A task is lost when its worker has been away for this long.
const LOST_AFTER_MS: u64 = 60_000;

/// A task as it may be shown at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskView {
    /// Its state.
    pub state: TaskState,
    /// Unix milliseconds since when it has this state, if that is known.
    pub since_ms: Option<u64>,
    /// Why it is not as it should be, if that is known.
    pub reason: Option<String>,
}

impl Flows {
    /// A task at `now_ms`. `worker` is the state that is shown for its worker; `None` when that is not known.
    pub fn task_view(&self, task: &Task, worker: Option<NodeState>, now_ms: u64) -> TaskView {
        let status = task.current();
        let (last, is_over) = (task.state(), task.state().is_final());
        let reported = TaskView {
            state: if task.is_wanted() || is_over { last } else { TaskState::Stopping },
            since_ms: status.map(|status| status.since_ms),
            reason: reason(task),
        };
        let name = self.node_name(task.node);
        let never_started = task.status.is_none() && task.assigned;
        let closing = self.node(task.node).and_then(|node| node.closing).filter(|_| task.leased);
        let moves =
            closing.map(|closing| format!("; its lease ends {}", closing.when(task.lease, now_ms))).unwrap_or_default();
        let is_on_its_way = never_started && task.is_wanted() && task.problem.is_none();
        if task.is_wanted()
            && (status.is_none() || (last == TaskState::Pending && task.lease != LeaseLength::DEFAULT))
            && matches!(worker, Some(NodeState::Ready | NodeState::Standby))
            && let Some(reason) = self.needs_newer_worker(task).or_else(|| self.secret_problem(task))
        {
            return TaskView { state: TaskState::Pending, since_ms: None, reason: Some(reason) };
        }
        if matches!(worker, Some(NodeState::Ready | NodeState::Standby))
            && let Some(reason) = self.restore_reason(task)
        {
            return TaskView { state: TaskState::Pending, since_ms: None, reason: Some(reason) };
        }
        let failed_run = task.failed_run().filter(|_| reported.state == TaskState::Scheduled);
        let reported = match failed_run.and_then(|run| run.failure.as_ref()) {
            Some(why) => {
                TaskView { state: TaskState::Failed, reason: Some(format!("its last run failed: {why}")), ..reported }
            }
            None => reported,
        };
        match worker {
            Some(NodeState::Ready | NodeState::Standby) if is_on_its_way => {
                TaskView { state: TaskState::Fetching, ..reported }
            }
            Some(NodeState::Ready | NodeState::Standby | NodeState::Stopping | NodeState::Stopped) => reported,
            _ if is_over => reported,
            _ if never_started => {
                TaskView { reason: Some(format!("its worker '{name}' is not connected{moves}")), ..reported }
            }
            Some(NodeState::NotConnected) => {
                let since = self.node(task.node).map_or(0, |node| node.since_ms);
                let is_lost = now_ms.saturating_sub(since) >= LOST_AFTER_MS;
                TaskView {
                    state: if is_lost { TaskState::Lost } else { TaskState::Unknown },
                    since_ms: Some(since),
                    reason: Some(format!(
                        "its worker '{name}' is not connected; before that, the task was {last}{moves}"
                    )),
                }
            }
            Some(NodeState::Launching | NodeState::Connecting) | None => TaskView {
                state: TaskState::Unknown,
                since_ms: None,
                reason: Some(format!("nothing is heard of its worker '{name}'; before that, the task was {last}")),
            },
        }
    }

    /// Why a task is not sent to its worker, if the worker's binary is too old for it.
    pub(crate) fn needs_newer_worker(&self, task: &Task) -> Option<String> {
        let node = self.node(task.node).filter(|node| node.known_level() < self.level())?;
        let (app, _) = self.flow_of(self.instance(&task.instance)?, task.version)?;
        let (needed, known) = (app.manifest.level().max(task.lease.level()), node.known_level());
        let what = if needed == task.lease.level() { "`--lease`" } else { "the app" };
        (needed > known).then(|| {
            format!("upgrade this worker: {what} needs feature level {needed}, and '{}' has level {known}", node.name)
        })
    }
}

/// Why a task on a connected worker does not run.
fn reason(task: &Task) -> Option<String> {
    match (task.current(), &task.problem) {
        _ if task.assigned && task.stop.is_some() => {
            Some(format!("stopped by an operator; `longshore task restart {}` starts it again", task.id))
        }
        (Some(status), _) => status.message.as_ref().map(ToString::to_string),
        _ if !task.assigned => None,
        (None, Some(problem)) => Some(problem.to_string()),
        (None, None) => match &task.status {
            Some(status) if status.revision == 0 => status.message.as_ref().map(ToString::to_string),
            Some(_) => Some("its old process is being replaced".to_owned()),
            None => Some("it is being sent to its worker".to_owned()),
        },
    }
}
