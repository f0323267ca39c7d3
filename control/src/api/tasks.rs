//! `/v1/tasks`: the tasks, where they run, and their output.

use super::read::Freshness;
use super::{Answer, Api, Context};
use crate::clock::now_ms;
use crate::workers::Hop;
use axum::body::Body;
use axum::extract::{Path, Query};
use axum::http::header;
use axum::response::IntoResponse;
use bytes::{Bytes, BytesMut};
use futures_util::stream;
use longshore_http::Problem;
use longshore_state::{Command, State, Task};
use longshore_transport::{Stream, failure_of};
use longshore_wire::kv::Consistency;
use longshore_wire::worker::LogRequest;
use longshore_wire::{Code, Failure, TaskId, class, encode};
use serde::Deserialize;
use serde_json::{Value, json};
use std::io;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio_util::sync::CancellationToken;

/// Time to wait for the first bytes. A refusal of the worker normally arrives within it, and becomes an error status instead of
/// a broken body.
const FIRST: Duration = Duration::from_secs(2);
/// Bytes of output that are read at a time.
const CHUNK: usize = 32 * 1024;

/// Query of the list.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ListQuery {
    instance: Option<String>,
    node: Option<String>,
    #[serde(default)]
    consistency: Consistency,
}

/// Query of the output.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LogQuery {
    follow: Option<String>,
    tail: Option<u64>,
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

pub(super) async fn logs(api: Api, Path(task): Path<String>, Query(query): Query<LogQuery>) -> Answer {
    let LogQuery { follow, tail } = query;
    let follow = match follow.as_deref() {
        None | Some("false" | "0") => false,
        Some("" | "true" | "1") => true,
        Some(other) => return Err(Problem::invalid(format!("follow: '{other}' is neither true nor false"))),
    };
    // What this node knows is enough to find the worker, and there may be no majority.
    let mut state = api.group.state();
    if find(&state, &task).is_err() {
        state = api.read(Consistency::Linearizable).await?;
    }
    let task = find(&state, &task)?;
    let request = LogRequest { task: task.id.clone(), tail, follow, run: None };
    let mut stream = api.router.open(task.node, class::LOGS, encode(&request), Hop::Allowed).await?;
    let mut first = BytesMut::with_capacity(CHUNK);
    if let Ok(Err(error)) = tokio::time::timeout(FIRST, stream.read_buf(&mut first)).await {
        let broken = || Failure::new(Code::Unavailable, format!("the task's output cannot be read: {error}"));
        return Err(failure_of(&error).cloned().unwrap_or_else(broken).into());
    }
    let body = Body::from_stream(output(first.freeze(), stream, api.lifecycle.stop_token().clone()));
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

/// The bytes that are read already, then the rest, until it ends, fails, or the node stops.
fn output(
    first: Bytes,
    stream: Stream,
    stop: CancellationToken,
) -> impl futures_util::Stream<Item = io::Result<Bytes>> + Send {
    let head = stream::iter((!first.is_empty()).then_some(Ok(first)));
    let rest = stream::try_unfold((stream, stop), |(mut stream, stop)| async move {
        let mut chunk = BytesMut::with_capacity(CHUNK);
        let read = tokio::select! {
            biased;
            () = stop.cancelled() => Err(io::Error::other("this control node is stopping")),
            read = stream.read_buf(&mut chunk) => read,
        };
        Ok((read? > 0).then(|| (chunk.freeze(), (stream, stop))))
    });
    futures_util::StreamExt::chain(head, rest)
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
