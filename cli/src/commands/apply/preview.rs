//! Determines which tasks the steps of `apply` restart, end and start, by dry runs where the cluster has the archive.

use super::entry::FlowEntry;
use crate::common::instance::describe_pending_groups;
use crate::common::plan;
use crate::common::sites;
use crate::common::warnings::describe_skipped;
use longshore_api::instances::{
    self, Instance, InstancePlan, RolloutOptions, SkipReason, SkippedWorkers, StartFlow, StartRollout, UpdateInstance,
};
use longshore_api::{Client, Code};
use longshore_state::PlacementSpec;

/// Plans the start of an instance. Returns `None` if its workers are not known in advance. Adds a warning for
/// tasks that would be pending, or whose placement cannot be checked.
pub(super) async fn start(
    client: &Client,
    entry: &FlowEntry<'_>,
    request: &StartFlow,
    warnings: &mut Vec<String>,
) -> Option<InstancePlan> {
    let archive = entry.archive();
    let mut plan = InstancePlan { instance: entry.name.clone(), ..InstancePlan::default() };
    if let Some(&version) = archive.versions.last() {
        let request = StartFlow { version: Some(version), dry_run: true, ..request.clone() };
        let path = [archive.manifest.name.as_str(), entry.flow.flow.get_ref()];
        // The start may depend on an earlier step, such as the creation of a topic, so a rejection is no error yet.
        let planned = client.call(instances::START, path).body(&request).await.ok()?;
        warnings
            .extend(describe_pending_groups(&planned).iter().map(|tasks| format!("{}: pending: {tasks}", entry.name)));
        warnings.extend(planned.plan.iter().flat_map(|plan| plan.warnings.clone()));
        plan.start = plan::assigned_workers(&planned);
        plan.to_version = version;
    } else if runs_on_every_matching_worker(entry) {
        let runtime = archive.manifest.runtime_of(&entry.resolved.declared);
        let workers = plan::ready_workers(client, entry.flow.selector.get_ref()).await.ok()?;
        let (able, lacking): (Vec<_>, Vec<_>) = workers.into_iter().partition(|node| node.runtimes.contains(runtime));
        let lacking = Vec::from_iter(lacking.into_iter().map(|node| node.name));
        plan.start = able.iter().map(|node| node.name.clone()).collect();
        plan.warnings = sites::start_warnings(entry.name, (&archive.manifest, entry.flow.flow.get_ref()), &able);
        if !lacking.is_empty() {
            let skipped = SkippedWorkers { reason: SkipReason::NoRuntime, count: lacking.len(), nodes: lacking };
            warnings.push(format!("{}: would skip {}", entry.name, describe_skipped(&skipped, runtime)));
        }
    } else {
        warnings.push(format!("{}: its placement is not checked, because this version is not deployed; run `longshore app deploy` first to check it", entry.name));
    }
    (!plan.start.is_empty()).then_some(plan)
}

/// Whether the selector and the runtime alone decide the placement, so that it is known without the cluster's plan.
fn runs_on_every_matching_worker(entry: &FlowEntry<'_>) -> bool {
    let declared = &entry.resolved.declared;
    *entry.flow.on.get_ref() == PlacementSpec::ALL
        && declared.reserve.is_zero()
        && declared.settings.data_from.is_none()
}

/// Plans an update, and says what its rollout waits for. Fails if the cluster would reject it. There is no plan if the
/// control node is too old to make one, or the token may only read.
pub(super) async fn update(
    client: &Client,
    entry: &FlowEntry<'_>,
    instance: &Instance,
    request: &UpdateInstance,
) -> anyhow::Result<(Option<InstancePlan>, Vec<String>)> {
    let archive = entry.archive();
    let version = request.version.or(archive.versions.last().copied());
    let mut dry_run = UpdateInstance { version, dry_run: true, ..request.clone() };
    if version.is_none() {
        if let Some(canary) = canary(entry, &request.rollout) {
            plan::check_canary(client, canary).await?;
        }
        // The deployed versions may not accept the new arguments, so the cluster plans only the placement.
        dry_run.args.clear();
        dry_run.unset_args.clear();
        // The canary will apply to the new version, although it cannot to the placement alone.
        if let Some(stored) = entry.flow.rollout.as_ref().filter(|stored| stored.canary.is_some()) {
            dry_run.rollout_options = Some(RolloutOptions { canary: None, ..stored.clone() });
        }
        // A new version ends the freeze of an earlier command.
        let freeze = request.rollout.freeze.clone().or(instance.freeze.as_ref().map(|_| String::new()));
        dry_run.rollout = StartRollout { freeze, ..StartRollout::default() };
    }
    let mut planned = client.call(instances::UPDATE, [entry.name]).body(&dry_run).await;
    if version.is_none() && planned.as_ref().is_err_and(|error| error.code() == Code::Conflict) {
        // After a failed rollout a change must name its version, as the real one will.
        dry_run.version = Some(instance.version);
        planned = client.call(instances::UPDATE, [entry.name]).body(&dry_run).await;
    }
    let (mut delays, mut plan) = match planned {
        Ok(planned) => (plan::describe_delays(&planned, &request.rollout), planned.plan),
        Err(error) if error.code() == Code::Forbidden => (Vec::new(), None),
        Err(error) => return Err(error.into()),
    };
    if let Some(plan) = &mut plan
        && version.is_none()
    {
        plan::add_new_archive(client, plan, instance, (&archive.manifest, &archive.details), &entry.resolved.args)
            .await?;
        if plan::can_be_delayed(plan) {
            let window = entry.window().filter(|_| !request.rollout.now);
            delays = plan::describe_canary_and_window(canary(entry, &request.rollout), window);
        }
    }
    Ok((plan, delays))
}

/// The canary of the command, or else of the file. `--no-canary` is sent as an empty one.
fn canary<'a>(entry: &'a FlowEntry<'_>, request: &'a StartRollout) -> Option<&'a str> {
    let stored = entry.flow.rollout.as_ref().and_then(|stored| stored.canary.as_deref());
    request.canary.as_deref().or(stored).filter(|canary| !canary.is_empty())
}

/// Plans the stop of an instance.
pub(super) fn stop(instance: &Instance) -> InstancePlan {
    InstancePlan { end: plan::assigned_workers(instance), unchanged: 0, ..plan::without_changes(instance) }
}
