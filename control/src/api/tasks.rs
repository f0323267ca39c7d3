//! `/v1/tasks`: the tasks, and where they run.

use super::read::Freshness;
use super::{Answer, Api, Context};
use crate::clock::now_ms;
use axum::extract::{Path, Query};
use axum::response::IntoResponse;
use longshore_state::{Command, State, Task};
use longshore_wire::kv::Consistency;
use longshore_wire::{Code, Failure, TaskId};
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
        .untyped("POST /v1/tasks/{task}/restart", longshore_api::Access::Operate, restart)
        .untyped("POST /v1/tasks/{task}/stop", longshore_api::Access::Operate, stop)
        .untyped("GET /v1/tasks", longshore_api::Access::Read, list)
        .untyped("GET /v1/tasks/{task}", longshore_api::Access::Read, show)
}

/// Query of the list.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ListQuery {
    instance: Option<String>,
    node: Option<String>,
    #[serde(default)]
    consistency: Consistency,
}

pub(super) async fn list(api: Api, Query(query): Query<ListQuery>) -> Answer {
    let ListQuery { instance, node, consistency } = query;
    let state = api.read(consistency).await?;
    let node = node.map(|node| state.find_node(&node).map(|node| node.id)).transpose()?;
    let fits = |task: &&Task| {
        node.is_none_or(|node| task.node == node) && instance.as_ref().is_none_or(|instance| task.instance == *instance)
    };
    Ok(axum::Json(api.tasks(&state, state.tasks().filter(fits))).into_response())
}

pub(super) async fn show(api: Api, Path(task): Path<String>, Query(query): Query<Freshness>) -> Answer {
    let state = api.read(query.consistency).await?;
    let task = find(&state, &task)?;
    Ok(axum::Json(api.task(&state, task)).into_response())
}

fn find<'a>(state: &'a State, task: &str) -> Result<&'a Task, Failure> {
    let task = TaskId(task.to_owned());
    let missing = || Failure::new(Code::NotFound, format!("there is no task '{task}'; see `longshore task list`"));
    state.task(&task).ok_or_else(missing)
}

pub(super) async fn restart(api: Api, Path(task): Path<TaskId>) -> Answer {
    change(&api, &task, Command::RestartTask(task.clone())).await
}

pub(super) async fn stop(api: Api, Path(task): Path<TaskId>) -> Answer {
    change(&api, &task, Command::StopTask(task.clone())).await
}

async fn change(api: &Context, task: &TaskId, command: Command) -> Answer {
    api.group.propose_one(command).await?;
    let state = api.read_after_write().await;
    let answer = state.task(task).map_or_else(|| json!({"task": task}), |task| api.task(&state, task));
    Ok(axum::Json(answer).into_response())
}

impl Context {
    /// Tasks as scripts see them, by instance and worker.
    pub(super) fn tasks<'a>(&self, state: &State, tasks: impl Iterator<Item = &'a Task>) -> Vec<Value> {
        let mut tasks: Vec<&Task> = tasks.collect();
        let name = |task: &Task| state.node(task.node).map(|node| &node.name);
        tasks.sort_by(|a, b| (&a.instance, name(a)).cmp(&(&b.instance, name(b))));
        tasks.into_iter().map(|task| self.task(state, task)).collect()
    }

    fn task(&self, state: &State, task: &Task) -> Value {
        let node = state.node(task.node);
        let node_state = node.and_then(|node| self.node_state(state, node));
        let status = task.current();
        let view = state.task_view(task, node_state, now_ms());
        json!({
            "task": task.id,
            "instance": task.instance,
            "node": task.node,
            "node_name": node.map(|node| &node.name),
            "node_state": node_state,
            "state": view.state,
            "since": view.since_ms,
            "reason": view.reason,
            "data_note": task.data_note,
            "restarts": status.map_or(0, |status| status.restarts),
            "exit_code": status.and_then(|status| status.exit_code),
            "message": status.and_then(|status| status.message.clone()),
            "version": task.version,
            "partitions": task.partitions.keys().collect::<Vec<_>>(),
            "lease": task.exclusive.then_some(task.revision),
            "assigned": task.assigned,
        })
    }
}
