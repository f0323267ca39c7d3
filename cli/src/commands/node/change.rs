//! `longshore node ready`, `standby` and `label`.

use crate::args::node::{Label, Targets};
use crate::common::Remote;
use crate::common::failures::Failures;
use crate::common::follow::follow;
use crate::common::plan;
use crate::error::CliError;
use crate::output::warn;
use crate::output::{self, cell, sanitize};
use longshore_api::Consent;
use longshore_api::instances::{self, InstancePlan, InstanceQuery, Rollout};
use longshore_api::nodes::{self, LabelTarget, Node, NodeSelector, NodeState, NodeUpdate, WantedState};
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
    print_changed(remote, &update_nodes(remote, targets, &update).await?, "accepts tasks")
}

/// Runs `node standby`.
pub(super) async fn standby(remote: &Remote, targets: &Targets) -> anyhow::Result<()> {
    let update = NodeUpdate { state: Some(WantedState::Standby), ..NodeUpdate::default() };
    print_changed(remote, &update_nodes(remote, targets, &update).await?, "accepts no new tasks")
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
    let Label { mut words, selector, dry_run, wait, keep_data, empty } = args;
    let remote = &remote.consenting(Consent::Empty, empty);
    let nodes = if selector.is_some() { Vec::new() } else { vec![words.remove(0)] };
    if words.is_empty() {
        return Err(CliError::usage("no labels given; for example: rack=7 gpu old-").into());
    }
    let labels: BTreeMap<&str, LabelEdit<'_>> = words.iter().map(|word| parse_label_edit(word)).collect();
    let mut update = NodeUpdate { keep_data, ..NodeUpdate::default() };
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
    let effects = describe_side_effects(remote, &plans).await.unwrap_or_default();
    let changed = update_nodes(remote, &Targets { nodes, selector }, &update).await?;
    let clauses = [effects, describe_losses(&changed, if empty { " --empty" } else { "" })].concat();
    warn((!clauses.is_empty()).then(|| clauses.join("; ")).as_deref());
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
fn describe_losses(changed: &[Node], flags: &str) -> Vec<String> {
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
                "this {effect} on {}; to undo it, run `longshore node label {target} {edits}{flags}`",
                output::format_names(names)
            ));
        }
    }
    warnings
}

/// Returns a clause for each side effect of a change of labels.
async fn describe_side_effects(remote: &Remote, plans: &[InstancePlan]) -> anyhow::Result<Vec<String>> {
    let mut clauses = Vec::new();
    for plan in plans {
        clauses.extend(plan::describe_separations(plan).map(|effect| format!("in {}, this {effect}", plan.instance)));
        clauses.extend(plan.warnings.iter().cloned());
    }
    let mut restarting =
        Vec::from_iter(plans.iter().filter(|it| !(it.restart.is_empty() && it.may_restart.is_empty())));
    if !restarting.is_empty() {
        let query = InstanceQuery { brief: true, ..InstanceQuery::default() };
        let instances = remote.api.call(instances::LIST, []).query(&query).await?;
        restarting.retain(|plan| instances.iter().any(|it| it.instance == plan.instance && it.window.is_some()));
    }
    if !restarting.is_empty() {
        let names = Vec::from_iter(restarting.iter().map(|plan| plan.instance.as_str())).join(", ");
        clauses.push(format!("this may restart {names} without waiting for the maintenance window"));
    }
    Ok(clauses)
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
