//! `longshore node ready`, `standby` and `label`.

use crate::args::node::{Label, Targets};
use crate::commands::Remote;
use crate::error::Failed;
use crate::output::{self, cell, plain};
use longshore_api::nodes::{self, Node, NodeSelector, NodeState, NodeUpdate, WantedState};
use longshore_wire::Labels;
use std::collections::BTreeMap;

/// Applies an update to the target nodes, and returns the updated nodes.
pub(super) async fn change(remote: &Remote, targets: &Targets, update: &NodeUpdate) -> anyhow::Result<Vec<Node>> {
    if let Some(selector) = targets.selector.clone() {
        return Ok(remote.api.call(nodes::UPDATE_ALL, []).query(&NodeSelector { selector }).body(update).await?);
    }
    // Resolve all names first, so that an unknown name changes nothing.
    let mut nodes = Vec::new();
    for node in &targets.nodes {
        nodes.push((node, remote.api.call(nodes::SHOW, [node]).await?));
    }
    // Update control nodes first, because the update may be rejected for them.
    nodes.sort_by_key(|(_, node)| node.is_worker());
    let mut changed = Vec::new();
    for (name, _) in nodes {
        changed.push(remote.api.call(nodes::UPDATE, [name]).body(update).await?);
    }
    Ok(changed)
}

/// Runs `node ready` or `node standby`.
pub(super) async fn set_state(remote: &Remote, targets: &Targets, state: WantedState) -> anyhow::Result<()> {
    let changed = change(remote, targets, &NodeUpdate { state: Some(state), ..NodeUpdate::default() }).await?;
    let does = if state == WantedState::Ready { "accepts tasks" } else { "accepts no new tasks" };
    remote.print(&changed, |nodes| {
        for node in nodes {
            let away = if node.state == NodeState::NotConnected { ", but is not connected" } else { "" };
            output::say(&format!("{} {does}{away}", plain(&node.name)));
        }
        Ok(())
    })
}

pub(super) async fn label(remote: &Remote, args: Label) -> anyhow::Result<()> {
    let Label { mut words, selector } = args;
    let nodes = if selector.is_some() { Vec::new() } else { vec![words.remove(0)] };
    if words.is_empty() {
        return Err(Failed::usage("no labels given; for example: rack=7 gpu old-").into());
    }
    let labels: BTreeMap<&str, Edit<'_>> = words.iter().map(|word| edit(word)).collect();
    let mut update = NodeUpdate::default();
    for (&name, &edit) in &labels {
        match edit {
            Edit::Set(value) => update.set_label(name, value),
            Edit::Remove => update.remove_label(name),
        }
        if edit == Edit::Set(None) && remote.api.call(nodes::SHOW, [name]).await.is_ok() {
            let why = format!("{} is a node, not a label; to label several nodes, use --where", plain(name));
            return Err(Failed::usage(why).into());
        }
    }
    let changed = change(remote, &Targets { nodes, selector }, &update).await?;
    remote.print(&changed, |nodes| {
        for node in nodes {
            output::say(&format!("{}: {}", plain(&node.name), plain(&cell(&node.labels))));
        }
        still_there(nodes, &labels);
        Ok(())
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Edit<'a> {
    Set(Option<&'a str>),
    Remove,
}

/// Parses `rack=7` or `gpu`, which set a label, or `gpu-`, which removes one.
fn edit(word: &str) -> (&str, Edit<'_>) {
    match (word.split_once('='), word.strip_suffix('-')) {
        (Some((name, value)), _) => (name, Edit::Set(Some(value))),
        (None, Some(name)) => (name, Edit::Remove),
        (None, None) => (word, Edit::Set(None)),
    }
}

/// Warns about labels that remain after their removal, because a node's configuration file sets them.
fn still_there(nodes: &[Node], labels: &BTreeMap<&str, Edit<'_>>) {
    for (name, _) in labels.iter().filter(|(_, edit)| **edit == Edit::Remove) {
        if nodes.iter().any(|node| node.labels.parse::<Labels>().is_ok_and(|labels| labels.get(name).is_some())) {
            let name = plain(name);
            output::say(&format!(
                "the label '{name}' remains on nodes that set it in their own configuration (node.labels)"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_edits_are_parsed() {
        assert_eq!(edit("rack=7-"), ("rack", Edit::Set(Some("7-"))));
        assert_eq!(edit("gpu"), ("gpu", Edit::Set(None)));
        assert_eq!(edit("gpu-"), ("gpu", Edit::Remove));
    }
}
