//! The app sockets: an HTTP/1.1 server on a Unix socket for each task, through which the task uses the cluster.
//!
//! ```text
//! task ── curl --unix-socket "$LONGSHORE_SOCKET" http://app/v1/kv/greeting ──▶ socket ──▶ uplink ──▶ owner
//! ```
//!
//! Each task has its own socket, which only its app's Unix user can open, so there is no authentication. A task can
//! access only its app's keys, because the owner adds the app's prefix to every key. The worker also has a socket of
//! its own, for the user that runs it.

mod events;
mod image_claims;
mod key_cache;
mod labels;
mod listener;
mod local;
mod mailbox;
mod outbox;
mod run_state;
mod socket_dir;
mod topics;
mod uplink;

use crate::fence::WorkerName;
pub(crate) use image_claims::IMAGE_CLAIM_PATH;
use key_cache::KeyCache;
pub(crate) use labels::NodeLabels;
pub(crate) use listener::bind;
use local::LocalWorker;
pub(crate) use mailbox::{IntakeState, Mailbox, MailboxRegistration, RequestBody};
use outbox::TaskOutbox;
pub(crate) use outbox::{Outbox, OutboxOptions};
pub(crate) use run_state::Partitions;
use run_state::RunState;
pub(crate) use socket_dir::SocketDir;
use uplink::TaskStore;
pub(crate) use uplink::{CurrentSession, Uplink};

use crate::data_dir::create_traversable_dir;
use crate::status::Status;
use crate::users::AppUser;
use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use longshore_api::Events;
use longshore_api::socket::{self, StatusEvent, TaskIdentity};
use longshore_http::follow::StreamBuilder;
use longshore_http::{Endpoint, Input, Problem, Reply, Routes, Server, Socket, convert_rejection};
use longshore_spawn::TaskTracker;
use longshore_transport::{Budget, descriptors_for_api};
use longshore_wire::task::{TaskSpec, TaskStatus};
use longshore_wire::{Code, Failure, NodeId, ShortId};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Memory budget for the requests of all tasks on this worker. One task can use half of it.
const APP_SOCKETS_MEMORY_BYTES: usize = 32 * 1024 * 1024;

/// Memory budget for requests to the worker's own socket.
const LOCAL_SOCKET_MEMORY_BYTES: usize = 1024 * 1024;
const LOCAL_SOCKET_MAX_CONNECTIONS: usize = 16;

/// Opens the sockets of a worker's tasks, and holds the state that they share.
#[derive(Clone)]
pub(crate) struct Sockets {
    socket_dir: SocketDir,
    /// Sends the tasks' requests to the control node that owns this worker.
    uplink: Uplink,
    status: watch::Receiver<Status>,
    node: NodeId,
    name: WorkerName,
    tracker: TaskTracker,
    /// The memory budget that the requests on all app sockets share.
    budget: Budget,
    /// The queue through which running tasks receive requests for their app.
    mailbox: Mailbox,
    labels: Arc<NodeLabels>,
    /// Limits the number of tasks' requests that watch the cluster membership at the same time.
    membership_permits: Arc<Semaphore>,
    key_cache: Arc<KeyCache>,
    outbox: Arc<Outbox>,
    supervisor_wakeup: Arc<Notify>,
    /// The longest stop timeout that any task has set. `longshore drain` must wait that long.
    max_stop_timeout_ms: watch::Sender<Option<u64>>,
}

/// A listening socket. Dropping it stops the server and removes the socket file.
pub(crate) struct OpenSocket {
    path: PathBuf,
    _stop_on_drop: DropGuard,
}

/// The socket of one run of a task.
pub(crate) struct AppSocket {
    _open: OpenSocket,
    state: Arc<RunState>,
}

/// The state of the HTTP handlers of one app socket.
#[derive(Clone)]
struct AppState {
    /// Sends the task's requests to the control node that owns this worker.
    uplink: Uplink,
    status: watch::Receiver<Status>,
    /// Cancelled when the socket is closed.
    stop: CancellationToken,
    spec: Arc<TaskSpec>,
    node: NodeId,
    name: WorkerName,
    /// The short numeric id that the cluster has assigned to this worker, if it has one yet.
    short_id: Option<ShortId>,
    /// The queue through which running tasks receive requests for their app.
    mailbox: Mailbox,
    labels: Arc<NodeLabels>,
    /// Limits the number of requests on this worker that watch the cluster membership at the same time.
    membership_permits: Arc<Semaphore>,
    /// The state that the current run shares with the supervisor.
    run: Arc<RunState>,
}

impl Sockets {
    /// Creates the socket factory for the worker with this id and name. Opens no socket yet.
    pub(crate) fn new(
        socket_dir: SocketDir,
        uplink: Uplink,
        status: watch::Receiver<Status>,
        (node, name): (NodeId, WorkerName),
        data_dir: &Path,
        outbox: Arc<Outbox>,
        tracker: TaskTracker,
    ) -> Self {
        let key_cache = KeyCache::new(data_dir, tracker.clone());
        let supervisor_wakeup = Arc::default();
        let budget = Budget::new("the app sockets", APP_SOCKETS_MEMORY_BYTES);
        let mailbox = Mailbox::new(Arc::clone(&supervisor_wakeup));
        let labels = Arc::default();
        let membership_permits = Arc::new(Semaphore::new(events::MAX_MEMBERSHIP_READERS));
        let max_stop_timeout_ms = watch::Sender::default();
        Self {
            socket_dir,
            uplink,
            status,
            node,
            name,
            tracker,
            budget,
            mailbox,
            labels,
            membership_permits,
            key_cache,
            outbox,
            supervisor_wakeup,
            max_stop_timeout_ms,
        }
    }

    pub(crate) fn with_labels(self, labels: &Arc<NodeLabels>) -> Self {
        Self { labels: Arc::clone(labels), ..self }
    }

    pub(crate) const fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn labels(&self) -> &NodeLabels {
        &self.labels
    }

    pub(crate) const fn socket_dir(&self) -> &SocketDir {
        &self.socket_dir
    }

    /// Returns the client that sends requests to the control node that owns this worker.
    pub(crate) const fn uplink(&self) -> &Uplink {
        &self.uplink
    }

    /// Notified when a task changes state that the supervisor must act on.
    pub(crate) fn supervisor_wakeup(&self) -> Arc<Notify> {
        Arc::clone(&self.supervisor_wakeup)
    }

    pub(crate) fn outbox(&self) -> Arc<Outbox> {
        Arc::clone(&self.outbox)
    }

    /// The queue of requests for running tasks.
    pub(crate) fn mailbox(&self) -> Mailbox {
        self.mailbox.clone()
    }

    /// Opens a task's socket for its app's Unix user, or for the worker's user if `user` is `None`. The path is stable
    /// across worker restarts, because the task outlives the worker process.
    pub(crate) fn open<S>(
        &self,
        spec: &TaskSpec,
        partitions: Partitions,
        short_id: Option<ShortId>,
        user: Option<AppUser>,
        extra_routes: Routes<S>,
    ) -> io::Result<AppSocket> {
        create_traversable_dir(&self.socket_dir.task_dir(&spec.task))?;
        self.max_stop_timeout_ms.send_modify(|max| *max = spec.settings.stop_timeout_ms.max(*max));
        let state = Arc::new(RunState::new(partitions, self.supervisor_wakeup()));
        let path = self.socket_dir.app_socket_path(&spec.task);
        let socket = Socket::Unix(listener::bind(&path, user)?);
        let token = CancellationToken::new();
        let app = AppState {
            uplink: self.uplink.clone(),
            status: self.status.clone(),
            stop: token.clone(),
            spec: Arc::new(spec.clone()),
            node: self.node,
            name: self.name.clone(),
            short_id,
            mailbox: self.mailbox.clone(),
            labels: Arc::clone(&self.labels),
            membership_permits: Arc::clone(&self.membership_permits),
            run: Arc::clone(&state),
        };
        let server = Server {
            socket,
            router: router(app, self, extra_routes),
            budget: self.budget.clone(),
            max_connections: descriptors_for_api(),
            caller_name: Some(spec.task.to_string()),
        };
        self.tracker.spawn(server.serve(token.clone()));
        Ok(AppSocket { _open: OpenSocket { path, _stop_on_drop: token.drop_guard() }, state })
    }

    /// Opens the worker's own socket, and serves it until `stop` is cancelled.
    pub(crate) fn open_local<S>(
        &self,
        extra_routes: Routes<S>,
        tasks: watch::Receiver<Vec<TaskStatus>>,
        stop: &CancellationToken,
    ) -> Option<OpenSocket> {
        let path = self.socket_dir.worker_socket_path();
        let log_error = |error: &io::Error| {
            tracing::warn!(%error, "cannot create the worker's socket; `longshore local` and `drain` will not work on this machine");
        };
        let listener = listener::bind(&path, None).inspect_err(log_error).ok()?;
        let worker = LocalWorker {
            node: self.node,
            name: self.name.clone(),
            uplink: self.uplink.clone(),
            status: self.status.clone(),
            tasks,
            max_stop_timeout_ms: self.max_stop_timeout_ms.subscribe(),
        };
        let server = Server {
            socket: Socket::Unix(listener),
            router: local::router(worker, extra_routes),
            budget: Budget::new("the worker's socket", LOCAL_SOCKET_MEMORY_BYTES),
            max_connections: LOCAL_SOCKET_MAX_CONNECTIONS,
            caller_name: Some("local".to_owned()),
        };
        let token = stop.child_token();
        self.tracker.spawn(server.serve(token.clone()));
        Some(OpenSocket { path, _stop_on_drop: token.drop_guard() })
    }
}

impl OpenSocket {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl AppSocket {
    pub(crate) fn state(&self) -> &RunState {
        &self.state
    }
}

impl Drop for OpenSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

fn router<S>(app: AppState, sockets: &Sockets, extra_routes: Routes<S>) -> Router {
    let store = TaskStore::new(app.uplink.clone(), &app.spec, Arc::clone(&sockets.key_cache), &app.labels);
    let outbox = TaskOutbox::new(sockets.outbox(), Arc::clone(&app.spec));
    let shared = Arc::new(app.clone());
    let uplink = app.uplink.clone();
    let not_found = Failure::new(Code::NotFound, "no such path in the app socket's HTTP API");
    Routes::new(app.clone())
        .with_openapi()
        .add(socket::SELF, get_self)
        .add(socket::STATUS, watch_status)
        .with(mailbox::routes)
        .with(run_state::routes)
        .merge(events::routes(app.clone()))
        .merge(longshore_http::kv::watch::remote_route(store.clone(), app.stop.clone()))
        .merge(longshore_http::topics::routes(topics::TaskTopics::new(store.clone(), outbox), app.stop.clone()))
        .merge(longshore_http::kv::routes(store))
        .merge(extra_routes)
        .finish(move |endpoint, request| serve(Arc::clone(&shared), endpoint, request))
        .fallback(async move || with_index_header(&uplink, Problem::from(not_found).into_response()))
        .method_not_allowed_fallback(async move || {
            with_index_header(&app.uplink, Problem::method_not_allowed().into_response())
        })
}

/// Serves one request. This is not middleware, because axum clones the state of all inner layers at each layer.
async fn serve(app: Arc<AppState>, endpoint: Endpoint, request: Request) -> Response {
    let response = match run_state::parse_fence(&app, request.headers()) {
        Ok(fence) => run_state::FENCE.scope(fence, endpoint.call(request)).await,
        Err(problem) => problem.into_response(),
    };
    with_index_header(&app.uplink, convert_rejection(response).await)
}

/// Adds the Raft log index to a response. A client needs it to make a write safe to retry.
fn with_index_header(uplink: &Uplink, mut response: Response) -> Response {
    response.headers_mut().insert(longshore_http::INDEX, uplink.log_index().into());
    response
}

/// Handles `GET /v1/self`: returns the calling task's identity.
async fn get_self(State(app): State<AppState>, _: Input<0>) -> Result<TaskIdentity, Problem> {
    let spec = &app.spec;
    Ok(TaskIdentity {
        node: app.name.to_string(),
        node_id: app.node.to_string(),
        short_id: app.short_id.map(|id| id.0),
        app: spec.app.clone(),
        version: spec.version,
        flow: spec.flow.clone(),
        instance: spec.instance.clone(),
        task: spec.task.to_string(),
        args: spec.args.clone(),
        lease: spec.revision,
        topic: spec.topic.clone(),
        partitions: app.run.partitions.borrow().held.clone(),
        connected: app.uplink.is_connected(),
        labels: app.labels.merged().to_string(),
    })
}

/// Streams the worker's lifecycle state to a task, initially and after every change.
async fn watch_status(State(app): State<AppState>, _: Input<0>) -> Result<Reply<Events<StatusEvent>>, Problem> {
    let to_event = |status: &Status| StatusEvent { state: status.state.to_string() };
    Ok(Reply::stream(StreamBuilder::events(&app.stop).latest("status", app.status, to_event)))
}

#[cfg(test)]
mod tests;
