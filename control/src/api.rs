//! The HTTP API: `/v1`, JSON, any control node answers.
//!
//! | path | methods |
//! |---|---|
//! | `/v1/cluster`, `/v1/cluster/voters` | GET; GET, PUT `{voters}` |
//! | `/v1/cluster/leave` | POST: removes this node from the cluster permanently, and stops it |
//! | `/v1/events?after=&follow=` | GET: server-sent events; `Last-Event-ID` |
//! | `/v1/nodes?where=` | GET, PATCH `{state, deadline_ms, labels}` |
//! | `/v1/nodes/N`, `/v1/nodes/N/request` | GET, PATCH, DELETE `?force=`; POST `{class, body, timeout_ms}` |
//! | `/v1/requests`, `/v1/exec` | POST `{where, nodes, batch, timeout, app, name, task, body}`; `{…, command}`: a line for each answer |
//! | `/v1/files` | PUT (a file), POST `{where, nodes, batch, timeout, to, name, size, mode, sha256, holder, rate, total_rate}` |
//! | `/v1/upgrades` | POST `{nodes, sha256, size, holder}`, then `{nodes, sha256, start}`: a line for each answer |
//! | `/v1/nodes/N/streams` | POST with `Upgrade: longshore/1`: a session for streams to one worker |
//! | `/v1/nodes/connect` | POST `{uri}`: this node dials a worker that listens |
//! | `/v1/apps`, `/v1/apps/A`, `/v1/apps/A/flows/F` | GET, PUT (a tar); GET, DELETE; POST `{instance, args, on, where, when_lost, paused, dry_run}` |
//! | `/v1/instances`, `/v1/instances/I`, `/v1/instances/I/stop`, `…/pause`, `…/resume` | GET; GET; POST |
//! | `/v1/instances/I/upgrade`, `…/rollback` | POST `{to, batch, max_failures, deadline_ms}` |
//! | `/v1/tasks/T/restart`, `…/stop` | POST |
//! | `/v1/tasks?instance=&node=`, `/v1/tasks/T` | GET |
//! | `/v1/tasks/T/logs`, `/v1/instances/I/logs`, both `?follow=&tail=&run=&where=&format=` | GET |
//! | `/v1/credentials`, `/v1/credentials/C`, `/v1/credentials/C/rotate`, `…/finish?force=`, `…/revoke` | GET, POST `{verifier, node}`; GET; POST `{verifier}`; POST |
//! | `/v1/tokens`, `/v1/tokens/T` | GET, POST `{name, scope, expires_in_ms, uses}`; DELETE |
//! | `/v1/kv?prefix=&after=&limit=`, `/v1/kv/KEY?lease=` | GET; GET, PUT, DELETE (raw bodies) |
//! | `/v1/kv/watch?prefix=&from=`, `/v1/kv/txn` | GET (server-sent events); POST `{if, then, else}` |
//! | `/v1/leases`, `/v1/leases/L`, `/v1/leases/L/keep` | GET, POST `{ttl_ms}`; GET, DELETE; POST |
//! | `/v1/cluster/limits` | GET, PUT `{quota, write_limit, worker_limit}` |
//! | `/v1/snapshot` | GET: the whole state as one checked file |
//! | `/livez`, `/readyz?verbose`, `/metrics` | GET |
//!
//! Reads are linearizable unless `?consistency=local` is given; `/v1/cluster` always shows what this node knows. Any node takes a
//! write and forwards it to the leader. Every error is `application/problem+json`.
//!
//! A handler parses, calls a service, and prints. It decides nothing.

mod access;
mod apps;
mod browsers;
mod cluster;
mod credentials;
mod events;
mod health;
mod instances;
mod leases;
mod logs;
mod metrics;
mod nodes;
mod read;
mod requests;
mod serve;
mod snapshot;
mod streams;
mod tasks;
mod tokens;
mod watch;

pub(crate) use events::Readers;
pub(crate) use metrics::{ApiMetrics, RequestCounts};
pub use serve::ApiError;
pub(crate) use serve::ApiListener;
pub(crate) use watch::LargeEvent;

use crate::consensus::Group;
use crate::lifecycle::Lifecycle;
use crate::peers::Peers;
use crate::services::blobs::{Blobs, Replication};
use crate::services::files::Files;
use crate::services::kv::Kv;
use crate::services::snapshot_schedule::Schedule;
use crate::services::upgrade::ControlPrograms;
use crate::sessions::{CredentialUsage, WorkerDialler};
use crate::workers::{FanOut, Logs, Proxies, WorkerRouter};
use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::{get, post, put};
use longshore_http::{Problem, whole_body};
use longshore_wire::{Code, Failure, NodeId};
use prometheus_client::registry::Registry;
use std::sync::Arc;

/// Largest JSON body, in bytes. Archives, values and transactions have limits of their own.
const MAX_BODY: usize = 1024 * 1024;

/// The services that the handlers call.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) me: NodeId,
    pub(crate) cluster: String,
    pub(crate) group: Group,
    pub(crate) peers: Peers,
    pub(crate) proxies: Proxies,
    pub(crate) router: WorkerRouter,
    pub(crate) fan_out: FanOut,
    pub(crate) logs: Logs,
    pub(crate) kv: Kv,
    pub(crate) blobs: Blobs,
    pub(crate) replication: Arc<Replication>,
    pub(crate) files: Files,
    pub(crate) programs: ControlPrograms,
    pub(crate) dialler: WorkerDialler,
    pub(crate) credentials: CredentialUsage,
    pub(crate) request_counts: RequestCounts,
    pub(crate) readers: Readers,
    pub(crate) large_event: LargeEvent,
    /// The metrics of all rooms.
    pub(crate) metrics: Registry,
    pub(crate) schedule: Schedule,
    pub(crate) lifecycle: Lifecycle,
}

type Api = axum::extract::State<Arc<Context>>;
type Answer = Result<Response, Problem>;

/// All routes of a listener with this guard.
pub(crate) fn router(context: Arc<Context>, guard: access::Guard) -> Router {
    let entrance = from_fn_with_state((Arc::clone(&context), guard), access::enter);
    Router::new()
        .route("/v1/cluster", get(cluster::status))
        .route("/v1/cluster/voters", get(cluster::voters).put(cluster::set_voters))
        .route("/v1/cluster/leave", post(cluster::leave))
        .route("/v1/events", get(events::events))
        .route("/v1/nodes", get(nodes::list).patch(nodes::change_all))
        .route("/v1/nodes/connect", post(nodes::connect))
        .route("/v1/nodes/{node}", get(nodes::show).patch(nodes::change).delete(nodes::remove))
        .route("/v1/nodes/{node}/request", post(requests::request))
        .route("/v1/nodes/{node}/streams", post(streams::open))
        .route("/v1/requests", post(requests::requests))
        .route("/v1/exec", post(requests::exec))
        .route("/v1/upgrades", post(requests::upgrade))
        .route("/v1/apps/{app}", get(apps::show).delete(apps::remove))
        .route("/v1/apps/{app}/flows/{flow}", post(instances::start))
        .route("/v1/instances", get(instances::list))
        .route("/v1/instances/{instance}", get(instances::show))
        .route("/v1/instances/{instance}/pause", post(instances::pause))
        .route("/v1/instances/{instance}/resume", post(instances::resume))
        .route("/v1/instances/{instance}/stop", post(instances::stop))
        .route("/v1/instances/{instance}/upgrade", post(instances::upgrade))
        .route("/v1/instances/{instance}/rollback", post(instances::rollback))
        .route("/v1/tasks/{task}/restart", post(tasks::restart))
        .route("/v1/tasks/{task}/stop", post(tasks::stop))
        .route("/v1/tasks", get(tasks::list))
        .route("/v1/tasks/{task}", get(tasks::show))
        .route("/v1/tasks/{task}/logs", get(logs::of_task))
        .route("/v1/instances/{instance}/logs", get(logs::of_instance))
        .route("/v1/credentials", get(credentials::list).post(credentials::create))
        .route("/v1/credentials/{credential}", get(credentials::show))
        .route("/v1/credentials/{credential}/rotate", post(credentials::rotate))
        .route("/v1/credentials/{credential}/finish", post(credentials::finish))
        .route("/v1/credentials/{credential}/revoke", post(credentials::revoke))
        .route("/v1/tokens", get(tokens::list).post(tokens::create))
        .route("/v1/tokens/{token}", axum::routing::delete(tokens::revoke))
        .route("/v1/kv/watch", get(watch::watch))
        .route("/v1/leases", get(leases::list).post(leases::grant))
        .route("/v1/leases/{lease}", get(leases::show).delete(leases::revoke))
        .route("/v1/leases/{lease}/keep", post(leases::keep))
        .route("/v1/cluster/limits", get(cluster::limits).put(cluster::set_limits))
        .layer(from_fn_with_state(MAX_BODY, whole_body))
        .merge(longshore_http::kv::routes(context.kv.clone()))
        .route("/v1/apps", get(apps::list).put(apps::deploy))
        .route(
            "/v1/files",
            put(requests::upload).merge(post(requests::send).layer(from_fn_with_state(MAX_BODY, whole_body))),
        )
        .route("/v1/snapshot", get(snapshot::save))
        .route("/livez", get(health::live))
        .route("/readyz", get(health::ready))
        .route("/metrics", get(metrics::metrics))
        .fallback(|| async { Problem::from(Failure::new(Code::NotFound, "there is no such path in the API")) })
        .method_not_allowed_fallback(|| async { Problem::method_not_allowed() })
        .layer(entrance)
        .with_state(context)
}
