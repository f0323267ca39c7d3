//! The HTTP API: `/v1`, JSON, any control node answers.
//!
//! | path | methods |
//! |---|---|
//! | `/v1/cluster`, `/v1/cluster/voters` | GET; GET, PUT `{voters}` |
//! | `/v1/cluster/leave` | POST: removes this node from the cluster permanently, and stops it |
//! | `/v1/events?after=&follow=` | GET: server-sent events; `Last-Event-ID` |
//! | `/v1/nodes?where=` | GET, PATCH `{state, deadline_ms, labels}` |
//! | `/v1/nodes/N`, `/v1/nodes/N/request` | GET, PATCH, DELETE `?force=`; POST `{class, body, timeout_ms, id}` |
//! | `/v1/nodes/N/requests/ID` | GET `?boot=` |
//! | `/v1/requests`, `/v1/exec` | POST `{where, nodes, batch, timeout, app, name, task, body}`; `{…, command}`: a line for each answer |
//! | `/v1/data?where=&timeout=`, `/v1/data/remove`, `…/restore` | GET; POST `{where, nodes, batch, timeout, instance, app, copy}`: a line for each answer |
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
mod admissions;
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
mod routes;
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
use access::Access::{Admin, Probe, ReadOrAdmin, ReadOrOperate};
use axum::Router;
use axum::response::Response;
use axum::routing::{delete, get, post, put};
use longshore_http::Problem;
use longshore_wire::NodeId;
use prometheus_client::registry::Registry;
use routes::Routes;
use std::sync::Arc;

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
#[allow(clippy::too_many_lines, reason = "one line for each route")]
pub(crate) fn router(context: Arc<Context>, guard: access::Guard) -> Router {
    let keys = longshore_http::kv::routes(context.kv.clone());
    // Only GET means a watch: `watch` is a valid key for the other methods.
    let key: Router = longshore_http::kv::routes(context.kv.clone());
    Routes::new(context, guard)
        .route("/v1/cluster", ReadOrAdmin, get(cluster::status))
        .route("/v1/cluster/voters", ReadOrAdmin, get(cluster::voters).put(cluster::set_voters))
        .route("/v1/cluster/leave", Admin, post(cluster::leave))
        .route("/v1/events", ReadOrAdmin, get(events::events))
        .route("/v1/nodes", ReadOrOperate, get(nodes::list).patch(nodes::change_all))
        .route("/v1/nodes/connect", Admin, post(nodes::connect))
        .route("/v1/nodes/{node}", ReadOrOperate, get(nodes::show).patch(nodes::change))
        .route("/v1/nodes/{node}", Admin, delete(nodes::remove))
        .route("/v1/nodes/{node}/request", ReadOrOperate, post(requests::request))
        .route("/v1/nodes/{node}/requests/{id}", ReadOrOperate, get(requests::outcome))
        .route("/v1/nodes/{node}/streams", Admin, post(streams::open))
        .route("/v1/admissions", ReadOrAdmin, get(admissions::list).post(admissions::admit))
        .route("/v1/admissions/key", Admin, post(admissions::rekey))
        .route("/v1/requests", ReadOrOperate, post(requests::requests))
        .route("/v1/data", ReadOrOperate, get(requests::data::list))
        .route("/v1/data/remove", ReadOrOperate, post(requests::data::remove))
        .route("/v1/data/restore", ReadOrOperate, post(requests::data::restore))
        .route("/v1/exec", Admin, post(requests::exec))
        .route("/v1/upgrades", Admin, post(requests::upgrade))
        .route("/v1/apps/{app}", ReadOrOperate, get(apps::show).delete(apps::remove))
        .route("/v1/apps/{app}/flows/{flow}", ReadOrOperate, post(instances::start))
        .route("/v1/instances", ReadOrOperate, get(instances::list))
        .route("/v1/instances/{instance}", ReadOrOperate, get(instances::show))
        .route("/v1/instances/{instance}/pause", ReadOrOperate, post(instances::pause))
        .route("/v1/instances/{instance}/resume", ReadOrOperate, post(instances::resume))
        .route("/v1/instances/{instance}/release", ReadOrOperate, post(instances::release))
        .route("/v1/instances/{instance}/stop", ReadOrOperate, post(instances::stop))
        .route("/v1/instances/{instance}/upgrade", ReadOrOperate, post(instances::upgrade))
        .route("/v1/instances/{instance}/rollback", ReadOrOperate, post(instances::rollback))
        .route("/v1/tasks/{task}/restart", ReadOrOperate, post(tasks::restart))
        .route("/v1/tasks/{task}/stop", ReadOrOperate, post(tasks::stop))
        .route("/v1/tasks", ReadOrOperate, get(tasks::list))
        .route("/v1/tasks/{task}", ReadOrOperate, get(tasks::show))
        .route("/v1/tasks/{task}/logs", ReadOrOperate, get(logs::of_task))
        .route("/v1/instances/{instance}/logs", ReadOrOperate, get(logs::of_instance))
        .route("/v1/credentials", ReadOrAdmin, get(credentials::list).post(credentials::create))
        .route("/v1/credentials/{credential}", ReadOrAdmin, get(credentials::show))
        .route("/v1/credentials/{credential}/rotate", Admin, post(credentials::rotate))
        .route("/v1/credentials/{credential}/finish", Admin, post(credentials::finish))
        .route("/v1/credentials/{credential}/revoke", Admin, post(credentials::revoke))
        .route("/v1/tokens", Admin, get(tokens::list).post(tokens::create))
        .route("/v1/tokens/{token}", Admin, delete(tokens::revoke))
        .route("/v1/kv/watch", ReadOrOperate, get(watch::watch))
        .raw("/v1/kv/watch", ReadOrOperate, axum::routing::put_service(key.clone()).delete_service(key))
        .route("/v1/leases", ReadOrOperate, get(leases::list).post(leases::grant))
        .route("/v1/leases/{lease}", ReadOrOperate, get(leases::show).delete(leases::revoke))
        .route("/v1/leases/{lease}/keep", ReadOrOperate, post(leases::keep))
        .route("/v1/cluster/limits", ReadOrAdmin, get(cluster::limits).put(cluster::set_limits))
        .merge(ReadOrOperate, keys)
        .raw("/v1/apps", ReadOrOperate, get(apps::list).put(apps::deploy))
        .raw("/v1/files", Admin, put(requests::upload))
        .route("/v1/files", Admin, post(requests::send))
        // A snapshot holds every value and verifier.
        .raw("/v1/snapshot", Admin, get(snapshot::save))
        .raw("/v1/snapshot/archives/{digest}", Admin, get(snapshot::archive))
        .raw("/livez", Probe, get(health::live))
        .raw("/readyz", Probe, get(health::ready))
        .raw("/metrics", ReadOrAdmin, get(metrics::metrics))
        .finish()
}
