//! Asks the cluster by dry runs which tasks the steps of `apply` restart, end and start.

use super::entry::FlowEntry;
use super::plan::TopicStep;
use crate::common::apps::describe_archive;
use crate::common::instance::describe_pending_groups;
use crate::common::plan;
use crate::common::warnings::describe_missing_runtime;
use longshore_api::apps::PlannedArchive;
use longshore_api::instances::{self, Instance, InstancePlan, StartFlow, UpdateInstance};
use longshore_api::topics::{self, Retention};
use longshore_api::{Client, Danger, Refusal};

/// What the cluster says about one step.
#[derive(Default)]
pub(super) struct Preview {
    /// `None` if the workers are not known in advance.
    pub(super) plan: Option<InstancePlan>,
    /// What the step's rollout waits for.
    pub(super) delays: Vec<String>,
    pub(super) warnings: Vec<String>,
}

/// Plans the start of an instance. Fails if the cluster would reject it.
pub(super) async fn start(client: &Client, entry: &FlowEntry<'_>, request: &StartFlow) -> anyhow::Result<Preview> {
    let (version, archive) = target(entry)?;
    let request = StartFlow { version, archive, dry_run: true, ..request.clone() };
    let path = [entry.archive().manifest.name.as_str(), entry.flow.flow.get_ref()];
    let planned = client.call(instances::START, path).body(&request).await?;
    let pending =
        describe_pending_groups(&planned).into_iter().map(|tasks| format!("{}: pending: {tasks}", entry.name));
    let mut warnings = Vec::from_iter(pending.chain(describe_missing_runtime(&planned, "would skip")));
    let start = plan::assigned_workers(&planned);
    let mut plan = planned.plan.unwrap_or_default();
    if start.is_empty() && plan.dangers.is_empty() {
        warnings.append(&mut plan.warnings);
        return Ok(Preview { warnings, ..Preview::default() });
    }
    let plan = InstancePlan { instance: planned.instance, to_version: planned.version, start, ..plan };
    Ok(Preview { plan: Some(plan), delays: Vec::new(), warnings })
}

/// Plans an update. Fails if the cluster would reject it.
pub(super) async fn update(
    client: &Client,
    entry: &FlowEntry<'_>,
    request: &UpdateInstance,
) -> anyhow::Result<Preview> {
    let (version, archive) = target(entry)?;
    let mut dry_run = UpdateInstance { version: request.version.or(version), dry_run: true, ..request.clone() };
    dry_run.rollout.archive = archive;
    let planned = client.call(instances::UPDATE, [entry.name]).body(&dry_run).await?;
    Ok(Preview { delays: plan::describe_delays(&planned, &request.rollout), plan: planned.plan, warnings: Vec::new() })
}

/// Plans the stop of an instance.
pub(super) fn stop(instance: &Instance) -> InstancePlan {
    InstancePlan {
        instance: instance.instance.clone(),
        from_version: instance.version,
        to_version: instance.version,
        end: plan::assigned_workers(instance),
        ..InstancePlan::default()
    }
}

/// The newest version with the entry's archive, or else a description of that archive.
fn target(entry: &FlowEntry<'_>) -> anyhow::Result<(Option<u32>, Option<PlannedArchive>)> {
    let archive = entry.archive();
    Ok(match archive.versions.last() {
        Some(version) => (Some(*version), None),
        None => (None, Some(describe_archive(&archive.manifest, archive.sha256.clone(), &archive.details)?)),
    })
}

/// Asks the cluster which changes of retention it would refuse. Any other error is left to the real request.
pub(super) async fn topic_dangers(client: &Client, steps: &[TopicStep]) -> Vec<Danger> {
    let client = client.with_confirmation(|_| Box::pin(async { false }));
    let mut dangers = Vec::new();
    for step in steps {
        if let TopicStep::SetRetention(name, keep) = step
            && let Err(error) =
                client.call(topics::SET_RETENTION, [name]).body(&Retention { keep: keep.clone(), dry_run: true }).await
        {
            dangers.extend(error.refusal().into_iter().flat_map(Refusal::dangers).cloned());
        }
    }
    dangers
}
