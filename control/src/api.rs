//! The HTTP API: JSON routes under `/v1`, served by every control node.
//!
//! `longshore_api` declares the routes, and each module in `routes` registers the handlers for one resource.
//!
//! Reads are linearizable unless `?consistency=local` is given; `/v1/cluster` always returns this node's local view.
//! Any node accepts writes and forwards them to the leader. Every error is `application/problem+json`.
//!
//! A handler parses the request, calls a lower module, and encodes the response. It contains no cluster logic.

mod middleware;
mod routes;
mod serve;
mod views;

pub(crate) use middleware::readers::EventReaders;
pub(crate) use routes::dashboard::Dashboard;
pub(crate) use routes::metrics::{ApiMetrics, RequestMetrics};
pub(crate) use routes::watch::LargeEventCache;
pub use serve::ApiError;
pub(crate) use serve::ApiListener;

use crate::consensus::Group;
use crate::lifecycle::Lifecycle;
use crate::login::Providers;
use crate::peers::Peers;
use crate::problems::Problems;
use crate::resources::blobs::{Blobs, Replication};
use crate::resources::files::Files;
use crate::resources::kv::Kv;
use crate::resources::snapshot_schedule::Schedule;
use crate::resources::topics::Topics;
use crate::resources::upgrade::ControlUpgrader;
use crate::secret_keys::SecretKeys;
use crate::services::Services;
use crate::sessions::{CredentialUsage, WorkerDialer};
use crate::workers::{FanOut, Logs, Proxies, UsageCollector, WorkerRequests, WorkerRouter};
use axum::Router;
use axum::extract::Request;
use axum::response::IntoResponse as _;
use longshore_api::Access;
use longshore_http::Problem;
use longshore_wire::{Code, Failure, NodeId};
use middleware::access::{self, AccessRule};
use middleware::idempotency;
use prometheus_client::registry::Registry;
use std::sync::Arc;

/// State shared by all handlers.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) node_id: NodeId,
    pub(crate) cluster_name: String,
    /// This node's handle to the Raft group, through which handlers read and change the replicated state.
    pub(crate) group: Group,
    /// The sessions with other control nodes.
    pub(crate) peers: Peers,
    /// The proxies that manage the workers that this node owns.
    pub(crate) proxies: Proxies,
    /// Routes requests and streams to a worker through the control node that owns it.
    pub(crate) router: WorkerRouter,
    /// Sends one request to many workers.
    pub(crate) fan_out: FanOut,
    /// Sends one request to one worker.
    pub(crate) worker_requests: WorkerRequests,
    /// Reads task logs from workers.
    pub(crate) logs: Logs,
    /// Asks workers for the resource usage of tasks.
    pub(crate) usage: UsageCollector,
    /// Serves reads and writes of the key-value store.
    pub(crate) kv: Kv,
    /// Serves appends to topics and reads of their records.
    pub(crate) topics: Topics,
    /// The app archives stored on this node.
    pub(crate) blobs: Blobs,
    /// Copies app archives between control nodes.
    pub(crate) replication: Arc<Replication>,
    /// Uploaded files that are cached on this node for workers to download.
    pub(crate) files: Files,
    /// The encryption keys for app secrets that this node holds.
    pub(crate) secret_keys: SecretKeys,
    /// Connects callers to services, and gathers how tasks use them.
    pub(crate) services: Services,
    /// Upgrades the binaries of control nodes.
    pub(crate) control_upgrader: ControlUpgrader,
    /// Connects to workers that listen for control nodes.
    pub(crate) dialer: WorkerDialer,
    /// Reports which credentials are in use, and rotates and revokes them.
    pub(crate) credential_usage: CredentialUsage,
    /// The dashboard's base URL and unused sign-in links.
    pub(crate) dashboard: Dashboard,
    /// The identity providers whose ID tokens are exchanged for tokens.
    pub(crate) login: Providers,
    pub(crate) problems: Problems,
    pub(crate) request_metrics: RequestMetrics,
    /// Limits the number of concurrent event streams.
    pub(crate) event_readers: EventReaders,
    /// Shares the encoding of the latest large key change among watches.
    pub(crate) large_event_cache: LargeEventCache,
    /// The registry that holds the metrics of all modules.
    pub(crate) metrics: Registry,
    /// The schedule on which this node saves snapshots.
    pub(crate) snapshot_schedule: Schedule,
    /// Spawns background tasks and signals the node's shutdown.
    pub(crate) lifecycle: Lifecycle,
}

/// The axum extractor through which a handler receives the shared `Context`.
type Api = axum::extract::State<Arc<Context>>;
/// The API's route table, whose handlers share a `Context`.
type Routes = longshore_http::Routes<Arc<Context>>;

/// Builds the router for a listener whose requests are authorized as `auth_mode` specifies.
pub(crate) fn router(context: Arc<Context>, auth_mode: access::AuthMode) -> Router {
    let routes = routes::all(&context);
    // Requests that match no route are authorized too, before they get their error.
    let error_handler = |problem: fn() -> Problem| {
        let context = Arc::clone(&context);
        move |request: Request| async move {
            let access = if request.method().is_safe() { Access::Read } else { Access::Operate };
            access::authorize_and_run(
                (&context, auth_mode, AccessRule { access, allows_site_tokens: true }),
                request,
                |_| async { problem().into_response() },
            )
            .await
        }
    };
    let not_found = error_handler(|| Failure::new(Code::NotFound, "API path not found").into());
    let method_not_allowed = error_handler(Problem::method_not_allowed);
    let router = routes.finish(move |endpoint, request| {
        let context = Arc::clone(&context);
        async move {
            access::authorize_and_run(
                (&context, auth_mode, AccessRule::for_route(endpoint.spec)),
                request,
                |request| async { idempotency::serve(&context, endpoint, request).await.into_response() },
            )
            .await
        }
    });
    let public_files = (auth_mode != access::AuthMode::Relayed).then(routes::dashboard::files::router);
    router.merge(public_files.unwrap_or_default()).fallback(not_found).method_not_allowed_fallback(method_not_allowed)
}
