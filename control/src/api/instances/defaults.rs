//! Keeps the defaults of a start from moving a stopped instance away from its data.

use longshore_state::{DesiredInstanceState, Distribution, InstanceSpec, Node, Selector, State};
use longshore_wire::data::DataPolicy;
use longshore_wire::{Code, Failure};

/// The parts of the placement that a request has set.
#[derive(Clone, Copy)]
pub(super) struct Given {
    pub(super) on: bool,
    pub(super) selector: bool,
}

/// Returns a warning if a default changes the placement that the instance had before it was stopped.
///
/// # Errors
/// If its data is pinned, and the default of `on` would start it on a worker without that data.
pub(super) fn check(state: &State, spec: &InstanceSpec, given: Given) -> Result<Option<String>, Failure> {
    let name = &spec.instance;
    let stopped = state.flows().instance(name).filter(|it| it.desired_state == DesiredInstanceState::Stopped);
    let Some(stopped) = stopped.filter(|it| it.app == spec.app && it.flow == spec.flow) else { return Ok(None) };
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
        state.flows().apps_with_data(name, node.id).any(|app| app == spec.app)
            || state.flows().instances_pinned_to(node.id).contains(name.as_str())
    };
    let is_pinned = state.flows().data_policy(stopped) == DataPolicy::Pinned;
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
    Ok(Some(format!("the placement of '{name}' changes; before it was stopped, it had `{flags}`")))
}
