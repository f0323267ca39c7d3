//! Converts stored instances to the API's types.

pub(crate) mod options;
pub(crate) mod progress;
mod safety;

use super::apps::{reservation, version_source};
use super::read::scan;
use super::{delivery, enums, tasks};
use crate::api::Context;
use crate::api::middleware::site::Site;
use crate::clock::now_ms;
use longshore_api::instances as api;
use longshore_problems::Inputs;
use longshore_state::placement::UnplacedGroup;
use longshore_state::{Instance, Node, SkipReason, State, WhenLost};
use longshore_wire::level::SAFE_DEFAULTS;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of workers that a description lists by name. The rest are only counted.
pub(crate) const MAX_LISTED_WORKERS: usize = 10;
/// Maximum number of pending label values that a description lists.
const MAX_LISTED_GROUPS: usize = 100;

/// Describes an instance, including its tasks.
pub(crate) fn instance(context: &Context, state: &State, instance: &Instance) -> api::Instance {
    scan(|| {
        let tasks = tasks::sorted(state, state.flows().tasks().of_instance(&instance.name));
        let tasks = tasks.map(|task| tasks::describe(context, state, task)).collect();
        api::Instance { tasks, convergence: Some(convergence(context, state, instance)), ..brief(state, instance) }
    })
}

fn convergence(context: &Context, state: &State, instance: &Instance) -> api::Convergence {
    let workers = state.flows().tasks().of_instance(&instance.name).filter_map(|task| state.nodes().node(task.node));
    let inputs = Inputs {
        now_ms: now_ms(),
        worker_states: workers.filter_map(|node| Some((node.id, context.node_state(state, node)?))).collect(),
        state: Arc::new(state.clone()),
        ..Inputs::default()
    };
    longshore_problems::convergence(&inputs, instance)
}

/// Describes an instance without its tasks.
pub(crate) fn brief(state: &State, instance: &Instance) -> api::Instance {
    let unplaced = state.unplaced(instance, now_ms());
    api::Instance {
        instance: instance.name.clone(),
        app: instance.app.clone(),
        version: instance.version,
        source: state.flows().apps().version_details(&instance.app, instance.version).and_then(version_source),
        flow: instance.flow.clone(),
        on: instance.on.describe(instance.topic.as_deref()),
        per: instance.per.clone(),
        reserve: reservation(state.flows().apps().declared_reservation(instance, instance.version)),
        selector: instance.selector.clone(),
        args: state.flows().apps().args_of(instance),
        when_lost: enums::when_lost(instance.when_lost),
        failover: (state.level() >= SAFE_DEFAULTS).then(|| enums::failover(instance.failover)),
        pinned_to: pinned_workers(state, instance),
        lease_ms: (instance.when_lost == WhenLost::Replace).then_some(instance.lease.term_ms()),
        data: Some(enums::data_policy(state.flows().apps().data_policy(instance))),
        previous_version: instance.previous,
        revision: instance.spec_revision(),
        specification: Some(instance.spec()),
        previous_specification: instance.previous_spec(),
        specifications: instance
            .spec_numbers()
            .into_iter()
            .map(|number| specification(state, instance, number))
            .collect(),
        owner: instance.managed_by.clone(),
        upgrade: progress::latest_rollout(state, instance),
        secret_rollout: instance
            .secret_rollout
            .as_ref()
            .filter(|_| !instance.is_stopped())
            .map(|secrets| progress::secret_rollout(state, instance, secrets)),
        halted: state.rollouts().halted_catch_up(instance, now_ms()).or_else(|| state.rollouts().kept_reason(instance)),
        waiting: progress::waiting(state, instance),
        freeze: instance.change_freeze.clone(),
        rollout_options: options::describe_stored(&instance.rollout_defaults),
        window: instance.window.clone().map(options::describe_window),
        rollback: safety::rollback_preview(state, instance),
        outdated_secrets: safety::outdated_secrets(state, instance),
        claimable_secrets: state.flows().resolver().claimable_secrets(instance),
        failed_changes: safety::failed_changes(state, instance),
        delivery: delivery::Totals::new(state, instance, now_ms()).describe(state, now_ms()),
        plan: None,
        completed: instance.completed,
        pending: unplaced.as_ref().map_or(0, |unplaced| unplaced.count),
        reason_code: unplaced.as_ref().map(|unplaced| enums::pending_reason(unplaced.cause)),
        pending_groups: pending_groups(unplaced.iter().flat_map(|unplaced| &unplaced.groups)),
        reason: unplaced.map(|unplaced| unplaced.reason),
        runtime: state.runtime_of(instance).map(ToString::to_string),
        skipped: state.skipped_workers(instance).into_iter().map(|(reason, nodes)| skipped(reason, &nodes)).collect(),
        version_warning: state.flows().apps().version_warning(instance).map(enums::version_warning),
        wanted: enums::instance_state(instance.desired_state),
        convergence: None,
        started: instance.started_ms,
        tasks: Vec::new(),
        dry_run: false,
    }
}

fn pinned_workers(state: &State, instance: &Instance) -> Vec<String> {
    let data = state.flows().data();
    let pinned = state.flows().tasks().of_instance(&instance.name).filter(|task| data.is_pinned(task));
    let workers = pinned.map(|task| task.node).chain(data.awaited_workers(instance));
    crate::api::views::changes::sorted_names(state, workers.take(MAX_LISTED_WORKERS))
}

/// Redacts an instance for a token that is limited to some nodes (a site): omits the arguments and the fields that
/// cover workers of other sites. The fields are an allowlist, so a new field is omitted until it is added here.
pub(crate) fn redact_for_site(site: &Site, cluster: &State, full: api::Instance) -> api::Instance {
    if site.selector().is_none() {
        return full;
    }
    let pending_groups = pending_groups_of_site(site, cluster, &full.instance).unwrap_or_default();
    api::Instance {
        pending: pending_groups.iter().map(|group| group.pending).sum(),
        pending_groups,
        instance: full.instance,
        app: full.app,
        version: full.version,
        source: full.source,
        flow: full.flow,
        on: full.on,
        per: full.per,
        reserve: full.reserve,
        selector: full.selector,
        when_lost: full.when_lost,
        failover: full.failover,
        data: full.data,
        previous_version: full.previous_version,
        revision: full.revision,
        specification: full.specification,
        previous_specification: full.previous_specification,
        upgrade: full.upgrade.map(redact_rollout),
        secret_rollout: full.secret_rollout.map(redact_rollout),
        window: full.window,
        outdated_secrets: full.outdated_secrets,
        failed_changes: full.failed_changes,
        delivery: full.delivery,
        runtime: full.runtime,
        skipped: full.skipped,
        version_warning: full.version_warning,
        wanted: full.wanted,
        started: full.started,
        tasks: full.tasks,
        ..api::Instance::default()
    }
}

fn pending_groups<'a>(groups: impl Iterator<Item = &'a UnplacedGroup>) -> Vec<api::PendingGroup> {
    let describe = |group: &UnplacedGroup| api::PendingGroup {
        value: group.value.clone(),
        pending: group.count,
        reason_code: enums::pending_reason(group.cause),
        reason: group.reason.clone(),
    };
    groups.take(MAX_LISTED_GROUPS).map(describe).collect()
}

/// The pending label values of a site's own workers. A token may cover only part of a group, so they are computed from
/// the whole `cluster`, and the messages, which may name other workers, are replaced by their codes.
fn pending_groups_of_site(site: &Site, cluster: &State, name: &str) -> Option<Vec<api::PendingGroup>> {
    let instance = cluster.flows().instances().get(name)?;
    let label = instance.per.as_ref()?;
    let unplaced = cluster.unplaced(instance, now_ms())?;
    let workers = cluster.nodes().workers().filter(|node| site.contains(cluster, node.id));
    let values: BTreeSet<&str> = workers.filter_map(|node| node.group(label)).collect();
    let mut groups = pending_groups(unplaced.groups.iter().filter(|group| values.contains(group.value.as_str())));
    for group in &mut groups {
        group.reason = group.reason_code.to_string().replace('_', " ");
    }
    Some(groups)
}

/// Omits the fields of a rollout that may name the workers of other sites.
fn redact_rollout(rollout: api::Rollout) -> api::Rollout {
    api::Rollout { reason: None, waits: None, undoes: None, canary: None, ..rollout }
}

/// Describes the instance's specification with the given number.
pub(crate) fn specification(state: &State, instance: &Instance, number: u32) -> api::Specification {
    let spec = instance.specification(number).into_owned();
    api::Specification {
        number,
        version: spec.version,
        args: spec.args,
        on: spec.on.describe(instance.topic.as_deref()),
        per: spec.per,
        selector: spec.selector,
        when_lost: enums::when_lost(spec.when_lost),
        secrets: spec.secrets,
        failed: state.flows().catch_ups().has_spec_failed(instance, number),
    }
}

/// Describes the workers that placement skipped for one reason.
fn skipped(reason: SkipReason, nodes: &[&Node]) -> api::SkippedWorkers {
    let names = nodes.iter().take(MAX_LISTED_WORKERS).map(|node| node.name.clone()).collect();
    api::SkippedWorkers { reason: enums::skip_reason(reason), count: nodes.len(), nodes: names }
}
