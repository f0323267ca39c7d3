//! The worker's own socket, for the user that runs it. It reports the worker's status, and can drain the worker before
//! its machine shuts down.

use super::image_claims::{self, IMAGE_CLAIM_PATH};
use super::uplink::Uplink;
use crate::fence::WorkerName;
use crate::status::Status;
use axum::extract::State;
use axum::middleware::map_response;
use axum::routing::post;
use axum::{Json, Router};
use longshore_api::nodes::{self, DrainProgress, DrainQuery, NodeState};
use longshore_http::{Input, Problem, Routes, convert, convert_rejection};
use longshore_wire::drain::DrainStatus;
use longshore_wire::task::TaskStatus;
use longshore_wire::worker::Drain;
use longshore_wire::{Code, Failure, NodeId, class, decode, encode};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Timeout for the owner to confirm a drain. The client keeps polling until its own deadline.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the HTTP handlers of the worker's own socket.
#[derive(Clone)]
pub(super) struct LocalWorker {
    pub(super) node: NodeId,
    pub(super) name: WorkerName,
    /// Sends requests to the control node that owns this worker.
    pub(super) uplink: Uplink,
    pub(super) status: watch::Receiver<Status>,
    pub(super) tasks: watch::Receiver<Vec<TaskStatus>>,
    /// The longest stop timeout that any task has set, which a drain must wait for.
    pub(super) max_stop_timeout_ms: watch::Receiver<Option<u64>>,
}

pub(super) fn router<S>(worker: LocalWorker, extra_routes: Routes<S>) -> Router {
    let uplink = worker.uplink.clone();
    Routes::new(worker)
        .add(nodes::WORKER, get_worker)
        .add(nodes::DRAIN, drain)
        .add(nodes::DRAIN_PROGRESS, |State(worker), _| drain_progress(worker))
        .merge(extra_routes)
        .finish(|endpoint, request| endpoint.call(request))
        .route(IMAGE_CLAIM_PATH, post(move |Json(claim)| image_claims::relay(uplink, claim)))
        .fallback(async || Problem::from(Failure::new(Code::NotFound, "no such path in the worker socket's HTTP API")))
        .method_not_allowed_fallback(async || Problem::method_not_allowed())
        .layer(map_response(convert_rejection))
}

async fn get_worker(State(worker): State<LocalWorker>, _: Input<0>) -> Result<nodes::LocalWorker, Problem> {
    Ok(worker.describe())
}

/// Handles a drain request: asks the owner to drain this worker, and returns the progress of the drain.
async fn drain(State(worker): State<LocalWorker>, input: Input<0, DrainQuery>) -> Result<DrainProgress, Problem> {
    let reply = worker.uplink.request_once(class::DRAIN, encode(&Drain { grace_ms: input.query.deadline_ms })).await?;
    Ok(DrainProgress { failed_jobs: decode(&reply).unwrap_or_default(), ..drain_progress(worker).await? })
}

/// Returns the worker's status, and whether the cluster has committed its drain.
async fn drain_progress(worker: LocalWorker) -> Result<DrainProgress, Problem> {
    let description = worker.describe();
    let mut status = DrainStatus::default();
    // Without a reply the drain counts as uncommitted, and the caller asks again.
    if description.state == NodeState::Stopped
        && let Ok(Ok(reply)) =
            timeout(CONFIRM_TIMEOUT, worker.uplink.request_once(class::DRAIN_STATUS, Vec::new())).await
    {
        status = decode(&reply).unwrap_or_default();
    }
    let committed = Some(status.committed);
    let stranded = Some(status.stranded.into_iter().map(convert::stranded).collect());
    Ok(DrainProgress {
        worker: description,
        committed,
        stranded,
        failed_jobs: Vec::new(),
        stop_timeout_ms: *worker.max_stop_timeout_ms.borrow(),
    })
}

impl LocalWorker {
    /// Builds the API description of this worker and its tasks.
    fn describe(&self) -> nodes::LocalWorker {
        let tasks: Vec<String> = self.tasks.borrow().iter().map(|task| task.task.to_string()).collect();
        let state = convert::node_state(self.status.borrow().reported_state(!tasks.is_empty()));
        let connected = self.uplink.is_connected();
        nodes::LocalWorker { id: self.node.to_string(), name: self.name.to_string(), state, connected, tasks }
    }
}
