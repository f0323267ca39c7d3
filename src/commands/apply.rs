//! `longshore apply`: makes flows and topics match a file.
//!
//! ```text
//! file ──▶ pack the apps ──▶ plan and validate the changes ──▶ send ordinary API requests ──▶ wait
//! ```
//!
//! Nothing is changed until the whole plan has been validated.

mod apps;
mod file;
mod plan;

pub(crate) use apps::Apps;
pub(crate) use file::ApplyFile;

use super::Remote;
use super::flow::{rollout, wait, warn};
use crate::args::Globals;
use crate::args::apply::Apply;
use crate::args::flow::RolloutOptions;
use crate::error::{CliError, Exit};
use crate::output;
use longshore_api::instances::{self, Instance, InstanceState};
use longshore_api::topics::{self, Retention};
use longshore_api::{Client, Empty, cluster};
use longshore_control::Batch;
use longshore_wire::level::{SHORT_LEASES, TASK_CONFIG};
use plan::{FlowStep, Plan, TopicStep};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long to wait for a new cluster to raise its feature level.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `longshore apply`: loads the apply file, and makes the cluster match it.
pub(crate) async fn run(globals: &Globals, args: Apply) -> anyhow::Result<()> {
    if let Some(Err(reason)) = args.waves.batch.as_deref().map(str::parse::<Batch>) {
        return Err(CliError::usage(format!("--batch: {reason}")).into());
    }
    if args.waves.deadline.is_some_and(|deadline| deadline < Duration::from_secs(1)) {
        return Err(CliError::usage("--deadline must be at least 1 s").into());
    }
    let (file, apps) = load(args.file.clone()).await?;
    apply(&Remote::new(globals).await?, &file, apps, &args).await
}

/// Reads an apply file, packs its apps, and validates its flows against their manifests.
pub(crate) async fn load(path: PathBuf) -> anyhow::Result<(ApplyFile, Apps)> {
    let load = move || {
        let file = ApplyFile::read(&path)?;
        let apps = Apps::pack(&file)?;
        Ok((file, apps))
    };
    tokio::task::spawn_blocking(load).await?
}

/// Prints the planned changes, and applies them unless this is a dry run.
pub(crate) async fn apply(remote: &Remote, file: &ApplyFile, mut apps: Apps, args: &Apply) -> anyhow::Result<()> {
    let client = &remote.api;
    if args.prune && file.name.is_none() {
        return Err(file
            .error_at(
                0,
                "--prune needs a `name` at the top of the file, to identify the instances that the file manages",
            )
            .into());
    }
    let has_lease = file.flows.values().any(|flow| flow.lease.is_some());
    check_feature_level(client, if has_lease { SHORT_LEASES } else { TASK_CONFIG }).await?;
    apps.find_versions(client).await?;
    let plan = Plan::build(client, file, &apps, args).await?;
    remote.print(&plan.report, plan::print)?;
    for warning in &plan.warnings {
        warn(Some(warning));
    }
    if args.dry_run {
        output::message("dry run: nothing was changed");
        return Ok(());
    }
    let versions = apps.deploy(client, &plan.deploy).await?;
    for step in plan.topics {
        match step {
            TopicStep::Create(name, topic) => client.call(topics::CREATE, [&name]).body(&topic).await?,
            TopicStep::SetRetention(name, keep) => {
                client.call(topics::SET_RETENTION, [&name]).body(&Retention { keep }).await?
            }
        };
    }
    // Prune before starting anything: a renamed instance may need the same port as the one that it replaces.
    let mut stopped = Vec::new();
    for name in &plan.prune {
        let response = client.call(instances::STOP, [name]).body(&Empty {}).await?;
        warn(response.data_warning.as_deref());
        stopped.push((response.instance, None));
    }
    wait_for_instances(client, stopped, &args.waves).await?;
    let mut watched = Vec::new();
    for step in plan.flows {
        watched.push(match step {
            FlowStep::Unchanged(instance) => {
                let since = rollout::active_rollout(&instance).map(|rollout| rollout.id);
                (*instance, since)
            }
            FlowStep::Start { archive, flow, mut request } => {
                request.version = versions.get(&archive).copied();
                (client.call(instances::START, [&apps.app_name(archive), &flow]).body(&request).await?, None)
            }
            FlowStep::Update { archive, name, mut request } => {
                request.version = request.version.or(versions.get(&archive).copied());
                (client.call(instances::UPDATE, [&name]).body(&request).await?, request.expected_revision)
            }
        });
    }
    wait_for_instances(client, watched, &args.waves).await
}

/// Checks the cluster's feature level up front, so that no request is rejected for it after changes have been made.
async fn check_feature_level(client: &Client, required: u32) -> anyhow::Result<()> {
    let start = Instant::now();
    loop {
        let status = client.call(cluster::STATUS, []).await?;
        if status.feature_level >= required {
            return Ok(());
        }
        if status.level_held || start.elapsed() > FEATURE_LEVEL_TIMEOUT {
            let level = status.feature_level;
            let reason = format!(
                "this file needs feature level {required}, but the cluster is at level {level}; see `longshore cluster level`"
            );
            return Err(CliError::new(Exit::Failed, reason).into());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Waits for every instance, even after one has failed. If an instance comes with a revision, first follows the rollout
/// that started from that revision.
async fn wait_for_instances(
    client: &Client,
    watched: Vec<(Instance, Option<u64>)>,
    waves: &RolloutOptions,
) -> anyhow::Result<()> {
    if waves.detach {
        return Ok(());
    }
    let timeout = waves.deadline.unwrap_or(client.timeout());
    let mut deadline = Instant::now() + timeout;
    let mut failures = Vec::new();
    for (instance, since) in watched {
        let name = output::sanitize(&instance.instance);
        let result = async {
            let mut instance = instance;
            if let Some(since) = since
                && instance.upgrade.is_some()
            {
                instance = rollout::follow(client, instance, since).await?;
                deadline = Instant::now() + timeout;
            }
            wait::until_settled_on_connected_workers(client, instance, deadline).await
        };
        match result.await {
            Ok(instance) => warn_if_incomplete(&instance),
            Err(error) => match CliError::from_anyhow(&error) {
                Some(failure) if failure.exit_code() != Exit::Unreachable as u8 => failures.push((name, failure)),
                _ => return Err(error),
            },
        }
    }
    // The lowest exit code wins, so a failure takes precedence over a timeout.
    let Some(code) = failures.iter().map(|(_, failure)| failure.exit_code()).min() else { return Ok(()) };
    for (name, failure) in failures {
        let text = failure.to_string();
        let prefix = if text.starts_with(&name) { String::new() } else { format!("{name}: ") };
        output::message(&format!("longshore: {prefix}{text}"));
    }
    Err(CliError::with_code(code).into())
}

/// Warns about the parts of an instance that are not running and were not waited for.
fn warn_if_incomplete(instance: &Instance) {
    let name = &instance.instance;
    let offline = instance.tasks.iter().filter(|task| wait::is_offline(task) && !task.state.is_final()).count();
    if offline > 0 {
        warn(Some(&format!(
            "{name}: {offline} of {} tasks are on workers that are not connected",
            instance.tasks.len()
        )));
    }
    if let Some(reason) = &instance.reason {
        warn(Some(&format!("{name} is not running on any worker: {reason}")));
    }
    if instance.wanted == InstanceState::Paused {
        warn(Some(&format!("{name} is paused; resume it with `longshore flow resume {name}`")));
    }
}
