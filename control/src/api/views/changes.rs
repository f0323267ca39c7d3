//! What changes do to tasks: the plan of a change, and the tasks that a change has not reached.

use super::read::scan;
use crate::api::Context;
use crate::clock::now_ms;
use longshore_api::instances as api;
use longshore_api::{Consent, Consistency};
use longshore_http::Problem;
use longshore_state::{Command, Danger, InstancePlan, Reply, RolloutState, State, Task};
use longshore_wire::version::changed_keys;
use longshore_wire::{Code, Failure, NodeId};

/// How often a command is planned. Each attempt fails only if another change of the same instance overtakes it.
const MAX_PLAN_ATTEMPTS: usize = 20;

/// Commits a command together with the first steps of its rollouts, which are planned from the newest state.
pub(crate) async fn commit(api: &Context, command: &Command) -> Result<(), Problem> {
    for _ in 0..MAX_PLAN_ATTEMPTS {
        let state = api.read(Consistency::Linearizable).await?;
        let planned = scan(|| state.rollouts().plan(command.clone()))?;
        if api.group.propose_one(planned).await? != Reply::Stale {
            return Ok(());
        }
    }
    Err(Failure::new(Code::Conflict, "the instance was modified concurrently; try again").into())
}

/// Simulates a command. Returns the state after it, and what it does to the tasks of each instance.
///
/// # Errors
/// The error with which the cluster would reject the command.
pub(crate) fn plan(state: &State, command: &Command) -> Result<(State, Vec<api::InstancePlan>), Failure> {
    state.check_command(command)?;
    let (after, plans) = scan(|| state.plan_change(command, now_ms()))?;
    Ok((after, plans.into_iter().map(|plan| describe_plan(state, plan)).collect()))
}

/// Returns what a command that is about to be committed will do to the tasks of each instance. The result is empty if
/// the command is invalid, and the commit reports the error.
pub(crate) fn plan_before_commit(state: &State, command: &Command) -> Vec<api::InstancePlan> {
    plan(state, command).map(|(_, plans)| plans).unwrap_or_default()
}

/// Whether a task runs its wanted specification with the newest secret values, or has ended.
pub(crate) fn is_up_to_date(state: &State, task: &Task) -> bool {
    let runs_wanted_spec = !task.assigned || task.is_done() || (task.runs_desired_spec() && !task.is_staged());
    runs_wanted_spec && state.flows().resolver().outdated_secrets(task).is_empty()
}

/// Whether a change has failed on a task, or the task has an old secret value that no running rollout is replacing.
pub(crate) fn is_left_behind(state: &State, task: &Task) -> bool {
    let secret_rollout =
        state.flows().instances().get(&task.instance).and_then(|instance| instance.secret_rollout.as_ref());
    let is_replacing_secrets = secret_rollout.is_some_and(|secrets| secrets.rollout.state == RolloutState::Running);
    state.flows().verdicts().change_failure(task).is_some()
        || (!is_replacing_secrets && !state.flows().resolver().outdated_secrets(task).is_empty())
}

/// Returns the names of the nodes, sorted.
pub(crate) fn sorted_names(state: &State, nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
    let mut names: Vec<String> = nodes.into_iter().map(|node| state.nodes().node_name(node)).collect();
    names.sort();
    names
}

/// Converts a danger to the API's type, which names the consent that accepts it.
pub(crate) fn describe_danger(danger: Danger) -> longshore_api::Danger {
    match danger {
        Danger::EmptyStart(text) => longshore_api::Danger::new(Consent::Empty, text),
        Danger::Deletion(text) => longshore_api::Danger::new(Consent::Purge, text),
        Danger::Other(text) => longshore_api::Danger::new(Consent::Force, text),
    }
}

/// Converts the predicted effect of a change on one instance's tasks to the API's type.
fn describe_plan(state: &State, plan: InstancePlan) -> api::InstancePlan {
    let secrets = plan.secrets.into_iter();
    let separated = plan.separated.into_iter();
    let images = |version| {
        let instance = state.flows().instances().get(&plan.instance)?;
        state.flows().apps().version_details(&instance.app, version)?.images.get(&instance.flow)
    };
    let pulls = |version| {
        let instance = state.flows().instances().get(&plan.instance)?;
        let flow =
            state.flows().apps().get(&instance.app)?.versions.get(&version)?.manifest.flows.get(&instance.flow)?;
        Some(&flow.settings.pulls)
    };
    let mut images = changed_keys(images(plan.from_version), images(plan.to_version));
    images.extend(changed_keys(pulls(plan.from_version), pulls(plan.to_version)));
    images.sort();
    images.dedup();
    let sites = |version| state.flows().site_dirs().digests(state.flows().instances().get(&plan.instance)?, version);
    let has_yet_to_start =
        |node: &NodeId| state.flows().tasks().at(&plan.instance, *node).is_some_and(Task::has_yet_to_start);
    let (first_starts, restarts): (Vec<_>, Vec<_>) = plan.restart.into_iter().partition(has_yet_to_start);
    let is_project = |version| {
        let instance = state.flows().instances().get(&plan.instance)?;
        let manifest = &state.flows().apps().get(&instance.app)?.versions.get(&version)?.manifest;
        Some(*manifest.runtime_of(manifest.flows.get(&instance.flow)?) == longshore_wire::Runtime::Compose)
    };
    api::InstancePlan {
        restarts_only_changed_services: [plan.from_version, plan.to_version].map(is_project) == [Some(true); 2],
        images,
        sites: changed_keys(sites(plan.from_version), sites(plan.to_version)),
        instance: plan.instance,
        from_version: plan.from_version,
        to_version: plan.to_version,
        restart: sorted_names(state, restarts),
        may_restart: sorted_names(state, plan.may_restart),
        end: sorted_names(state, plan.end),
        start: sorted_names(state, plan.start.into_iter().chain(first_starts)),
        frozen: sorted_names(state, plan.frozen),
        warnings: plan.warnings,
        dangers: plan.dangers.into_iter().map(describe_danger).collect(),
        unchanged: plan.unchanged,
        separated: separated.map(|(service, workers)| (service, sorted_names(state, workers))).collect(),
        secrets: secrets
            .map(|plan| api::SecretPlan { secret: plan.secret, tasks: plan.tasks, older: plan.is_older })
            .collect(),
    }
}
