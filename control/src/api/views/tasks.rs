//! Selects and sorts stored tasks, and converts them to the API's types.

use super::apps::version_source;
use super::enums;
use crate::api::Context;
use crate::clock::now_ms;
use longshore_api::tasks::{self, TaskChange, TaskHealth, TaskRun, TaskSchedule};
use longshore_http::convert;
use longshore_problems::blockage;
use longshore_state::{State, Task};
use longshore_wire::Failure;
use longshore_wire::condition::{Condition, OutageCause};
use longshore_wire::deployment::{Change, Waiting};
use longshore_wire::schedule::RunResult;
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::verdict::{Course, Verdict};

pub(crate) fn filter_by_instance_and_node(
    state: &State,
    instance: Option<String>,
    node: Option<String>,
) -> Result<impl Iterator<Item = &Task>, Failure> {
    let node = node.map(|node| state.nodes().find_node(&node).map(|node| node.id)).transpose()?;
    Ok(state.flows().tasks().iter().filter(move |task| {
        node.is_none_or(|node| task.node == node) && instance.as_ref().is_none_or(|instance| task.instance == *instance)
    }))
}

/// Returns the state to report for a task, taking into account whether its worker is connected.
pub(crate) fn effective_state(api: &Context, state: &State, task: &Task) -> TaskState {
    let node_state = state.nodes().node(task.node).and_then(|node| api.node_state(state, node));
    state.flows().task_views().of(task, node_state, now_ms()).state
}

/// Explains why a task counts as down although its state looks well.
fn recurring_fault(state: TaskState, condition: &Condition) -> Option<String> {
    let outage = condition.outage()?;
    match (state, outage.cause) {
        (TaskState::Running, OutageCause::Unhealthy | OutageCause::Crashing) => {
            Some(format!("it has been {}, and is not stable yet", outage.cause.predicate()))
        }
        (TaskState::Scheduled, OutageCause::RunFailed) => outage.detail.clone(),
        _ => None,
    }
}

/// Sorts tasks by instance and worker name.
pub(crate) fn sorted<'a>(state: &State, tasks: impl Iterator<Item = &'a Task>) -> impl Iterator<Item = &'a Task> {
    let mut tasks: Vec<&Task> = tasks.collect();
    tasks.sort_by_cached_key(|task| (&task.instance, state.nodes().node(task.node).map(|node| &node.name)));
    tasks.into_iter()
}

pub(crate) fn describe(api: &Context, state: &State, task: &Task) -> tasks::Task {
    let node = state.nodes().node(task.node);
    let node_state = node.and_then(|node| api.node_state(state, node));
    let status = task.current_status();
    let (view, condition) = state.flows().condition(task, node_state, (now_ms(), 0));
    let outdated = state.flows().resolver().outdated_secrets(task);
    let blocked = blockage::of_task(state, task, node_state, now_ms());
    let backlog = state.flows().task_views().backlog(task, node_state, now_ms());
    let losses = task.losses();
    let waiting = match status {
        Some(status) => status.deployment.as_ref().and_then(|deployment| deployment.waiting),
        // A new task is not sent to its worker without its secrets.
        None if view.state == TaskState::Pending => {
            state.flows().resolver().secret_error(task).map(|_| Waiting::Secret)
        }
        None => None,
    };
    tasks::Task {
        task: task.id.to_string(),
        instance: task.instance.clone(),
        node: task.node.to_string(),
        node_name: node.map(|node| node.name.clone()),
        node_state: node_state.map(convert::node_state),
        state: convert::task_state(view.state),
        since: view.since_ms,
        interruptions: Vec::new(),
        reason: view
            .reason
            .or_else(|| blocked.as_ref().map(|blocked| format!("blocked: {}", blocked.cause)))
            .or_else(|| recurring_fault(view.state, &condition)),
        problem: None,
        waiting: waiting.map(enums::wait_reason),
        frozen: node
            .zip(state.flows().instances().get(&task.instance))
            .is_some_and(|(node, it)| it.freeze().matches(node)),
        canary: state.rollouts().is_canary(task),
        data_note: task.data_note.clone().or_else(|| Some(task.reported_data_note()?.text.to_string())),
        hand_run: task.is_hand_run(),
        restarts: status.map_or(0, |status| status.restarts),
        pid: None,
        containers: Vec::new(),
        exit_code: status.and_then(|status| status.exit_code),
        message: status.and_then(|status| status.message.as_ref()).map(ToString::to_string),
        health: health(task, view.state),
        health_reason: status.and_then(TaskStatus::health_reason).map(ToString::to_string),
        blocked,
        outbox: blockage::outboxes(state, task)
            .map(|backlog| blockage::describe_outbox(state, task.node, backlog))
            .collect(),
        backlog_bytes: (backlog.bytes > 0).then_some(backlog.bytes),
        lag: (backlog.lag > 0).then_some(backlog.lag),
        dropped: losses.counts.dropped,
        invalid: losses.counts.invalid,
        last_dropped: losses.last_dropped_ms,
        drop_cause: losses.cause.map(|cause| cause.to_string()),
        schedule: describe_schedule(state, task),
        version: task.running_version(),
        source: state.flows().apps().version_details(&task.app, task.running_version()).and_then(version_source),
        wanted_version: Some(task.version),
        specification: Some(task.spec()),
        change: task.change().map(describe_change),
        downloaded_bytes: status.and_then(|status| status.deployment.as_ref()?.downloaded_bytes),
        change_failure: state.flows().verdicts().change_failure(task),
        verdict: Some(verdict(state, task, view.state, view.since_ms)),
        rollout_stage: state.rollouts().stage(task).map(enums::rollout_stage),
        withdrawn_version: task.withdrawn_version(),
        outdated_secrets: outdated.iter().map(|secret| secret.newest.qualified()).collect(),
        partitions: task.partitions.keys().copied().collect(),
        lease: task.exclusive.then_some(task.revision),
        assigned: task.assigned,
    }
}

/// Returns the health of a task, or `None` if nothing checks it. `state` is its effective state.
pub(crate) fn health(task: &Task, state: TaskState) -> Option<TaskHealth> {
    let status = task.current_status()?;
    let reason = status.health_reason();
    if reason.is_none() && status.health.is_none() {
        return None;
    }
    Some(match state {
        TaskState::Unknown | TaskState::Lost => TaskHealth::Unknown,
        _ if reason.is_some() => TaskHealth::Unhealthy,
        TaskState::Running => TaskHealth::Healthy,
        TaskState::Starting => TaskHealth::Starting,
        _ => TaskHealth::Unknown,
    })
}

/// Converts the progress of a task's switch to a new specification, such as its download, to the API's type.
fn describe_change(change: &Change) -> TaskChange {
    TaskChange {
        phase: enums::change_phase(change.phase),
        reason: change.reason.as_ref().map(ToString::to_string),
        bytes: change.download.map(|download| download.bytes),
        size: change.download.map(|download| download.size),
        bytes_per_second: change.download.map(|download| download.bytes_per_second),
        opens: change.opens_ms,
    }
}

/// Describes the runs of a scheduled task. Returns `None` if the task has no schedule.
fn describe_schedule(state: &State, task: &Task) -> Option<TaskSchedule> {
    let schedule = state.flows().catalog().schedule_of(task)?;
    let status = task.schedule_status().cloned().unwrap_or_default();
    let run = |result: RunResult| TaskRun {
        tick: result.tick_ms,
        requested: result.requested,
        started: result.started_ms,
        duration_ms: result.duration_ms,
        exit_code: result.exit_code,
        failure: result.failure.map(|reason| reason.to_string()),
        skipped: result.skipped,
    };
    Some(TaskSchedule {
        cron: schedule.cron.clone(),
        time_zone: schedule.time_zone.clone(),
        next_run: if task.current_status().is_some() { status.next_ms } else { None },
        requested: task.runs.request != 0,
        runs: status.runs,
        failures: status.failures,
        last_runs: status.results.into_iter().map(run).collect(),
    })
}

/// `shown` is the task's displayed state, which it has had since `since_ms`.
fn verdict(state: &State, task: &Task, shown: TaskState, since_ms: Option<u64>) -> tasks::Verdict {
    let age_ms = since_ms.map_or(0, |since_ms| now_ms().abs_diff(since_ms));
    match state.flows().verdicts().after(task, age_ms) {
        _ if matches!(shown, TaskState::Lost | TaskState::Unknown) && shown != task.state() => tasks::Verdict::Lost,
        // The last report is about an earlier attempt.
        _ if task.current_status().is_none() && shown != TaskState::Running => tasks::Verdict::Pending,
        Verdict::Pending => tasks::Verdict::Pending,
        Verdict::Healthy => tasks::Verdict::Healthy,
        Verdict::Completed => tasks::Verdict::Completed,
        Verdict::Failed(fault) => match fault.course {
            Course::Recovered => tasks::Verdict::Recovered,
            Course::Retrying => tasks::Verdict::Retrying,
            Course::Persistent => tasks::Verdict::Failed,
        },
    }
}
