//! `/v1/tasks`: lists, describes, restarts and stops tasks.

use crate::api::middleware::site::Site;
use crate::api::views::interruptions::Interruptions;
use crate::api::views::read::{parse_selector, scan};
use crate::api::views::tasks::{describe, effective_state, filter_by_instance_and_node, health, sorted};
use crate::api::views::{changes, delivery, status, summary};
use crate::api::{Api, Context, Routes};
use crate::clock::now_ms;
use longshore_api::tasks::{self, TaskChanged, TaskGone, TaskHealth, TaskQuery, TaskSummaryQuery};
use longshore_api::{Consent, Consents, Consistency, Danger, Json, ReadQuery, Summary};
use longshore_http::{Input, Problem, Reply, convert, paginate};
use longshore_problems::blockage;
use longshore_state::{Command, Selector, State, Task};
use longshore_wire::TaskId;
use longshore_wire::task::TaskState;
use std::borrow::Cow;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(tasks::LIST, list)
        .add(tasks::SUMMARY, summary)
        .add(tasks::SHOW, show)
        .add(tasks::RESTART, |api, input| interrupt(api, input.consents(), input, Command::RestartTask))
        .add(tasks::FORCE_RESTART, |api, input| {
            interrupt(api, input.consents().with(Consent::Force, true), input, Command::RestartTask)
        })
        .add(tasks::STOP, |api, input| interrupt(api, input.consents(), input, Command::StopTask))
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
        version,
        canary,
        problems,
        limit,
        after,
        consistency,
    } = input.query;
    let state = site.view(api.read(consistency).await?);
    let scan = status::scan_if(problems, &api, &state).await?;
    let problem = |task| scan.as_ref()?.worst_of_task(task).map(status::describe_worst);
    let filter = StatusFilter { selector, states, unhealthy, outdated, blocked, health };
    let tasks = filter_by_instance_and_node(&state, instance, node)?
        .filter(|task| version.is_none_or(|version| task.running_version() == version))
        .filter(|task| !canary || state.rollouts().is_canary(task));
    let tasks = filter_by_status(&api, &state, tasks, filter)?;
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
    let mut counted = summary::count(tasks.iter().map(|task| (group_key(task), states.then(|| state_of(task)))));
    for (task, worst) in tasks.iter().filter_map(|task| Some((task, scan.as_ref()?.worst_of_task(task)?))) {
        let shown = if is_blocked(&api, &state, task) { "blocked".to_owned() } else { state_of(task).to_string() };
        status::count_affected(counted.affected.entry(group_key(task).into_owned()).or_default(), worst, &shown);
    }
    if states {
        for task in tasks.iter().filter(|task| is_blocked(&api, &state, task)) {
            *counted.blocked.entry(group_key(task).into_owned()).or_default() += 1;
        }
        for task in tasks.iter().filter(|task| changes::is_left_behind(&state, task)) {
            *counted.problems.entry(group_key(task).into_owned()).or_default() += 1;
        }
    }
    let unhealthy = tasks.iter().filter(|task| needs_attention(&api, &state, task)).map(|task| group_key(task));
    summary::limit(counted, limit, unhealthy)
}

/// The query parameters that select tasks by their worker and status.
struct StatusFilter {
    selector: Option<String>,
    /// Comma-separated task states.
    states: Option<String>,
    /// Selects only tasks that are down, unhealthy or blocked, on which a change has failed, or that are stuck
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
    let selector = selector.map(|text| parse_selector(&text)).transpose()?;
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
            && (!unhealthy || needs_attention(api, state, task))
            && (!outdated || !changes::is_up_to_date(state, task))
    }))
}

fn needs_attention(api: &Context, state: &State, task: &Task) -> bool {
    let node_state = state.nodes().node(task.node).and_then(|node| api.node_state(state, node));
    let (view, condition) = state.flows().condition(task, node_state, (now_ms(), 0));
    (task.should_run() && condition.outage().is_some())
        || health(task, view.state) == Some(TaskHealth::Unhealthy)
        || is_blocked(api, state, task)
        || changes::is_left_behind(state, task)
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
    description.interruptions = scan(|| Interruptions::of_stop(&state, &[task])).on(task.node);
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

/// Commits a restart or stop command for one task, and returns the task as it is afterwards.
async fn interrupt(
    api: Api,
    consents: Consents,
    input: Input<1>,
    command: fn(TaskId) -> Command,
) -> Result<TaskChanged, Problem> {
    let site = input.extension::<Site>();
    let before = site.view(api.read(Consistency::Linearizable).await?);
    let task = before.nodes().resolve_task(&input.path[0])?;
    // The command itself reports a missing task, unless it repeats a request that has removed that task.
    if site.selector().is_some() {
        before.flows().find_task(&task)?;
    }
    let command = command(task.clone());
    let mut interruptions = Vec::new();
    if let Some(task) = before.flows().task(&task) {
        if matches!(command, Command::RestartTask(_)) {
            api.worker_requests.check_floor(task.node)?;
        }
        let mut effects = scan(|| Interruptions::of_stop(&before, &[task]));
        if let (Command::RestartTask(id), Some(reason)) = (&command, before.flows().restart_obstacle(task)) {
            let text = format!("the task '{id}' would not start again, because {reason}");
            effects.dangers.push(Danger::new(Consent::Force, text));
        }
        interruptions = effects.on(task.node);
        consents.check(effects.dangers)?;
    }
    api.group.propose_one(command).await?;
    let state = site.view(api.read_after_write().await);
    Ok(match state.flows().task(&task) {
        Some(task) => TaskChanged::Task(Box::new(tasks::Task { interruptions, ..describe(&api, &state, task) })),
        None => TaskChanged::Gone(TaskGone { task: task.0 }),
    })
}
