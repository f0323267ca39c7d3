//! `/v1/nodes`: lists, describes, updates and removes control nodes and workers.

mod change;
mod remove;
mod settings;

use crate::api::middleware::site::Site;
use crate::api::views::interruptions::Interruptions;
use crate::api::views::read::{parse_selector, scan};
use crate::api::views::{status, summary};
use crate::api::{Api, Routes, views};
use crate::clock::now_ms;
use crate::workers;
use longshore_api::nodes::{self, Connect, Connected, NodeQuery, NodeSummaryQuery};
use longshore_api::{Json, ReadQuery, Summary};
use longshore_http::{Input, Problem, Reply, convert, paginate};
use longshore_state::{NewEvent, Node};
use longshore_wire::ClusterUri;
use longshore_wire::task::{DesiredNodeState, NodeState};
use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::HashMap;
use std::sync::Arc;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .add(nodes::LIST, list)
        .add(nodes::SUMMARY, summary)
        .add(nodes::SHOW, show)
        .add(nodes::SETTINGS, settings::settings)
        .add(nodes::UPDATE, change::update)
        .add(nodes::UPDATE_ALL, change::update_all)
        .add(nodes::PLAN_LABELS, change::plan_labels)
        .add(nodes::REMOVE, remove::remove)
        .add(nodes::CONNECT, connect)
}

async fn list(api: Api, input: Input<0, NodeQuery>) -> Result<Reply<Json<Vec<nodes::Node>>>, Problem> {
    let site = input.extension::<Site>();
    let query = input.query;
    let selector = parse_selector(&query.selector.unwrap_or_default())?;
    let full_state = api.read(query.consistency).await?;
    let state = site.view(Arc::clone(&full_state));
    let machines =
        if query.machines { workers::collect_machines(&api.proxies, &api.peers).await } else { HashMap::new() };
    let scan = status::scan_if(query.problems, &api, &state).await?;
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
            .then(|| state.flows().deployments().longest_stop_timeout(node.id))
            .flatten(),
        machine: machines.get(&node.id).map(views::nodes::machine),
        problem: scan.as_ref().and_then(|scan| scan.worst_of_node(node)).map(status::describe_worst),
        ..api.describe_node(&state, node)
    };
    let key = |node: &&Node| format!("{}\0{:010}", node.name, node.short_id);
    paginate(state.nodes().select(&selector), (query.limit, query.after), key, describe)
}

/// Counts the selected nodes by state, role, version or label.
async fn summary(api: Api, input: Input<0, NodeSummaryQuery>) -> Result<Summary, Problem> {
    let site = input.extension::<Site>();
    let query = input.query;
    let selector = parse_selector(&query.selector.unwrap_or_default())?;
    let state = site.view(api.read(query.consistency).await?);
    let scan = status::scan_if(query.problems, &api, &state).await?;
    // `select` would also sort the nodes, which a count does not need.
    let nodes = || state.nodes().iter().filter(|node| selector.matches(node, state.nodes().node_state(node)));
    let by = query.by.as_deref().unwrap_or("state");
    let values: &dyn Fn(&Node) -> Vec<Cow<'_, str>> = match (by, by.strip_prefix("label:")) {
        ("state", _) => &|node| vec![api.api_node_state(&state, node).to_string().into()],
        ("role", _) => &|node| vec![views::nodes::role(node).to_string().into()],
        ("version", _) => &|node| vec![node.version().into()],
        ("labels", _) => &|node| {
            let configured = node.labels.items().filter(|name| node.set_labels.get(name).is_none());
            configured.chain(node.set_labels.items()).map(Cow::Borrowed).collect()
        },
        (_, Some(name)) if !name.is_empty() => {
            &move |node| vec![node.label(name).map_or("", |value| value.unwrap_or("true")).into()]
        }
        _ => {
            return Err(Problem::invalid(format!(
                "by: expected state, role, version, labels or label:NAME, not '{by:.80}'"
            )));
        }
    };
    let items = nodes().flat_map(|node| {
        let node_state = query.states.then(|| api.api_node_state(&state, node));
        values(node).into_iter().map(move |value| (value, node_state))
    });
    let mut counted = summary::count(items);
    for (node, worst) in nodes().filter_map(|node| Some((node, scan.as_ref()?.worst_of_node(node)?))) {
        for value in values(node) {
            let affected = counted.affected.entry(value.into_owned()).or_default();
            status::count_affected(affected, worst, &api.api_node_state(&state, node));
        }
    }
    let is_missing = |node: &&Node| {
        matches!(api.node_state(&state, node), None | Some(NodeState::NotConnected | NodeState::Launching))
    };
    let mut counted = summary::limit(counted, query.limit, nodes().filter(is_missing).flat_map(values))?;
    if query.versions {
        let members = nodes().flat_map(|node| values(node).into_iter().map(move |value| (value, node.id)));
        summary::add_versions(&mut counted, &state, members);
    }
    Ok(counted)
}

async fn show(api: Api, input: Input<1, ReadQuery>) -> Result<nodes::Node, Problem> {
    let site = input.extension::<Site>();
    let Input { path: [node], query, .. } = input;
    let state = site.view(api.read(query.consistency).await?);
    let node = state.nodes().find_node(&node)?;
    let interruptions = scan(|| Interruptions::of_drain(&state, &[node.id])).on(node.id);
    Ok(nodes::Node { interruptions, ..api.describe_node(&state, node) })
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
