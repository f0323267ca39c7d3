//! `PATCH /v1/nodes`: the wanted state and the labels of one node, or of all that a selector picks.

use crate::api::read::json;
use crate::api::{Answer, Api, Context};
use axum::extract::{Path, Query};
use axum::response::IntoResponse;
use bytes::Bytes;
use longshore_http::Problem;
use longshore_state::{Command, MAX_NODES, Node};
use longshore_wire::kv::Consistency;
use longshore_wire::task::WantedState;
use longshore_wire::{Code, Failure, Labels, NodeId};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// Body of a change. What is absent stays.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    state: Option<WantedState>,
    /// How long tasks may take to end on a worker that is drained.
    deadline_ms: Option<u64>,
    /// Names and values; `true` for a label without value, `null` takes it away. Raw, so that `4.20` keeps its digits.
    #[serde(default)]
    labels: BTreeMap<String, Box<RawValue>>,
}

pub(in crate::api) async fn change(api: Api, Path(name): Path<String>, body: Bytes) -> Answer {
    let change: Change = json(&body)?;
    let state = api.read(Consistency::Linearizable).await?;
    let node = state.find_node(&name)?;
    if change.state.is_some() && !node.is_worker() {
        let message = format!("'{}' is a control node and runs no tasks; only workers have such a state", node.name);
        return Err(Failure::new(Code::Invalid, message).into());
    }
    // Labels describe the machine, so a name sets them on both of its roles.
    let other = state.other_role(node).filter(|other| other.name.eq_ignore_ascii_case(&name));
    change.carry_out(&api, other.into_iter().chain([node]).map(|node| node.id).collect()).await?;
    let state = api.read_after_write().await;
    let node = state.node(node.id).ok_or_else(|| Failure::new(Code::NotFound, "the node was removed meanwhile"))?;
    Ok(axum::Json(api.describe(&state, node)).into_response())
}

/// Query of a change of many nodes.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::api) struct Picked {
    #[serde(rename = "where")]
    selector: String,
}

pub(in crate::api) async fn change_all(api: Api, Query(Picked { selector }): Query<Picked>, body: Bytes) -> Answer {
    let (selector, change) = (crate::api::read::selector(&selector, &api.group.state())?, json::<Change>(&body)?);
    let state = api.read(Consistency::Linearizable).await?;
    let fits = |node: &&Node| change.state.is_none() || node.is_worker();
    let nodes: Vec<NodeId> = state.select(&selector).into_iter().filter(fits).map(|node| node.id).collect();
    if nodes.is_empty() {
        return Err(selector.matches_nothing().into());
    }
    change.carry_out(&api, nodes.clone()).await?;
    let state = api.read_after_write().await;
    let nodes: Vec<Value> =
        nodes.iter().filter_map(|node| state.node(*node)).map(|node| api.describe(&state, node)).collect();
    Ok(axum::Json(nodes).into_response())
}

impl Change {
    async fn carry_out(&self, api: &Context, nodes: Vec<NodeId>) -> Result<(), Problem> {
        let (set, removed) = self.labels()?;
        for nodes in nodes.chunks(MAX_NODES) {
            if !self.labels.is_empty() {
                let (set, removed) = (set.clone(), removed.clone());
                api.group.propose_one(Command::SetLabels { nodes: nodes.to_vec(), set, removed }).await?;
            }
            if let Some(wanted) = self.state {
                let (nodes, grace_ms) = (nodes.to_vec(), self.deadline_ms);
                api.group.propose_one(Command::SetWanted { nodes, wanted, grace_ms }).await?;
            }
        }
        Ok(())
    }

    /// The labels to set, and the names of those to take away.
    fn labels(&self) -> Result<(Labels, Vec<String>), Problem> {
        let (mut set, mut removed) = (Labels::default(), Vec::new());
        for (name, raw) in &self.labels {
            let value = raw.get().parse().map_err(|error| Problem::invalid(format!("labels: {name}: {error}")))?;
            let label = match value {
                Value::Null => {
                    removed.push(name.clone());
                    continue;
                }
                Value::Bool(true) => name.clone(),
                Value::String(value) => format!("{name}={value}"),
                Value::Number(_) => format!("{name}={raw}"),
                other => return Err(Problem::invalid(format!("labels: {name}: {other} is no value of a label"))),
            };
            let label: Labels = label.parse().map_err(|error| Problem::invalid(format!("labels: {error}")))?;
            if !label.items().eq([name.as_str()]) {
                return Err(Problem::invalid(format!("labels: '{name}' is not one label")));
            }
            set = set.with(&label, &[]).map_err(|error| Problem::invalid(format!("labels: {error}")))?;
        }
        Ok((set, removed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn labels(labels: Value) -> Result<(String, Vec<String>), String> {
        let change: Change = serde_json::from_value(json!({"labels": labels})).unwrap();
        change.labels().map(|(set, removed)| (set.to_string(), removed)).map_err(|problem| format!("{problem:?}"))
    }

    #[test]
    fn a_number_keeps_its_digits() {
        let change: Change = serde_json::from_str(r#"{"labels": {"fw": 4.20, "sim": 89310410106543789301}}"#).unwrap();
        assert_eq!(change.labels().unwrap().0.to_string(), "fw=4.20, sim=89310410106543789301");
    }

    #[test]
    fn labels_are_set_and_taken_away() {
        let read = labels(json!({"rack": 7, "dc": "eu", "gpu": true, "old": null}));
        assert_eq!(read, Ok(("dc=eu, gpu, rack=7".to_owned(), vec!["old".to_owned()])));
        for wrong in [json!({"a": "x, b"}), json!({"a,b": true}), json!({"a": ""}), json!({"a": []}), json!({"": 1})] {
            assert!(labels(wrong.clone()).is_err(), "{wrong}");
        }
    }
}
