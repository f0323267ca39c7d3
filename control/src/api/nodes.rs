//! `/v1/nodes`: all nodes.

mod change;

pub(super) use change::{change, change_all};

use super::read::{Freshness, json};
use super::{Answer, Api, Context};
use crate::clock::now_ms;
use crate::workers;
use axum::extract::{Path, Query};
use axum::response::IntoResponse;
use bytes::Bytes;
use longshore_http::Problem;
use longshore_state::{AdmissionStatus, Command, Node, State};
use longshore_wire::info::NodeSummary;
use longshore_wire::kv::Consistency;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterUri, Code, Failure, ShortId, TaskId};
use serde::Deserialize;
use serde_json::{Value, json};
use std::cell::LazyCell;
use std::collections::HashMap;

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
        .untyped("GET /v1/nodes", longshore_api::Access::Read, list)
        .untyped("PATCH /v1/nodes", longshore_api::Access::Operate, change_all)
        .untyped("POST /v1/nodes/connect", longshore_api::Access::Admin, connect)
        .untyped("GET /v1/nodes/{node}", longshore_api::Access::Read, show)
        .untyped("PATCH /v1/nodes/{node}", longshore_api::Access::Operate, change)
        .untyped("DELETE /v1/nodes/{node}", longshore_api::Access::Admin, remove)
}

/// Most tasks that an error names, and most nodes with the same name.
const MAX_NAMED: usize = 10;

/// Query of the list.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ListQuery {
    #[serde(rename = "where")]
    selector: Option<String>,
    /// Whether to say how the workers' machines are.
    #[serde(default)]
    machines: bool,
    #[serde(default)]
    consistency: Consistency,
}

pub(super) async fn list(api: Api, Query(query): Query<ListQuery>) -> Answer {
    let ListQuery { selector, machines, consistency } = query;
    let selector = super::read::selector(&selector.unwrap_or_default(), &api.group.state())?;
    let state = api.read(consistency).await?;
    let machines = if machines { workers::machines(&api.proxies, &api.peers).await } else { HashMap::new() };
    let shortages = LazyCell::new(|| state.shortages(now_ms()));
    let describe = |node: &Node| {
        let mut shown = api.describe(&state, node);
        if state.is_drained(node) {
            shown["stranded"] = json!(shortages.of(node));
        }
        if let Some(NodeSummary { system, cpus, load, memory, disk, .. }) = machines.get(&node.id) {
            shown["machine"] =
                json!({"system": system, "cpus": cpus, "load": load, "memory_used": memory, "disk_used": disk});
        }
        shown
    };
    let nodes: Vec<Value> = state.select(&selector).into_iter().map(describe).collect();
    Ok(axum::Json(nodes).into_response())
}

pub(super) async fn show(api: Api, Path(node): Path<String>, Query(query): Query<Freshness>) -> Answer {
    let state = api.read(query.consistency).await?;
    let node = state.find_node(&node)?;
    Ok(axum::Json(api.describe(&state, node)).into_response())
}

/// Query of a removal.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RemoveQuery {
    /// Whether to remove a worker whose tasks without a lease may still run.
    #[serde(default)]
    force: bool,
}

pub(super) async fn remove(api: Api, Path(node): Path<String>, Query(query): Query<RemoveQuery>) -> Answer {
    let state = api.read(Consistency::Linearizable).await?;
    if state.find_node(&node).is_err_and(|failure| failure.code == Code::NotFound)
        && let Some(worker) = state.find_admission(&node).ok().filter(|each| each.status != AdmissionStatus::Removed)
    {
        return super::admissions::remove(&api, worker).await;
    }
    let machine = state.find_machine(&node)?;
    let mut answer = Value::Null;
    // Neither role is removed unless both can be. The answer describes the last one, the worker.
    for node in &machine {
        let left = check_removal(&state, node, &query)?;
        answer = json!({"id": node.id, "name": node.name, "removed": true, "may_still_run": left});
    }
    for node in machine {
        if let Some(instance) = state.pinned_to(node.id).first().filter(|_| !query.force) {
            let message = format!(
                "the instance '{instance}' is pinned to its data on '{}'; --force (force=true) releases the pin, and the instance starts without that data",
                node.name
            );
            return Err(Failure::new(Code::Conflict, message).into());
        }
        api.group.propose_one(Command::RemoveNode { node: node.id }).await?;
    }
    Ok(axum::Json(answer).into_response())
}

/// Checks that a node may be removed, and returns its tasks that may still run.
fn check_removal<'a>(state: &'a State, node: &Node, query: &RemoveQuery) -> Result<Vec<&'a TaskId>, Problem> {
    if (node.is_control() && node.alive) || (node.is_worker() && !node.is_away()) {
        let mut message = format!("node '{}' is connected and would register again at once; stop it first", node.name);
        if let Some(other) = state.other_role(node).filter(|other| state.node_state(other) == NodeState::NotConnected) {
            message += &format!(", or remove only its disconnected role by the short id {}", other.short_id);
        }
        return Err(Failure::new(Code::Conflict, message).into());
    }
    state.check_no_leases(node, now_ms())?;
    // What a worker did last before it was cut off, it may still do.
    let left: Vec<&TaskId> =
        state.tasks_on(node.id).filter(|task| !task.state().is_final()).map(|task| &task.id).collect();
    if !query.force && !left.is_empty() {
        let message = format!(
            "worker '{}' is not connected, and its tasks may still run there: {}. Let it connect again and stop them; or turn that machine off, then remove it with --force (force=true)",
            node.name,
            some(&left)
        );
        return Err(Failure::new(Code::Conflict, message).into());
    }
    Ok(left)
}

/// The first tasks, and how many more there are.
fn some(tasks: &[&TaskId]) -> String {
    let named = tasks.iter().take(MAX_NAMED).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match tasks.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Body of a request to dial a worker.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Connect {
    uri: String,
}

pub(super) async fn connect(api: Api, body: Bytes) -> Answer {
    let Connect { uri } = json(&body)?;
    let uri: ClusterUri = uri.parse().map_err(|error| Problem::invalid(format!("uri: {error}")))?;
    let peer = api.dialler.connect(&[uri], None).await?;
    let remote = peer.remote.map(|remote| remote.to_string());
    let transport = peer.carrier.name();
    let answer = json!({"node": peer.node, "address": remote, "transport": transport, "version": peer.release});
    Ok(axum::Json(answer).into_response())
}

impl Context {
    /// The state to show for a node; `None` when this control node is cut off from the others and has no session with the node:
    /// then its own state says only what was.
    pub(super) fn node_state(&self, state: &State, node: &Node) -> Option<NodeState> {
        let has_session = match node.is_worker() {
            true => self.proxies.attached(node.id).is_some(),
            false => node.id == self.me || self.peers.session(node.id).is_some(),
        };
        match (self.group.is_fresh(), has_session, node.is_worker()) {
            (true, ..) | (false, true, true) => Some(state.node_state(node)),
            (false, true, false) => Some(NodeState::Ready),
            (false, false, _) => None,
        }
    }

    /// The other entry of a machine with both roles.
    fn other_role(&self, state: &State, node: &Node) -> Option<Value> {
        let other = state.other_role(node)?;
        let shown = self.node_state(state, other).map_or_else(|| "unknown".to_owned(), |state| state.to_string());
        Some(json!({"role": other.roles.first(), "id": other.id, "short_id": other.short_id, "state": shown}))
    }

    fn describe(&self, state: &State, node: &Node) -> Value {
        let owned = if node.is_worker() { state.owner_of(node.id) } else { None };
        let owner_name = owned.and_then(|(owner, _)| state.node(owner)).map(|owner| &owner.name);
        // Only the node with the session measures the round trip.
        let session = match node.is_worker() {
            true => self.proxies.attached(node.id).map(|attached| attached.session),
            false => self.peers.session(node.id),
        };
        let rtt = session.and_then(|session| session.rtt()).map(|rtt| rtt.as_secs_f64() * 1000.0);
        let via = node.via.as_ref();
        let published = node.addresses.first().map(ToString::to_string);
        let shown = self.node_state(state, node);
        let last_seen = match shown {
            None | Some(NodeState::Launching) => None,
            Some(NodeState::NotConnected) => Some(node.since_ms),
            Some(_) => Some(now_ms()),
        };
        let same_name: Vec<ShortId> = state.same_name(node).map(|other| other.short_id).take(MAX_NAMED).collect();
        let is_refused = state.credential(&node.credential).is_some_and(|known| !known.accepts(node.secret));
        json!({
            "id": node.id,
            "name": node.name,
            "short_id": node.short_id,
            "generation": node.generation,
            "roles": node.roles,
            "state": shown.map_or_else(|| "unknown".to_owned(), |state| state.to_string()),
            "wanted": node.is_worker().then_some(node.wanted),
            "reason": (is_refused && shown == Some(NodeState::NotConnected)).then_some("its secret is no longer valid"),
            "last_seen": last_seen,
            "alive": node.is_control().then_some(node.alive),
            "labels": node.labels.merged(&node.set_labels, &[]),
            "labels_set": node.set_labels,
            "labels_configured": node.labels,
            "same_name": same_name,
            "other_role": self.other_role(state, node),
            "owner": owned.map(|(owner, _)| owner),
            "owner_name": owner_name,
            "epoch": owned.map(|(_, epoch)| epoch),
            "transport": via.map(|via| &via.transport),
            "address": via.and_then(|via| via.remote.clone()).or(published),
            "addresses": node.addresses,
            "clone": node.clone.as_ref().map(|clone| json!({"boot": clone.boot, "address": clone.remote})),
            "rtt_ms": rtt,
            "tasks": state.tasks_on(node.id).filter(|task| !task.is_done()).count(),
            "runtimes": node.runtimes,
            "version": node.version(),
            "build": node.build(),
            "feature_level": if node.is_control() { node.level } else { node.known_level() },
            "since": node.since_ms,
        })
    }
}
