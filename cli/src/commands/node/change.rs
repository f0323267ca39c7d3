//! `longshore node ready`, `standby` and `label`.

use crate::args::node::{Label, Targets};
use crate::common::Remote;
use crate::common::failures::Failures;
use crate::common::follow::follow;
use crate::common::plan;
use crate::error::{CliError, Exit};
use crate::output::warn;
use crate::output::{self, cell, sanitize};
use longshore_api::instances::{self, Instance, InstancePlan, InstanceQuery, Rollout};
use longshore_api::nodes::{self, LabelTarget, Node, NodeQuery, NodeSelector, NodeState, NodeUpdate, WantedState};
use longshore_wire::Labels;
use longshore_wire::shell_word;
use std::collections::BTreeMap;

/// With names of 64 bytes, a selector for this many workers stays within its limit of 4,096.
const MAX_NAMES_PER_SELECTOR: usize = 50;

/// Applies an update to the target nodes, and returns the updated nodes.
pub(super) async fn update_nodes(remote: &Remote, targets: &Targets, update: &NodeUpdate) -> anyhow::Result<Vec<Node>> {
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

/// Runs `node ready`. `update` has its options.
pub(super) async fn ready(remote: &Remote, targets: &Targets, mut update: NodeUpdate) -> anyhow::Result<()> {
    update.state = Some(WantedState::Ready);
    if !update.empty && output::is_interactive() {
        update.empty = confirm_empty_start(remote, targets).await?;
    }
    let changed = update_nodes(remote, targets, &update).await?;
    for node in changed.iter().filter(|node| !update.empty && !node.missing_data.is_empty()) {
        let fact = describe_missing_data(node);
        warn(Some(&format!("{fact}. Its tasks start empty, which `longshore status` lists as a loss")));
    }
    print_changed(remote, &changed, "accepts tasks")
}

/// Runs `node standby`.
pub(super) async fn standby(remote: &Remote, targets: &Targets) -> anyhow::Result<()> {
    let update = NodeUpdate { state: Some(WantedState::Standby), ..NodeUpdate::default() };
    print_changed(remote, &update_nodes(remote, targets, &update).await?, "accepts no new tasks")
}

/// Asks whether tasks may start without their data, and fails unless they may. Returns false if no data is missing.
async fn confirm_empty_start(remote: &Remote, targets: &Targets) -> anyhow::Result<bool> {
    let mut nodes = Vec::new();
    if targets.selector.is_some() {
        let query = NodeQuery { selector: targets.selector.clone(), ..NodeQuery::default() };
        nodes = remote.api.call(nodes::LIST, []).query(&query).await?;
    }
    for name in &targets.nodes {
        nodes.push(remote.api.call(nodes::SHOW, [name]).await?);
    }
    nodes.retain(|node| !node.missing_data.is_empty());
    if nodes.is_empty() {
        return Ok(false);
    }
    for node in &nodes {
        warn(Some(&describe_missing_data(node)));
    }
    if output::confirm("Start the tasks without their data?").await? {
        return Ok(true);
    }
    Err(CliError::new(Exit::Conflict, "nothing was changed; load the data, or pass --empty").into())
}

fn describe_missing_data(Node { name, missing_data, .. }: &Node) -> String {
    let instances = missing_data.join(", ");
    format!("{name} has replaced a machine, and `longshore data load` has not brought it the data of {instances}")
}

fn print_changed(remote: &Remote, changed: &[Node], effect: &str) -> anyhow::Result<()> {
    remote.print(&changed, |nodes| {
        for node in *nodes {
            let caveat = if node.state == NodeState::NotConnected { ", but is not connected" } else { "" };
            output::message(&format!("{} {effect}{caveat}", sanitize(&node.name)));
        }
        Ok(())
    })
}

/// Runs `longshore node label`: sets and removes labels on the target nodes.
pub(super) async fn label(remote: &Remote, args: Label) -> anyhow::Result<()> {
    let Label { mut words, selector, dry_run, wait } = args;
    let nodes = if selector.is_some() { Vec::new() } else { vec![words.remove(0)] };
    if words.is_empty() {
        return Err(CliError::usage("no labels given; for example: rack=7 gpu old-").into());
    }
    let labels: BTreeMap<&str, LabelEdit<'_>> = words.iter().map(|word| parse_label_edit(word)).collect();
    let mut update = NodeUpdate::default();
    for (&name, &edit) in &labels {
        match edit {
            LabelEdit::Set(value) => update.set_label(name, value),
            LabelEdit::Remove => update.remove_label(name),
        }
        if edit == LabelEdit::Set(None) && remote.api.call(nodes::SHOW, [name]).await.is_ok() {
            let reason = format!("{} is a node, not a label; to label several nodes, use --where", sanitize(name));
            return Err(CliError::usage(reason).into());
        }
    }
    let target = LabelTarget { node: nodes.first().cloned(), selector: selector.clone() };
    if dry_run {
        return print_label_plan(remote, &target, &update).await;
    }
    // Older control nodes cannot plan, and the update reports any other error itself.
    let planned = remote.api.call(nodes::PLAN_LABELS, []).query(&target).body(&update).await;
    let plans = if wait { planned?.plan } else { planned.map(|planned| planned.plan).unwrap_or_default() };
    let warnings = label_warnings(remote, &plans).await.unwrap_or_default();
    let changed = update_nodes(remote, &Targets { nodes, selector }, &update).await?;
    for warning in &warnings {
        warn(Some(warning));
    }
    for warning in describe_losses(&changed) {
        warn(Some(&warning));
    }
    remote.print(&changed, |nodes| {
        for node in nodes {
            output::message(&format!("{}: {}", sanitize(&node.name), sanitize(&cell(&node.labels))));
        }
        warn_of_remaining_labels(nodes, &labels);
        Ok(())
    })?;
    let mut failures = Failures::default();
    for plan in plans.iter().filter(|_| wait) {
        failures.record(&plan.instance, wait_for_labels(remote, &plan.instance, &labels).await)?;
    }
    Ok(failures.report()?)
}

/// Follows the rollout of these labels in one instance, if it has one.
async fn wait_for_labels(remote: &Remote, name: &str, labels: &BTreeMap<&str, LabelEdit<'_>>) -> anyhow::Result<()> {
    let mut instance = remote.api.call(instances::SHOW, [name]).await?;
    let has_label = |rollout: &Rollout| {
        rollout.labels.iter().any(|label| labels.keys().any(|it| it.split(';').next() == Some(label)))
    };
    let Some(rollout) = instance.secret_rollout.clone().filter(has_label) else { return Ok(()) };
    let since = rollout.id;
    follow(&remote.api, &mut instance, rollout, since).await
}

/// Names what new labels have taken away, with one command for the workers that the same labels bring back.
fn describe_losses(changed: &[Node]) -> Vec<String> {
    let mut by_effect = BTreeMap::<_, Vec<String>>::new();
    for node in changed.iter().filter(|node| !node.undo_labels.is_empty()) {
        by_effect.entry((&node.ended_instances, &node.undo_labels)).or_default().push(node.name.clone());
    }
    let mut warnings = Vec::new();
    for ((instances, edits), names) in by_effect {
        let edits = Vec::from_iter(edits.iter().map(|edit| shell_word(edit))).join(" ");
        let effect = match instances.as_slice() {
            [] => "takes away a site directory".to_owned(),
            _ => format!("ends {}", instances.join(", ")),
        };
        for names in names.chunks(MAX_NAMES_PER_SELECTOR) {
            let tests = Vec::from_iter(names.iter().map(|name| format!("name=\"{name}\"")));
            let target = match names {
                [name] => shell_word(name),
                _ => format!("--where {}", shell_word(&tests.join(" || "))),
            };
            warnings.push(format!(
                "this {effect} on {}; to undo it, run `longshore node label {target} {edits}`",
                output::format_names(names)
            ));
        }
    }
    warnings
}

/// Returns warnings about the side effects of a change of labels.
async fn label_warnings(remote: &Remote, plans: &[InstancePlan]) -> anyhow::Result<Vec<String>> {
    if plans.is_empty() {
        return Ok(Vec::new());
    }
    let query = InstanceQuery { brief: true, ..InstanceQuery::default() };
    let instances = remote.api.call(instances::LIST, []).query(&query).await?;
    let mut warnings = Vec::new();
    for plan in plans {
        let Some(instance) = instances.iter().find(|instance| instance.instance == plan.instance) else { continue };
        for effect in describe_side_effects(instance, plan) {
            warnings.push(format!("instance {}: this {effect}", plan.instance));
        }
        warnings.extend(plan.warnings.iter().cloned());
    }
    Ok(warnings)
}

fn describe_side_effects(instance: &Instance, plan: &InstancePlan) -> Vec<String> {
    let tasks_on = |workers: &[String]| {
        format!("{} on {}", output::format_count(workers.len(), "task"), output::format_names(workers))
    };
    let mut effects: Vec<_> = plan::describe_separations(plan).collect();
    if instance.window.is_some() {
        for (verb, workers) in [("restarts", &plan.restart), ("may restart", &plan.may_restart)] {
            if !workers.is_empty() {
                effects.push(format!("{verb} {} without waiting for the maintenance window", tasks_on(workers)));
            }
        }
    }
    if let Some(label) = &instance.per
        && !plan.end.is_empty()
    {
        effects.push(format!("ends {}; the data stays with the {label} that it was written for", tasks_on(&plan.end)));
    }
    effects
}

/// Prints what a change of labels would do to tasks.
async fn print_label_plan(remote: &Remote, target: &LabelTarget, update: &NodeUpdate) -> anyhow::Result<()> {
    let planned = remote.api.call(nodes::PLAN_LABELS, []).query(target).body(update).await?;
    remote.print(&planned, |planned| {
        output::line(&format!("would label {}", output::format_names(&planned.nodes)))?;
        plan::print_all(&planned.plan)
    })?;
    output::message("dry run: nothing was changed");
    Ok(())
}

/// A change to one label. `Set(None)` sets a label without a value, such as `gpu`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LabelEdit<'a> {
    Set(Option<&'a str>),
    Remove,
}

/// Parses `rack=7` or `gpu`, which set a label, or `gpu-`, which removes one.
fn parse_label_edit(word: &str) -> (&str, LabelEdit<'_>) {
    match (word.split_once('='), word.strip_suffix('-')) {
        (Some((name, value)), _) => (name, LabelEdit::Set(Some(value))),
        (None, Some(name)) => (name, LabelEdit::Remove),
        (None, None) => (word, LabelEdit::Set(None)),
    }
}

/// Warns about labels that remain after their removal, because a node's configuration file sets them.
fn warn_of_remaining_labels(nodes: &[Node], labels: &BTreeMap<&str, LabelEdit<'_>>) {
    for (name, _) in labels.iter().filter(|(_, edit)| **edit == LabelEdit::Remove) {
        if nodes.iter().any(|node| node.labels.parse::<Labels>().is_ok_and(|labels| labels.get(name).is_some())) {
            let name = sanitize(name);
            output::message(&format!(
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
        assert_eq!(parse_label_edit("rack=7-"), ("rack", LabelEdit::Set(Some("7-"))));
        assert_eq!(parse_label_edit("gpu"), ("gpu", LabelEdit::Set(None)));
        assert_eq!(parse_label_edit("gpu-"), ("gpu", LabelEdit::Remove));
    }
}
