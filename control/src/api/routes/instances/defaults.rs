//! Keeps the start of a stopped instance from moving it away from its data, or dropping its protections, unasked.

use crate::api::views::changes::describe_danger;
use crate::clock::now_ms;
use longshore_api::instances::InstancePlan;
use longshore_api::{Consent, Danger};
use longshore_state::{
    Canary, DesiredInstanceState, Distribution, Instance, InstanceSpec, Node, RolloutState, Selector, State,
    unmatched_selectors,
};
use longshore_wire::data::DataPolicy;
use longshore_wire::{Code, Failure};

/// The parts of the specification that a request has set.
#[derive(Clone, Copy)]
pub(super) struct Given {
    pub(super) version: bool,
    pub(super) on: bool,
    pub(super) selector: bool,
}

/// Returns the warnings and the dangers of a start, which mostly concern the time before the instance was stopped.
///
/// # Errors
/// If its data is pinned, and the default of `on` would start it on a worker without that data.
pub(super) fn check(state: &State, spec: &InstanceSpec, given: Given) -> Result<InstancePlan, Failure> {
    let stopped =
        state.flows().instances().get(&spec.instance).filter(|it| {
            it.desired_state == DesiredInstanceState::Stopped && it.app == spec.app && it.flow == spec.flow
        });
    let force = |text| Danger::new(Consent::Force, text);
    let Some(stopped) = stopped else {
        let dangers = Vec::from_iter(suspect_version(state, spec, given).map(force));
        return Ok(InstancePlan { dangers, ..InstancePlan::default() });
    };
    let mut warnings = Vec::new();
    let mut dangers = Vec::new();
    match check_placement(state, stopped, spec, given)? {
        Some(text) if reaches_more_workers(state, stopped, spec, given)? => dangers.push(force(text)),
        text => warnings.extend(text),
    }
    // The commit reports why a start is invalid.
    if let Ok(after) = state.dry_run_start(spec, now_ms()) {
        let started = after.flows().instances().find(&spec.instance)?;
        let of_change = after.flows().data_dangers(stopped, started).into_iter();
        dangers.extend(of_change.chain(after.flows().retry_danger(stopped, started)).map(describe_danger));
        dangers.extend(unused_canary(stopped, started, spec).map(force));
        if started.rollout.is_none() && started.version != stopped.version {
            dangers.extend(suspect_version(state, spec, given).map(force));
        }
    }
    Ok(InstancePlan { warnings, dangers, ..InstancePlan::default() })
}

/// A start without a rollout has no waves that would stop a version which has failed before.
fn suspect_version(state: &State, spec: &InstanceSpec, given: Given) -> Option<String> {
    let newest = state.flows().apps().get(&spec.app)?.newest()?;
    (newest.warning.is_some() && !given.version).then(|| {
        let (app, version) = (&spec.app, newest.version);
        format!("version {version} of {app} has failed or was rolled back; choose a version with `--app-version N`")
    })
}

/// Returns warnings about an instance that has just been started.
pub(super) fn describe_start(before: &State, after: &State, spec: &InstanceSpec) -> Vec<String> {
    let name = &spec.instance;
    let Some(instance) = after.flows().instances().get(name) else { return Vec::new() };
    let mut warnings = unmatched_selectors(after.flows(), before.flows().instances().get(name), instance);
    let workers = Vec::from_iter(after.flows().tasks().of_instance(name).map(|task| task.node));
    // A real start has no tasks yet.
    if !workers.is_empty() {
        // There is no version 0, so every warning is new.
        warnings.extend(after.flows().site_warnings(instance, (before.flows(), 0), instance.version, &workers));
    }
    if let Some(rollout) =
        instance.rollout.as_ref().filter(|it| it.state == RolloutState::Running && it.spec() != instance.spec())
    {
        warnings.push(format!(
            "'{name}' has tried this change before, so each worker starts with what it ran, and the rollout of version {} continues from there",
            rollout.to
        ));
    }
    warnings
}

/// A stopped instance has no working task to spare, so it starts with a change on all workers at once.
fn unused_canary(stopped: &Instance, started: &Instance, spec: &InstanceSpec) -> Option<String> {
    let given = spec.flags.as_ref().and_then(|flags| flags.overrides.canary.as_ref());
    given.or(started.rollout_defaults.canary.as_ref()).filter(|canary| **canary != Canary::Off)?;
    let (name, version) = (&started.name, started.version);
    // The start of a change that was tried before continues its rollout.
    (started.rollout.is_none() && (stopped.version, &stopped.args) != (version, &started.args)).then(|| {
        format!(
            "the canary does not apply, because '{name}' is stopped: version {version} would start on all workers at once. To try it on some first, start '{name}' as it was, and then change it"
        )
    })
}

/// Whether the defaults of a start may put a task where the stopped instance had none.
fn reaches_more_workers(state: &State, stopped: &Instance, spec: &InstanceSpec, given: Given) -> Result<bool, Failure> {
    let (old, new) = (Selector::parse_for_flow(&stopped.selector)?, Selector::parse_for_flow(&spec.selector)?);
    let workers = Vec::from_iter(state.nodes().workers().filter(|node| new.matches(node, node.state)));
    let drops_count = !given.on && stopped.on != Distribution::All && workers.len() > 1;
    Ok(drops_count || (!given.selector && workers.iter().any(|node| !old.matches(node, node.state))))
}

fn check_placement(
    state: &State,
    stopped: &Instance,
    spec: &InstanceSpec,
    given: Given,
) -> Result<Option<String>, Failure> {
    let name = &spec.instance;
    let changes_count = !given.on && stopped.on != Distribution::All;
    let drops_per = stopped.per.is_some() && spec.per.is_none() && stopped.on == spec.on;
    let drops_selector = !given.selector && !stopped.selector.is_empty();
    if !(changes_count || drops_per || drops_selector) {
        return Ok(None);
    }
    let per = stopped.per.iter().map(|label| format!(" --per {label}"));
    let selector = (!stopped.selector.is_empty()).then(|| format!(" --where '{}'", stopped.selector));
    let flags =
        format!("--on {}{}", stopped.on.describe(stopped.topic.as_deref()), String::from_iter(per.chain(selector)));

    let selector = Selector::parse_for_flow(&spec.selector)?;
    let has_data = |node: &Node| {
        state.flows().data().apps_with_data(name, node.id).any(|app| app == spec.app)
            || state.flows().data().instances_pinned_to(node.id).contains(name.as_str())
    };
    let is_pinned = state.flows().apps().data_policy(stopped) == DataPolicy::Pinned
        || !state.flows().data().awaited_workers(stopped).is_empty()
        || state.flows().tasks().of_instance(name).any(|task| state.flows().data().is_pinned(task));
    let mut workers = state.nodes().workers().filter(|node| selector.matches(node, node.state));
    if is_pinned
        && !given.on
        && let Some(empty) = workers.find(|node| !has_data(node))
    {
        let message = format!(
            "'{name}' has pinned data, and would start empty on '{}'; start it as before with `{flags}`, or on every matching worker with `--on all`",
            empty.name
        );
        return Err(Failure::new(Code::Conflict, message));
    }
    Ok(Some(format!("the placement of '{name}' changes; to start it as before, use `{flags}`")))
}
