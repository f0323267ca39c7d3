//! Resolves the options of a rollout. One that a command gives takes effect, or the command is refused. A stored one
//! that cannot apply causes a warning. A command that changes no task satisfies every option.

use crate::flows::Flows;
use crate::flows::options::{Canary, RolloutOptions, UpgradeOptions, UpgradeTarget};
use crate::flows::record::Instance;
use crate::flows::rollout::{Rollout, TargetPlacement};
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use longshore_wire::{Code, Failure};

/// The command for which options are resolved.
#[derive(Debug, Clone, Copy)]
pub enum ChangeKind<'a> {
    Upgrade(UpgradeTarget),
    /// An update, with the options that it stores.
    Update(Option<&'a RolloutOptions>),
}

/// An option comes from the command, or else from the rollout that the command continues, or else from the instance's
/// stored options.
pub fn resolve_options(flows: &Flows, instance: &Instance, kind: ChangeKind, given: &RolloutOptions) -> UpgradeOptions {
    let stored = instance.rollout_defaults.options();
    let inherited = match (kind, instance.running_rollout()) {
        (ChangeKind::Upgrade(to), Some(running)) if flows.apps.resolve_version(instance, to) == Some(running.to) => {
            running.options
        }
        (ChangeKind::Upgrade(UpgradeTarget::Previous), _) => UpgradeOptions {
            batch: instance.latest_rollout().map_or(stored.batch, |last| last.options.batch),
            ..stored
        },
        // This continues the rollout of the current version, for the workers that have missed it.
        (ChangeKind::Upgrade(to), None) if flows.apps.resolve_version(instance, to) == Some(instance.version) => {
            UpgradeOptions { auto_rollback: instance.specification(instance.spec()).protects_below > 0, ..stored }
        }
        (ChangeKind::Upgrade(_), _) => stored,
        (ChangeKind::Update(storing), None) => storing.map_or(stored, RolloutOptions::options),
        (ChangeKind::Update(storing), Some(running)) => {
            // A rollback never has automatic rollback, which must not disable it for the next change.
            let source =
                if running.is_rollback { storing.map_or(stored, RolloutOptions::options) } else { running.options };
            let running = UpgradeOptions { auto_rollback: source.auto_rollback, ..running.options };
            storing.filter(|new| **new != instance.rollout_defaults).map_or(running, |new| new.over(running))
        }
    };
    given.over(inherited)
}

/// The canary of a new rollout to specification `to`: the given one, or else that of a rollout which was never
/// promoted, or else the stored one. A canary tries a new process, so a rollout that starts none has no canary.
pub(super) fn resolve_canary(
    flows: &Flows,
    instance: &Instance,
    to: u32,
    given: Option<&Canary>,
) -> Result<Option<Canary>, Failure> {
    let inherited = instance.unfinished_rollout().and_then(Rollout::pending_canary);
    let canary = match given.or(inherited).or(instance.rollout_defaults.canary.as_ref()) {
        None | Some(Canary::Off) => return Ok(None),
        Some(canary) => canary,
    };
    canary.check()?;
    let name = &instance.name;
    let tasks = || flows.placed_tasks(instance);
    let is_testable = tasks().next().is_some() && flows.specs().process_differs(instance, instance.spec(), to);
    let is_canary = canary.matcher();
    let placement = TargetPlacement::for_spec(flows, instance, to);
    let freeze = instance.freeze();
    let stays = |node| placement.as_ref().is_none_or(|placement| placement.matches(node));
    let matching = || tasks().map(|(_, node)| node).filter(|node| is_canary(node) && stays(node));
    let mut workers = matching().filter(|node| !freeze.matches(node)).peekable();
    let is_promoted = inherited.is_none()
        && instance
            .running_rollout()
            .is_some_and(|running| !flows.specs().process_differs(instance, running.spec(), to));
    // As when only another site's directory changes.
    let spares_canary = matching().next().is_some()
        && !matching().any(|node| flows.specs().process_differs_on(instance, node.id, instance.spec(), to));
    let refusal = if given.is_none() && (!is_testable || is_promoted || spares_canary) {
        return Ok(None);
    } else if !is_testable && flows.moves().moves_tasks(instance, to) {
        "`--canary` cannot apply to a change of placement alone; omit it, and limit the waves with `--batch`".to_owned()
    } else if !is_testable && tasks().any(|(task, _)| flows.would_restart(instance, task, to)) {
        format!("`--canary` cannot apply: the tasks of '{name}' restart only with what the others already run; omit it")
    } else if workers.peek().is_none() && matching().next().is_some() {
        format!("the canary `{canary}` matches only frozen tasks of '{name}'; choose another `--canary`")
    } else if workers.peek().is_none() {
        let suggestion = flows.nodes().suggest_selector(&canary.to_string());
        format!("the canary `{canary}` matches no task of '{name}'; see `longshore flow show {name}`{suggestion}")
    } else if is_testable && matching().all(Node::is_below_floor) {
        format!(
            "the workers that match the canary `{canary}` of '{name}' must be upgraded first; choose another `--canary`"
        )
    } else if is_testable && !workers.any(Node::takes_changes) {
        format!("no worker that matches the canary `{canary}` of '{name}' is connected; choose another `--canary`")
    } else {
        return Ok(is_testable.then(|| canary.clone()));
    };
    Err(Failure::new(Code::Conflict, refusal))
}

/// Warns of the stored options that do not apply to a change of placement which an instance has started since `before`.
pub(crate) fn unused_options(flows: &Flows, before: &Instance, after: &Instance) -> Vec<String> {
    let stored = &after.rollout_defaults;
    let is_new = |rollout: &&Rollout| rollout.revision > before.spec_revision() && !rollout.is_rollback;
    let mut unused = Vec::new();
    if let Some(rollout) = after.moving_rollout().filter(is_new) {
        let starts_new_process = flows.specs().process_differs(after, after.spec(), rollout.spec());
        unused.push((stored.canary.is_some() && !starts_new_process, "a canary", "a change of placement skips it"));
        let exception = if flows.apps.adopts_project(after, rollout.to) {
            "a new task waits for it only if it adopts a Compose project, and tasks are removed without waiting"
        } else {
            "tasks are added and removed without waiting for it"
        };
        unused.push((after.window.is_some() && !rollout.now, "a maintenance window", exception));
    }
    let unused = unused.into_iter().filter(|(is_stored, ..)| *is_stored);
    unused.map(|(_, option, exception)| format!("'{}' has {option}, but {exception}", after.name)).collect()
}

/// Warns of each selector in `freeze` or `canary` that matches no worker. A stored label, such as `frozen`, normally
/// matches none for most of the time, so it is mentioned only when it is new or looks mistyped.
pub fn unmatched_selectors(flows: &Flows, before: Option<&Instance>, after: &Instance) -> Vec<String> {
    fn selectors(instance: &Instance) -> impl Iterator<Item = (&str, &String)> {
        let stored = &instance.rollout_defaults;
        let canary = if let Some(Canary::Selector(text)) = &stored.canary { Some(("canary", text)) } else { None };
        stored.freeze.iter().chain(&instance.change_freeze).map(|text| ("freeze", text)).chain(canary)
    }
    let mut warnings = Vec::new();
    for (option, text) in selectors(after) {
        let selector = Selector::parse_for_flow(text).unwrap_or_default();
        if flows.nodes().workers().any(|node| selector.matches(node, node.state)) {
            continue;
        }
        let suggestion = flows.nodes().suggest_selector(text);
        let is_new = !before.into_iter().flat_map(selectors).any(|known| known == (option, text));
        if is_new || !selector.is_label() || !suggestion.is_empty() {
            warnings.push(format!("no worker matches the {option} `{text}` of '{}'{suggestion}", after.name));
        }
    }
    warnings
}
