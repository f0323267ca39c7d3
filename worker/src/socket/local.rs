//! The worker's own socket, for the user that runs it: what the worker does, and a way to drain it before its machine goes away.

use super::uplink::Uplink;
use crate::status::Status;
use axum::Router;
use axum::extract::{Query, State};
use axum::middleware::map_response;
use axum::routing::get;
use longshore_http::{Problem, problem_from};
use longshore_wire::drain::DrainStatus;
use longshore_wire::task::{NodeState, TaskStatus};
use longshore_wire::worker::Drain;
use longshore_wire::{Code, Failure, NodeId, TaskId, class, decode, encode};
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Time for the owner to confirm a drain. The caller asks again until its own deadline.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// What the handlers know.
#[derive(Clone)]
pub(super) struct LocalWorker {
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) uplink: Uplink,
    pub(super) status: watch::Receiver<Status>,
    pub(super) tasks: watch::Receiver<Vec<TaskStatus>>,
}

/// Query of a drain.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Deadline {
    /// How long the tasks may take to end.
    deadline_ms: Option<u64>,
}

pub(super) fn router(worker: LocalWorker) -> Router {
    Router::new()
        .route("/v1/worker", get(describe))
        .route("/v1/worker/drain", get(drain_status).post(drain))
        .fallback(async || Problem::from(Failure::new(Code::NotFound, "the worker's socket has no such path")))
        .method_not_allowed_fallback(async || Problem::method_not_allowed())
        .layer(map_response(problem_from))
        .with_state(worker)
}

async fn describe(State(worker): State<LocalWorker>) -> axum::Json<Value> {
    axum::Json(worker.describe())
}

async fn drain(
    State(worker): State<LocalWorker>,
    Query(Deadline { deadline_ms }): Query<Deadline>,
) -> Result<axum::Json<Value>, Problem> {
    worker.uplink.ask(class::DRAIN, encode(&Drain { grace_ms: deadline_ms })).await?;
    Ok(drain_status(State(worker)).await)
}

/// The worker, and whether the cluster has committed its drain: `null` if the owner's release cannot tell.
async fn drain_status(State(worker): State<LocalWorker>) -> axum::Json<Value> {
    let mut answer = worker.describe();
    let mut status = Some(DrainStatus::default());
    if answer["state"] == "stopped" {
        match timeout(CONFIRM_TIMEOUT, worker.uplink.ask(class::DRAIN_STATUS, Vec::new())).await {
            Ok(Ok(reply)) => status = decode(&reply).ok(),
            Ok(Err(failure)) if failure.code == Code::Unsupported => status = None,
            Ok(Err(_)) | Err(_) => (),
        }
    }
    answer["committed"] = json!(status.as_ref().map(|status| status.committed));
    answer["stranded"] = json!(status.unwrap_or_default().stranded);
    axum::Json(answer)
}

impl LocalWorker {
    fn describe(&self) -> Value {
        let tasks: Vec<TaskId> = self.tasks.borrow().iter().map(|task| task.task.clone()).collect();
        let state: NodeState = self.status.borrow().reported(!tasks.is_empty());
        json!({
            "id": self.node,
            "name": self.name,
            "state": state,
            "connected": self.uplink.is_connected(),
            "tasks": tasks,
        })
    }
}
