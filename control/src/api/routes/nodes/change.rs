//! `PATCH /v1/nodes`: sets the desired state and the labels of one node, or of all nodes that match a selector.
//! `POST /v1/plans/labels` simulates a change of labels.

use crate::api::middleware::site::Site;
use crate::api::views::changes;
use crate::api::views::interruptions::Interruptions;
use crate::api::views::nodes::{failed_jobs, missing_data};
use crate::api::views::read::{parse_selector, scan};
use crate::api::{Api, Context};
use crate::consensus::audit::mark_audited;
use longshore_api::nodes::{self, LabelPlan, LabelTarget, NodeSelector, NodeUpdate};
use longshore_api::{Consent, Consents, Consistency, Danger};
use longshore_http::{Input, Problem};
use longshore_state::placement::{DataFate, Relabelling};
use longshore_state::{Command, MAX_NODES_PER_COMMAND, Node, State};
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::task::DesiredNodeState;
use longshore_wire::{Code, Failure, Labels, NodeId};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeSet;

/// Changes the desired state and the labels of one node.
pub(super) async fn update(api: Api, input: Input<1, (), NodeUpdate>) -> Result<nodes::Node, Problem> {
    let site = authorize_site(&input)?;
    let consents = input.consents();
    let Input { path: [name], body: change, .. } = input;
    let state = site.view(api.read(Consistency::Linearizable).await?);
    let node = state.nodes().find_node(&name)?;
    if change.state.is_some() && !node.is_worker() {
        let message =
            format!("'{}' is a control node and runs no tasks; the state can be set only on workers", node.name);
        return Err(Failure::new(Code::Invalid, message).into());
    }
    // A drain may remove these before the response is built.
    let failed_jobs = failed_jobs(&state, node);
    let missing_data = missing_data(&api.group.state(), node);
    let interruptions = interruptions(&api, &[node.id], &change);
    consents.check(interruptions.dangers.clone())?;
    let interruptions = interruptions.on(node.id);
    commit_node_update(&api, &change, consents, addressed_roles(&state, node, &name, &change)?).await?;
    let after = site.view(api.read_after_write().await);
    let node = after
        .nodes()
        .node(node.id)
        .ok_or_else(|| Failure::new(Code::NotFound, "the node was removed during the update"))?;
    Ok(with_ended_tasks(
        nodes::Node { failed_jobs, missing_data, interruptions, ..api.describe_node(&after, node) },
        &state,
        node,
        &change,
    ))
}

/// Changes the desired state and the labels of all nodes that match a selector.
pub(super) async fn update_all(
    api: Api,
    input: Input<0, NodeSelector, NodeUpdate>,
) -> Result<Vec<nodes::Node>, Problem> {
    let site = authorize_site(&input)?;
    let selector = parse_selector(&input.query.selector)?;
    let (consents, change) = (input.consents(), input.body);
    let state = site.view(api.read(Consistency::Linearizable).await?);
    let is_applicable = |node: &&Node| change.state.is_none() || node.is_worker();
    let nodes: Vec<NodeId> =
        state.nodes().select(&selector).into_iter().filter(is_applicable).map(|node| node.id).collect();
    if nodes.is_empty() {
        return Err(selector.no_match_error().into());
    }
    let before = api.group.state();
    let interruptions = interruptions(&api, &nodes, &change);
    consents.check(interruptions.dangers.clone())?;
    commit_node_update(&api, &change, consents, nodes.clone()).await?;
    let after = site.view(api.read_after_write().await);
    let describe = |node: &Node| {
        let interruptions = interruptions.on(node.id);
        let (failed_jobs, missing_data) = (failed_jobs(&state, node), missing_data(&before, node));
        with_ended_tasks(
            nodes::Node { failed_jobs, missing_data, interruptions, ..api.describe_node(&after, node) },
            &state,
            node,
            &change,
        )
    };
    Ok(nodes.iter().filter_map(|node| after.nodes().node(*node)).map(describe).collect())
}

/// Returns what a change interrupts, if it is a drain.
fn interruptions(api: &Context, workers: &[NodeId], change: &NodeUpdate) -> Interruptions {
    if change.state == Some(nodes::WantedState::Drained) {
        scan(|| Interruptions::of_drain(&api.group.state(), workers))
    } else {
        Interruptions::default()
    }
}

/// Adds the tasks that a change has ended by its labels, and how to undo it. `before` is the state before the change.
fn with_ended_tasks(mut described: nodes::Node, before: &State, node: &Node, change: &NodeUpdate) -> nodes::Node {
    let Some(old) = before.nodes().node(node.id).filter(|_| !change.labels.is_empty()) else { return described };
    described.ended_instances = before.flows().tasks_ended_by_labels(old, node).map(|it| it.instance.clone()).collect();
    if change.keep_data {
        // A renamed site gets its tasks back at once.
        described
            .ended_instances
            .retain(|name| before.flows().instances().get(name).is_some_and(|it| !it.selects(node)));
    }
    if !described.ended_instances.is_empty() || before.flows().labels_lose_site_dir(old, node) {
        // A label that the worker had joined with is gone if the change has removed it.
        let former = |name| if old.labels.get(name) == node.labels.get(name) { &old.set_labels } else { &old.labels };
        described.undo_labels = change.labels.keys().map(|name| former(name).edit_for(name)).collect();
    }
    described
}

/// Returns what a change of labels would do to tasks.
pub(super) async fn plan_labels(api: Api, input: Input<0, LabelTarget, NodeUpdate>) -> Result<LabelPlan, Problem> {
    mark_audited();
    if input.body.state.is_some() || input.body.empty {
        return Err(Problem::invalid("state: only a change of labels can be planned"));
    }
    let (set, removed) = parse_labels(&input.body)?;
    let state = api.read(Consistency::Linearizable).await?;
    let nodes = match input.query {
        LabelTarget { node: Some(name), selector: None } => {
            addressed_roles(&state, state.nodes().find_node(&name)?, &name, &input.body)?
        }
        LabelTarget { node: None, selector: Some(text) } => {
            let selector = parse_selector(&text)?;
            let selected = state.nodes().select(&selector);
            if selected.is_empty() {
                return Err(selector.no_match_error().into());
            }
            selected.into_iter().map(|node| node.id).collect()
        }
        _ => return Err(Problem::invalid("expected either the parameter `node` or `where`")),
    };
    let mut names = changes::sorted_names(&state, nodes.iter().copied());
    // Both roles of a machine have the same name.
    names.dedup();
    let mut relabelling = scan(|| state.flows().plan_relabelling(&nodes, (&set, &removed), data_fate(&input.body)))?;
    let (_, mut plan) = changes::plan(&state, &Command::SetLabels { nodes, set, removed })?;
    for plan in &mut plan {
        let empty_starts = relabelling.empty_starts.remove(&plan.instance).unwrap_or_default();
        plan.dangers.extend(empty_starts.into_iter().map(|text| Danger::new(Consent::Empty, text)));
    }
    Ok(LabelPlan { nodes: names, plan })
}

/// Returns the nodes that a change addresses, given the node that `name` resolved to. Labels describe the machine, so
/// its name addresses both of its roles.
fn addressed_roles(state: &State, node: &Node, name: &str, change: &NodeUpdate) -> Result<Vec<NodeId>, Failure> {
    let other = state.nodes().other_role(node).filter(|other| other.name.eq_ignore_ascii_case(name));
    if let Some(control) = other
        && !change.labels.is_empty()
        && state.auth().has_chosen_name(node)
    {
        let message = format!(
            "'{name}' names a control node (short id {}) and a worker (short id {}) with a credential of its own, which may be another machine; label each by its short id",
            control.short_id, node.short_id
        );
        return Err(Failure::new(Code::Conflict, message));
    }
    Ok(other.into_iter().chain([node]).map(|node| node.id).collect())
}

/// Returns the caller's site. Site tokens cannot change labels, because labels determine which tasks and secrets a node
/// gets and which tokens can control it.
fn authorize_site<const N: usize, Q: DeserializeOwned + 'static>(
    input: &Input<N, Q, NodeUpdate>,
) -> Result<Site, Failure> {
    let site: Site = input.extension();
    if !input.body.labels.is_empty() {
        site.require_unrestricted("change labels")?;
    }
    Ok(site)
}

/// Commits the change of labels and desired state for the given nodes, unless it starts a task without its data unasked.
async fn commit_node_update(
    api: &Context,
    change: &NodeUpdate,
    consents: Consents,
    mut nodes: Vec<NodeId>,
) -> Result<(), Problem> {
    let desired = match change.state {
        None => None,
        Some(nodes::WantedState::Ready) => Some(DesiredNodeState::Ready),
        Some(nodes::WantedState::Standby) => Some(DesiredNodeState::Standby),
        Some(nodes::WantedState::Drained) => Some(DesiredNodeState::Drained),
        Some(nodes::WantedState::Other) => {
            return Err(Problem::invalid("state: expected one of `ready`, `standby`, `drained`"));
        }
    };
    if change.empty && desired != Some(DesiredNodeState::Ready) {
        return Err(Problem::invalid("empty: needs the state `ready`"));
    }
    let (set, removed) = parse_labels(change)?;
    let (state, fate, is_ready) = (api.group.state(), data_fate(change), desired == Some(DesiredNodeState::Ready));
    let mut relabelling = Relabelling::default();
    if !change.labels.is_empty() {
        // This also validates the labels: the desired state must not change if they are rejected.
        relabelling = scan(|| state.flows().plan_relabelling(&nodes, (&set, &removed), fate))?;
    }
    let of_spares = nodes.iter().filter(|_| is_ready).flat_map(|node| describe_missing_data(&state, *node));
    let empty_starts = relabelling.empty_starts.into_values().flatten().chain(of_spares);
    let consents = consents.with(Consent::Empty, change.empty);
    consents.check(empty_starts.map(|text| Danger::new(Consent::Empty, text)))?;
    // A renamed site must have its data before its other workers join it.
    nodes.sort_by_cached_key(|node| !state.flows().locations().has_known_data(*node));
    for nodes in nodes.chunks(MAX_NODES_PER_COMMAND) {
        let mut commands = Vec::new();
        if !change.labels.is_empty() {
            commands.push(Command::SetLabels { nodes: nodes.to_vec(), set: set.clone(), removed: removed.clone() });
        }
        let left_data = Vec::from_iter(relabelling.left_data.extract_if(.., |(node, _)| nodes.contains(node)));
        commands.extend(settle_data(&state, left_data, fate)?);
        let accepts_empty = is_ready && consents.contains(Consent::Empty);
        if accepts_empty && nodes.iter().any(|node| state.flows().locations().has_known_data(*node)) {
            commands.push(Command::AcceptEmptyData(nodes.to_vec()));
        }
        if let Some(desired) = desired {
            commands.push(Command::SetDesiredState { nodes: nodes.to_vec(), desired, grace_ms: change.deadline_ms });
        }
        // Commit both in one log entry. Otherwise the placer could assign a task to a node that has its new labels
        // but is not yet on standby.
        if !commands.is_empty() {
            api.group.propose(commands).await?.into_iter().try_for_each(|outcome| outcome.map(drop))?;
        }
    }
    Ok(())
}

/// Returns the commands that follow a change of labels, and decide about the data of the groups that workers have left.
fn settle_data(state: &State, left_data: Vec<(NodeId, String)>, fate: DataFate) -> Result<Vec<Command>, Failure> {
    match fate {
        _ if left_data.is_empty() => Ok(Vec::new()),
        DataFate::Release => {
            let workers = BTreeSet::from_iter(left_data.into_iter().map(|(node, _)| node));
            Ok(vec![Command::AcceptEmptyData(Vec::from_iter(workers))])
        }
        DataFate::Keep if state.level() < SAFE_DEFAULTS => {
            let message = format!(
                "--keep-data needs feature level {SAFE_DEFAULTS}; upgrade all control nodes, and see `longshore cluster level`"
            );
            Err(Failure::new(Code::Unsupported, message))
        }
        DataFate::Keep => {
            let keep = |(node, instance): (NodeId, String)| {
                let app = state.flows().instances().get(&instance)?.app.clone();
                Some(Command::SetDataLocation { instance, app, node, present: true })
            };
            Ok(left_data.into_iter().filter_map(keep).collect())
        }
    }
}

fn data_fate(change: &NodeUpdate) -> DataFate {
    if change.keep_data { DataFate::Keep } else { DataFate::Release }
}

/// Names the tasks that a replacement would start without the data of the machine that it has replaced.
fn describe_missing_data(state: &State, node: NodeId) -> impl Iterator<Item = String> {
    state.flows().data().missing_data(node).into_iter().map(move |instance| {
        let name = state.nodes().node_name(node);
        format!(
            "{instance} would start without its data on {name}, which has replaced a machine (first run `longshore data load {instance} {name} FILE`)"
        )
    })
}

/// Returns the labels to set and the names of the labels to remove.
fn parse_labels(change: &NodeUpdate) -> Result<(Labels, Vec<String>), Problem> {
    let mut set = Labels::default();
    let mut removed = Vec::new();
    for (name, raw) in &change.labels {
        let value = raw.get().parse().map_err(|error| Problem::invalid(format!("labels: {name}: {error}")))?;
        let label = match value {
            Value::Null => {
                removed.push(name.clone());
                continue;
            }
            Value::Bool(true) => name.clone(),
            Value::String(value) => format!("{name}={value}"),
            Value::Number(_) => format!("{name}={raw}"),
            other => return Err(Problem::invalid(format!("labels: {name}: {other} is not a valid label value"))),
        };
        let label: Labels = label.parse().map_err(|error| Problem::invalid(format!("labels: {error}")))?;
        if !label.items().eq([name.as_str()]) {
            return Err(Problem::invalid(format!(
                "labels: '{name}' must be a single label, and its value cannot contain a comma"
            )));
        }
        set = set.with_changes(&label, &[]).map_err(|error| Problem::invalid(format!("labels: {error}")))?;
    }
    Ok((set, removed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Parses the `labels` field of a node update. Returns the labels to set, as text, and the names to remove.
    fn labels(labels: Value) -> Result<(String, Vec<String>), String> {
        let change: NodeUpdate = serde_json::from_value(json!({"labels": labels})).unwrap();
        parse_labels(&change).map(|(set, removed)| (set.to_string(), removed)).map_err(|problem| format!("{problem:?}"))
    }

    #[test]
    fn numeric_values_keep_their_exact_digits() {
        let change: NodeUpdate =
            serde_json::from_str(r#"{"labels": {"fw": 4.20, "sim": 89310410106543789301}}"#).unwrap();
        assert_eq!(parse_labels(&change).unwrap().0.to_string(), "fw=4.20, sim=89310410106543789301");
    }

    #[test]
    fn labels_are_set_and_removed() {
        let parsed = labels(json!({"rack": 7, "dc": "eu", "gpu": true, "old": null}));
        assert_eq!(parsed, Ok(("dc=eu, gpu, rack=7".to_owned(), vec!["old".to_owned()])));
        for invalid in [json!({"a": "x, b"}), json!({"a,b": true}), json!({"a": ""}), json!({"a": []}), json!({"": 1})]
        {
            assert!(labels(invalid.clone()).is_err(), "{invalid}");
        }
    }
}
