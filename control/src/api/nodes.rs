//! `/v1/nodes`: lists, describes, updates and removes control nodes and workers.

mod change;
mod describe;

pub(super) use describe::disconnect_reason;

use super::read::parse_selector;
use super::site::Site;
use super::{Api, Routes};
use crate::clock::now_ms;
use crate::workers;
use longshore_api::nodes::{self, Connect, Connected, NodeQuery, NodeSummaryQuery, RemoveNodeQuery, RemovedNode};
use longshore_api::{Consistency, Json, ReadQuery, Summary};
use longshore_http::{Input, Problem, Reply, convert, paginate};
use longshore_state::NewEvent;
use longshore_state::{AdmissionCommand, AdmissionStatus, Command, Node, State};
use longshore_wire::task::DesiredNodeState;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterUri, Code, Failure, NodeId, TaskId};
use std::cell::LazyCell;
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of tasks listed in an error message, and of same-named nodes listed for a node.
const MAX_LISTED: usize = 10;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(nodes::LIST, list)
        .add(nodes::SUMMARY, summary)
        .add(nodes::SHOW, show)
        .add(nodes::UPDATE, change::update)
        .add(nodes::UPDATE_ALL, change::update_all)
        .add(nodes::PLAN_LABELS, change::plan_labels)
        .add(nodes::REMOVE, remove)
        .add(nodes::CONNECT, connect)
}

async fn list(api: Api, input: Input<0, NodeQuery>) -> Result<Reply<Json<Vec<nodes::Node>>>, Problem> {
    let site = input.extension::<Site>();
    let query = input.query;
    let selector = parse_selector(&query.selector.unwrap_or_default(), &api.group.state())?;
    let full_state = api.read(query.consistency).await?;
    let state = site.view(Arc::clone(&full_state));
    let machines =
        if query.machines { workers::collect_machines(&api.proxies, &api.peers).await } else { HashMap::new() };
    let shortages = LazyCell::new(|| full_state.shortages(now_ms()));
    let stranded = |stranded| match (convert::stranded(stranded), site.selector()) {
        (stranded, None) => stranded,
        // The original reason may name workers of other sites.
        (stranded, Some(_)) => {
            nodes::Stranded { reason: "no other worker can take over the task".to_owned(), ..stranded }
        }
    };
    let describe = |node: &Node| nodes::Node {
        stranded: state.is_drained(node).then(|| shortages.for_worker(node).into_iter().map(stranded).collect()),
        stop_timeout_ms: (node.desired_state == DesiredNodeState::Drained)
            .then(|| state.flows().longest_stop_timeout(node.id))
            .flatten(),
        machine: machines.get(&node.id).map(describe::machine),
        ..api.describe_node(&state, node)
    };
    let key = |node: &&Node| format!("{}\0{:010}", node.name, node.short_id);
    paginate(state.nodes().select(&selector), (query.limit, query.after), key, describe)
}

/// Counts the selected nodes by state, role, version or label.
async fn summary(api: Api, input: Input<0, NodeSummaryQuery>) -> Result<Summary, Problem> {
    let site = input.extension::<Site>();
    let query = input.query;
    let selector = parse_selector(&query.selector.unwrap_or_default(), &api.group.state())?;
    let state = site.view(api.read(query.consistency).await?);
    let nodes = state.nodes().select(&selector).into_iter();
    let by = query.by.as_deref().unwrap_or("state");
    let values: &dyn Fn(&Node) -> Vec<String> = match (by, by.strip_prefix("label:")) {
        ("state", _) => &|node| vec![api.api_node_state(&state, node).to_string()],
        ("role", _) => &|node| vec![describe::role(node).to_string()],
        ("version", _) => &|node| vec![node.version().to_owned()],
        ("labels", _) => &|node| {
            let configured = node.labels.items().filter(|name| node.set_labels.get(name).is_none());
            configured.chain(node.set_labels.items()).map(str::to_owned).collect()
        },
        (_, Some(name)) if !name.is_empty() => {
            &move |node| vec![node.label(name).map_or("", |value| value.unwrap_or("true")).to_owned()]
        }
        _ => {
            return Err(Problem::invalid(format!(
                "by: expected state, role, version, labels or label:NAME, not '{by:.80}'"
            )));
        }
    };
    let items = nodes.flat_map(|node| {
        let node_state = query.states.then(|| api.api_node_state(&state, node).to_string());
        values(node).into_iter().map(move |value| (value, node_state.clone()))
    });
    super::summary::limit(super::summary::count(items), query.limit)
}

async fn show(api: Api, input: Input<1, ReadQuery>) -> Result<nodes::Node, Problem> {
    let site = input.extension::<Site>();
    let Input { path: [node], query, .. } = input;
    let state = site.view(api.read(query.consistency).await?);
    Ok(api.describe_node(&state, state.nodes().find_node(&node)?))
}

/// Removes a node (both roles, if its machine has two), or a worker that is waiting for readmission.
async fn remove(
    api: Api,
    Input { path: [node], query, .. }: Input<1, RemoveNodeQuery>,
) -> Result<RemovedNode, Problem> {
    let state = api.read(Consistency::Linearizable).await?;
    if state.nodes().find_node(&node).is_err_and(|failure| failure.code == Code::NotFound)
        && let Some(worker) =
            state.auth().find_admission(&node).ok().filter(|each| each.status != AdmissionStatus::Removed)
    {
        api.group.propose_one(Command::Admission(AdmissionCommand::Remove(worker.node))).await?;
        let valid_credentials = state.auth().valid_credentials_of(worker.node);
        return Ok(RemovedNode { valid_credentials, ..removal_response(worker.node, &worker.ticket.name, &[]) });
    }
    let machine = state.nodes().find_machine(&node)?;
    let mut response = RemovedNode::default();
    // Check both roles first, so that neither is removed unless both can be. The response describes the last one, which
    // is the worker.
    for node in &machine {
        response = removal_response(node.id, &node.name, &check_removal(&state, node, &query)?);
    }
    response.outbox_warning = machine.iter().find_map(|node| super::outbox::node_warning(&state, node));
    response.valid_credentials = machine.iter().flat_map(|node| state.auth().valid_credentials_of(node.id)).collect();
    for node in machine {
        if !query.force
            && let Some(instance) = state.flows().instances_pinned_to(node.id).first()
        {
            let message = format!(
                "the instance '{instance}' is pinned to worker '{}', which has its data; --force (force=true) releases the pin, and \
                 the instance starts without that data",
                node.name
            );
            return Err(Failure::new(Code::Conflict, message).into());
        }
        api.group.propose_one(Command::RemoveNode { node: node.id }).await?;
    }
    Ok(response)
}

/// Builds the response for a removed node, with its tasks that may still be running.
fn removal_response(id: NodeId, name: &str, tasks: &[&TaskId]) -> RemovedNode {
    let may_still_run = tasks.iter().map(ToString::to_string).collect();
    RemovedNode {
        id: id.to_string(),
        name: name.to_owned(),
        removed: true,
        may_still_run,
        outbox_warning: None,
        valid_credentials: Vec::new(),
    }
}

/// Checks that a node may be removed, and returns its tasks that may still run.
fn check_removal<'a>(state: &'a State, node: &Node, query: &RemoveNodeQuery) -> Result<Vec<&'a TaskId>, Problem> {
    if (node.is_control() && node.alive) || (node.is_worker() && !node.is_disconnected()) {
        let mut message =
            format!("cannot remove node '{}': it is connected and would register again; stop it first", node.name);
        if let Some(other) =
            state.nodes().other_role(node).filter(|other| state.nodes().node_state(other) == NodeState::NotConnected)
        {
            message += &format!(", or remove only its disconnected role by the short id {}", other.short_id);
        }
        return Err(Failure::new(Code::Conflict, message).into());
    }
    state.flows().check_no_leases(node, now_ms())?;
    // A disconnected worker may still be running the tasks that it last reported.
    let unfinished: Vec<&TaskId> =
        state.flows().tasks_on(node.id).filter(|task| !task.state().is_final()).map(|task| &task.id).collect();
    if !query.force && !unfinished.is_empty() {
        let message = format!(
            "worker '{}' is not connected, and its tasks may still run there: {}. Reconnect the worker and stop them, \
             or turn that machine off and remove it with --force (force=true)",
            node.name,
            format_task_list(&unfinished)
        );
        return Err(Failure::new(Code::Conflict, message).into());
    }
    Ok(unfinished)
}

/// Lists the first [`MAX_LISTED`] tasks, followed by the number of remaining ones.
fn format_task_list(tasks: &[&TaskId]) -> String {
    let listed = tasks.iter().take(MAX_LISTED).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match tasks.len().saturating_sub(MAX_LISTED) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// Dials the listening worker at the given URI.
async fn connect(api: Api, Input { body, .. }: Input<0, (), Connect>) -> Result<Connected, Problem> {
    let uri: ClusterUri = body.uri.parse().map_err(|error| Problem::invalid(format!("uri: {error}")))?;
    let event = NewEvent::action("node.dialled", format!("dialled the worker at {}", uri.host));
    let peer = api.dialer.connect(&[uri], None).await?;
    api.group.record_action(event.with_node(peer.node, &api.group.state().nodes().node_name(peer.node)));
    Ok(Connected {
        node: peer.node.to_string(),
        address: peer.remote.map(|remote| remote.to_string()),
        transport: peer.carrier.name().to_owned(),
        version: peer.release,
    })
}
