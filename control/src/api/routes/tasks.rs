//! `/v1/tasks`: lists, describes, restarts and stops tasks.

use crate::api::middleware::site::Site;
use crate::api::routes::{containers, status};
use crate::api::views::apps::version_source;
use crate::api::views::read::parse_selector;
use crate::api::views::{changes, delivery, summary, verdicts};
use crate::api::{Api, Context, Routes};
use crate::clock::now_ms;
use longshore_api::tasks::{
    self, ChangePhase, TaskChange, TaskChanged, TaskGone, TaskHealth, TaskQuery, TaskRun, TaskSchedule,
    TaskSummaryQuery,
};
use longshore_api::{Consistency, Json, ReadQuery, Summary};
use longshore_http::{Input, Problem, Reply, convert, paginate};
use longshore_problems::blockage;
use longshore_state::{Command, Selector, State, Task};
use longshore_wire::deployment::{Change, Phase, Waiting};
use longshore_wire::schedule::RunResult;
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::{Failure, TaskId};
use std::borrow::Cow;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(tasks::LIST, list)
        .add(tasks::SUMMARY, summary)
        .add(tasks::SHOW, show)
        .add(tasks::RESTART, restart)
        .add(tasks::DIFFERENCES, containers::differences)
        .add(tasks::RESTART_SERVICE, containers::restart_service)
        .add(tasks::STOP, stop)
}

async fn list(api: Api, input: Input<0, TaskQuery>) -> Result<Reply<Json<Vec<tasks::Task>>>, Problem> {
    let site: Site = input.extension();
    let TaskQuery {
        instance,
        node,
        selector,
        state: states,
        unhealthy,
        outdated,
        blocked,
        health,
        problems,
        limit,
        after,
        consistency,
    } = input.query;
    let state = site.view(api.read(consistency).await?);
    let scan = status::scan_if(problems, &api, &state).await?;
    let problem = |task| scan.as_ref()?.worst_of_task(task).map(status::describe_worst);
    let filter = StatusFilter { selector, states, unhealthy, outdated, blocked, health };
    let tasks = filter_by_status(&api, &state, filter_by_instance_and_node(&state, instance, node)?, filter)?;
    paginate(
        sorted(&state, tasks),
        (limit, after),
        |task| format!("{}\0{}\0{}", task.instance, state.nodes().node_name(task.node), task.id),
        |task| tasks::Task { problem: problem(task), ..describe(&api, &state, task) },
    )
}

/// Counts the matching tasks by state, instance, node or version.
async fn summary(api: Api, input: Input<0, TaskSummaryQuery>) -> Result<Summary, Problem> {
    let site: Site = input.extension();
    let TaskSummaryQuery {
        instance,
        node,
        selector,
        state: state_filter,
        unhealthy,
        outdated,
        blocked,
        health,
        by,
        states,
        problems,
        limit,
        consistency,
    } = input.query;
    let state = site.view(api.read(consistency).await?);
    let scan = status::scan_if(problems, &api, &state).await?;
    let filter = StatusFilter { selector, states: state_filter, unhealthy, outdated, blocked, health };
    let tasks: Vec<&Task> =
        filter_by_status(&api, &state, filter_by_instance_and_node(&state, instance, node)?, filter)?.collect();
    let state_of = |task: &Task| convert::task_state(effective_state(&api, &state, task));
    let group_key: &dyn Fn(&Task) -> Cow<'_, str> = match by.as_deref() {
        None | Some("state") => &|task| state_of(task).to_string().into(),
        Some("instance") => &|task| task.instance.as_str().into(),
        Some("node") => &|task| state.nodes().node_name(task.node).into(),
        Some("version") => &|task| task.running_version().to_string().into(),
        Some(_) => return Err(Problem::invalid("by: expected `state`, `instance`, `node` or `version`")),
    };
    let needs_states = states || limit.is_some();
    let mut counted = summary::count(tasks.iter().map(|task| (group_key(task), needs_states.then(|| state_of(task)))));
    for (task, worst) in tasks.iter().filter_map(|task| Some((task, scan.as_ref()?.worst_of_task(task)?))) {
        let shown = if is_blocked(&api, &state, task) { "blocked".to_owned() } else { state_of(task).to_string() };
        status::count_affected(counted.affected.entry(group_key(task).into_owned()).or_default(), worst, &shown);
    }
    if needs_states {
        for task in tasks.iter().filter(|task| is_blocked(&api, &state, task)) {
            *counted.blocked.entry(group_key(task).into_owned()).or_default() += 1;
        }
        for task in tasks.into_iter().filter(|task| changes::is_left_behind(&state, task)) {
            *counted.problems.entry(group_key(task).into_owned()).or_default() += 1;
        }
    }
    summary::limit(counted, limit, states)
}

pub(super) fn filter_by_instance_and_node(
    state: &State,
    instance: Option<String>,
    node: Option<String>,
) -> Result<impl Iterator<Item = &Task>, Failure> {
    let node = node.map(|node| state.nodes().find_node(&node).map(|node| node.id)).transpose()?;
    Ok(state.flows().tasks().filter(move |task| {
        node.is_none_or(|node| task.node == node) && instance.as_ref().is_none_or(|instance| task.instance == *instance)
    }))
}

/// The query parameters that select tasks by their worker and status.
struct StatusFilter {
    selector: Option<String>,
    /// Comma-separated task states.
    states: Option<String>,
    /// Selects only tasks that fail their health check or are blocked, on which a change has failed, or that are stuck
    /// with an old secret value.
    unhealthy: bool,
    /// Selects only tasks that have not ended and lack their desired specification or the newest value of a secret.
    outdated: bool,
    blocked: bool,
    health: Option<TaskHealth>,
}

/// Keeps the tasks that match the filter.
fn filter_by_status<'a>(
    api: &Context,
    state: &State,
    tasks: impl Iterator<Item = &'a Task>,
    StatusFilter { selector, states, unhealthy, outdated, blocked, health: wanted_health }: StatusFilter,
) -> Result<impl Iterator<Item = &'a Task>, Problem> {
    let selector = selector.map(|text| parse_selector(&text, state)).transpose()?;
    if wanted_health == Some(TaskHealth::Other) {
        return Err(Problem::invalid("health: expected `starting`, `healthy`, `unhealthy` or `unknown`"));
    }
    let parse = |name: &str| match serde_json::from_value(name.trim().into()) {
        Ok(tasks::TaskState::Other) | Err(_) => {
            Err(Problem::invalid(format!("state: '{name:.80}' is not a valid task state")))
        }
        Ok(state) => Ok(state),
    };
    let states: Option<Vec<_>> = states.map(|names| names.split(',').map(parse).collect()).transpose()?;
    Ok(tasks.filter(move |task| {
        let matches = |selector: &Selector| {
            state.nodes().node(task.node).is_some_and(|node| selector.matches(node, state.nodes().node_state(node)))
        };
        let has_health = |wanted| health(task, effective_state(api, state, task)) == Some(wanted);
        selector.as_ref().is_none_or(matches)
            && states
                .as_ref()
                .is_none_or(|states| states.contains(&convert::task_state(effective_state(api, state, task))))
            && wanted_health.is_none_or(has_health)
            && (!blocked || is_blocked(api, state, task))
            && (!unhealthy
                || has_health(TaskHealth::Unhealthy)
                || is_blocked(api, state, task)
                || changes::is_left_behind(state, task))
            && (!outdated || !changes::is_up_to_date(state, task))
    }))
}

/// Returns the state to report for a task, taking into account whether its worker is connected.
pub(crate) fn effective_state(api: &Context, state: &State, task: &Task) -> TaskState {
    let node_state = state.nodes().node(task.node).and_then(|node| api.node_state(state, node));
    state.flows().task_view(task, node_state, now_ms()).state
}

fn is_blocked(api: &Context, state: &State, task: &Task) -> bool {
    let node_state = || state.nodes().node(task.node).and_then(|node| api.node_state(state, node));
    delivery::may_have_data(state, task) && blockage::of_task(state, task, node_state(), now_ms()).is_some()
}

async fn show(api: Api, input: Input<1, ReadQuery>) -> Result<tasks::Task, Problem> {
    let site = input.extension::<Site>();
    let Input { path: [task], query, .. } = input;
    let state = site.view(api.read(query.consistency).await?);
    let task = state.flows().find_task(&state.nodes().resolve_task(&task)?)?;
    let mut description = describe(&api, &state, task);
    // These are asked for, not reported: they are then never stale, and cost no log entry.
    if matches!(
        effective_state(&api, &state, task),
        TaskState::Starting | TaskState::Running | TaskState::Paused | TaskState::Stopping
    ) {
        let sample = api.usage.processes(task.node, &task.id).await.unwrap_or_default();
        description.pid = sample.pid;
        description.containers = sample.containers.into_iter().map(convert::container).collect();
    }
    Ok(description)
}

async fn restart(api: Api, input: Input<1>) -> Result<TaskChanged, Problem> {
    commit_task_command(&api, input, Command::RestartTask).await
}

async fn stop(api: Api, input: Input<1>) -> Result<TaskChanged, Problem> {
    commit_task_command(&api, input, Command::StopTask).await
}

/// Commits a restart or stop command for one task, and returns the task as it is afterwards.
async fn commit_task_command(
    api: &Context,
    input: Input<1>,
    command: fn(TaskId) -> Command,
) -> Result<TaskChanged, Problem> {
    let site = input.extension::<Site>();
    let state = site.view(api.read(Consistency::Linearizable).await?);
    let task = state.nodes().resolve_task(&input.path[0])?;
    // The command itself reports a missing task, unless it repeats a request that has removed that task.
    if site.selector().is_some() {
        state.flows().find_task(&task)?;
    }
    api.group.propose_one(command(task.clone())).await?;
    let state = site.view(api.read_after_write().await);
    Ok(match state.flows().task(&task) {
        Some(task) => TaskChanged::Task(Box::new(describe(api, &state, task))),
        None => TaskChanged::Gone(TaskGone { task: task.0 }),
    })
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
    let view = state.flows().task_view(task, node_state, now_ms());
    let outdated = state.flows().resolver().outdated_secrets(task);
    let blocked = blockage::of_task(state, task, node_state, now_ms());
    let backlog = state.flows().backlog(task, node_state, now_ms());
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
        reason: view.reason.or_else(|| blocked.as_ref().map(|blocked| format!("blocked: {}", blocked.cause))),
        problem: None,
        waiting: waiting.map(verdicts::wait_reason),
        frozen: node.zip(state.flows().instance(&task.instance)).is_some_and(|(node, it)| it.freeze().matches(node)),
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
        source: state.flows().version_details(&task.app, task.running_version()).and_then(version_source),
        wanted_version: Some(task.version),
        specification: Some(task.spec()),
        change: task.change().map(describe_change),
        change_failure: state.flows().change_failure(task),
        verdict: Some(verdicts::verdict(state, task, view.state, view.since_ms)),
        rollout_stage: state.rollouts().stage(task).as_ref().map(verdicts::stage),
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
        phase: match change.phase {
            Phase::Downloading => ChangePhase::Downloading,
            Phase::Preparing => ChangePhase::Preparing,
            Phase::PrepareFailed => ChangePhase::PrepareFailed,
            Phase::Staged => ChangePhase::Staged,
            Phase::Due => ChangePhase::Due,
            Phase::AfterRun => ChangePhase::AfterRun,
            Phase::Switching => ChangePhase::Switching,
            Phase::RolledBack => ChangePhase::RolledBack,
        },
        reason: change.reason.as_ref().map(ToString::to_string),
        bytes: change.download.map(|download| download.bytes),
        size: change.download.map(|download| download.size),
        bytes_per_second: change.download.map(|download| download.bytes_per_second),
        opens: change.opens_ms,
    }
}

/// Describes the runs of a scheduled task. Returns `None` if the task has no schedule.
fn describe_schedule(state: &State, task: &Task) -> Option<TaskSchedule> {
    let schedule = state.flows().schedule_of(task)?;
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
        requested: task.run_request != 0,
        runs: status.runs,
        failures: status.failures,
        last_runs: status.results.into_iter().map(run).collect(),
    })
}
