//! `longshore node ready`, `standby` and `label`.

use crate::args::node::{Label, Targets};
use crate::client::{Call, path, query};
use crate::commands::{Remote, items};
use crate::error::Failed;
use crate::output::{self, cell, plain};
use hyper::Method;
use longshore_wire::Labels;
use serde_json::{Map, Value, json};

/// Changes nodes, and gives them as they are then.
pub(super) async fn change(remote: &Remote, targets: &Targets, wish: &Value) -> anyhow::Result<Value> {
    let patch = |path: String| remote.client.json(Call::new(Method::PATCH, path).json(wish));
    if let Some(selector) = &targets.selector {
        return patch(format!("/v1/nodes{}", query(&[("where", Some(selector.as_str()))]))).await;
    }
    // Nothing changes unless all names are right.
    let mut nodes = Vec::new();
    for node in &targets.nodes {
        nodes.push((node, remote.client.json(Call::get(path("/v1/nodes/{}", &[node]))).await?));
    }
    // Control nodes first: they may refuse it.
    nodes.sort_by_key(|(_, node)| items(&node["roles"]).contains(&"worker".into()));
    let mut changed = Vec::new();
    for (name, _) in nodes {
        changed.push(patch(path("/v1/nodes/{}", &[name])).await?);
    }
    Ok(Value::Array(changed))
}

/// `ready` and `standby`
pub(super) async fn set_state(remote: &Remote, targets: &Targets, state: &str) -> anyhow::Result<()> {
    let changed = change(remote, targets, &json!({"state": state})).await?;
    let does = if state == "ready" { "takes tasks" } else { "takes no new tasks" };
    remote.print(&changed, |nodes| {
        for node in items(nodes) {
            let away = if node["state"] == "not_connected" { ", but is not connected" } else { "" };
            output::say(&format!("{} {does}{away}", plain(&cell(&node["name"]))));
        }
        Ok(())
    })
}

pub(super) async fn label(remote: &Remote, args: Label) -> anyhow::Result<()> {
    let Label { mut words, selector } = args;
    let nodes = if selector.is_some() { Vec::new() } else { vec![words.remove(0)] };
    if words.is_empty() {
        return Err(Failed::usage("name the labels too, for example: rack=7 gpu old-").into());
    }
    let labels: Map<String, Value> = words.iter().map(|word| wish(word)).collect();
    for (name, _) in labels.iter().filter(|(_, value)| **value == true) {
        if remote.client.json(Call::get(path("/v1/nodes/{}", &[name]))).await.is_ok() {
            let why = format!("{} is a node, not a label; to label several nodes, use --where", plain(name));
            return Err(Failed::usage(why).into());
        }
    }
    let changed = change(remote, &Targets { nodes, selector }, &json!({"labels": labels})).await?;
    remote.print(&changed, |nodes| {
        for node in items(nodes) {
            output::say(&format!("{}: {}", plain(&cell(&node["name"])), plain(&cell(&node["labels"]))));
        }
        still_there(items(nodes), &labels);
        Ok(())
    })
}

/// `rack=7`, `gpu` or `gpu-`
fn wish(word: &str) -> (String, Value) {
    match (word.split_once('='), word.strip_suffix('-')) {
        (Some((name, value)), _) => (name.to_owned(), value.into()),
        (None, Some(name)) => (name.to_owned(), Value::Null),
        (None, None) => (word.to_owned(), true.into()),
    }
}

/// Names the labels that were to be removed and are still there.
fn still_there(nodes: &[Value], labels: &Map<String, Value>) {
    let left = |name: &str| {
        let has =
            |node: &&Value| cell(&node["labels"]).parse::<Labels>().is_ok_and(|labels| labels.get(name).is_some());
        nodes.iter().filter(has).count()
    };
    for (name, _) in labels.iter().filter(|(_, value)| value.is_null()) {
        if left(name) > 0 {
            let name = plain(name);
            output::say(&format!("the label '{name}' stays where it is in the node's own configuration (node.labels)"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_on_the_command_line() {
        assert_eq!(wish("rack=7-"), ("rack".to_owned(), json!("7-")));
        assert_eq!(wish("gpu"), ("gpu".to_owned(), json!(true)));
        assert_eq!(wish("gpu-"), ("gpu".to_owned(), Value::Null));
    }
}
