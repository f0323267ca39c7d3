//! `PATCH /v1/nodes`: sets the desired state and the labels of one node, or of all nodes that match a selector.
//! `POST /v1/plans/labels` simulates a change of labels.

use crate::api::middleware::site::Site;
use crate::api::views::changes;
use crate::api::views::interruptions::Interruptions;
use crate::api::views::nodes::{failed_jobs, missing_data};
use crate::api::views::read::parse_selector;
use crate::api::{Api, Context};
use crate::consensus::audit::mark_audited;
use longshore_api::Consistency;
use longshore_api::nodes::{self, LabelPlan, LabelTarget, NodeSelector, NodeUpdate};
use longshore_http::{Input, Problem};
use longshore_state::{Command, MAX_NODES_PER_COMMAND, Node, State};
use longshore_wire::task::DesiredNodeState;
use longshore_wire::{Code, Failure, Labels, NodeId};
use serde::de::DeserializeOwned;
use serde_json::Value;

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
    commit_node_update(&api, &change, addressed_roles(&state, node, &name, &change)?).await?;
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
    let selector = parse_selector(&input.query.selector, &site.view(api.group.state()))?;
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
    commit_node_update(&api, &change, nodes.clone()).await?;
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
        Interruptions::of_drain(&api.group.state(), workers)
    } else {
        Interruptions::default()
    }
}

/// Adds the tasks that a change has ended by its labels, and how to undo it. `before` is the state before the change.
fn with_ended_tasks(mut described: nodes::Node, before: &State, node: &Node, change: &NodeUpdate) -> nodes::Node {
    let Some(old) = before.nodes().node(node.id).filter(|_| !change.labels.is_empty()) else { return described };
    described.ended_instances = before.flows().tasks_ended_by_labels(old, node).map(|it| it.instance.clone()).collect();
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
            let selector = parse_selector(&text, &state)?;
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
    let (_, plan) = changes::plan(&state, &Command::SetLabels { nodes, set, removed })?;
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

/// Commits the change of labels and desired state for the given nodes.
async fn commit_node_update(api: &Context, change: &NodeUpdate, nodes: Vec<NodeId>) -> Result<(), Problem> {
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
    for nodes in nodes.chunks(MAX_NODES_PER_COMMAND) {
        let mut commands = Vec::new();
        if !change.labels.is_empty() {
            if desired.is_some() {
                // Validate the labels first: the state must not change if they are rejected.
                api.group.state().nodes().labels_after_change(nodes, &set, &removed)?;
            }
            commands.push(Command::SetLabels { nodes: nodes.to_vec(), set: set.clone(), removed: removed.clone() });
        }
        if change.empty && nodes.iter().any(|node| api.group.state().flows().locations().has_known_data(*node)) {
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
