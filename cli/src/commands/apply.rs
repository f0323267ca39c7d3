//! `longshore apply`: makes flows and topics match a file.
//!
//! ```text
//! file ──▶ pack the apps ──▶ plan and validate the changes ──▶ send ordinary API requests ──▶ wait
//! ```
//!
//! Nothing is changed until the whole plan has been validated, and its dangers have been accepted.

mod apps;
mod data_from;
mod entry;
mod file;
mod plan;
mod preview;
mod projects;
mod report;
mod traffic;

pub use apps::Apps;
pub use file::ApplyFile;

use crate::args::Globals;
use crate::args::apply::Apply;
use crate::args::rollout::RolloutFlags;
use crate::common::Remote;
use crate::common::delivery;
use crate::common::failover;
use crate::common::failures::Failures;
use crate::common::floor;
use crate::common::follow::follow;
use crate::common::follow::follow_catch_up;
use crate::common::instance::unsettled;
use crate::common::options;
use crate::common::progress;
use crate::common::task;
use crate::common::wait;
use crate::common::wait::Goal;
use crate::common::warnings;
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::warn;
use futures_util::future::LocalBoxFuture;
use longshore_api::Client;
use longshore_api::instances::{self, Instance, InstanceState, Rollout, RolloutState, UnsettledReason};
use longshore_api::tasks::ChangePhase;
use longshore_api::topics::{self, Retention};
use longshore_archive::PullRequest;
use longshore_state::{Batch, UpgradeOptions};
use longshore_wire::deployment::MIN_READY_TIME_MS;
use plan::{FlowStep, Plan, TopicStep};
use report::Report;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// An instance that `apply` waits for.
struct Watched {
    instance: Instance,
    /// The rollout to follow before waiting for the tasks, and the instance's revision from before that rollout
    /// started.
    rollout: Option<(Rollout, u64)>,
    /// Whether the instance has just been started, so that its tasks are awaited even beside a suspended rollout.
    is_start: bool,
}

/// Runs `longshore apply`: loads the apply file, and makes the cluster match it.
pub async fn run(globals: &Globals, args: Apply) -> anyhow::Result<()> {
    if let Some(Err(reason)) = args.waves.storable.batch.as_deref().map(str::parse::<Batch>) {
        return Err(CliError::usage(format!("--batch: {reason}")).into());
    }
    if args.waves.storable.deadline.is_some_and(|deadline| deadline < file::MIN_DEADLINE) {
        return Err(CliError::usage("--deadline must be at least 1 s").into());
    }
    // An error in the file is reported even without a cluster.
    let remote = Remote::new(globals).await;
    let pull = match args.pull.as_deref() {
        None => PullRequest::None,
        Some([]) => PullRequest::All,
        Some(services) => PullRequest::Services(services.iter().cloned().collect()),
    };
    let (file, apps) = load(args.file.clone(), pull, remote.as_ref().ok().map(|remote| remote.api.clone())).await?;
    apply(&remote?, &file, apps, &args).await
}

/// Reads an apply file, packs its apps, and validates its flows against their manifests.
pub async fn load(path: PathBuf, pull: PullRequest, client: Option<Client>) -> anyhow::Result<(ApplyFile, Apps)> {
    let load = move || {
        let file = ApplyFile::read(&path)?;
        let apps = Apps::pack(&file, &pull, client.as_ref())?;
        Ok((file, apps))
    };
    longshore_spawn::spawn_blocking(load).await?
}

/// Prints the planned changes, and applies them unless this is a dry run.
pub fn apply<'a>(
    remote: &'a Remote,
    file: &'a ApplyFile,
    mut apps: Apps,
    args: &'a Apply,
) -> LocalBoxFuture<'a, anyhow::Result<()>> {
    Box::pin(async move {
        let client = &remote.api;
        if args.prune && file.name.is_none() {
            let message =
                "--prune needs a `name` at the top of the file, to identify the instances that the file manages";
            return Err(file.error_at(0, message).into());
        }
        floor::checked_level(client).await?;
        apps.find_versions(client).await?;
        let mut plan = Plan::build(client, file, &apps, args).await?;
        plan.report.topic_dangers = preview::topic_dangers(client, &plan.topics).await;
        remote.print(&plan.report, Report::print)?;
        for warning in &plan.warnings {
            warn(Some(warning));
        }
        if args.dry_run {
            for instance in &plan.existing {
                // What has failed says nothing about another version.
                let changes = plan.report.changes.iter().filter(|change| change.name == instance.instance);
                if changes.filter_map(|change| change.plan.as_ref()).all(|it| it.from_version == it.to_version) {
                    warnings::print_failed_changes(instance);
                }
                warnings::print_outdated_secrets(instance);
            }
            output::message("dry run: nothing was changed");
            return check_all_applied(&plan.report);
        }
        let remote = Remote { api: options::consenting(client, args.waves.consents), ..remote.clone() };
        let remote = &remote.confirm(&plan.report.dangers()).await?;
        let client = &remote.api;
        let versions = apps.deploy(client, &plan.deploy, args.note.as_ref()).await?;
        for step in plan.topics {
            match step {
                TopicStep::Create(name, topic) => client.call(topics::CREATE, [&name]).body(&topic).await?,
                TopicStep::SetRetention(name, keep) => {
                    client.call(topics::SET_RETENTION, [&name]).body(&Retention { keep, dry_run: false }).await?
                }
            };
        }
        // Prune before starting anything: a renamed instance may need the same port as the one that it replaces.
        let mut stopped = Vec::new();
        for name in &plan.prune {
            let response = delivery::stop_with_warnings(client, name).await?;
            stopped.push(Watched { instance: response.instance, rollout: None, is_start: false });
        }
        wait_for_instances(remote, &apps, stopped, &args.waves).await?;
        let mut watched = Vec::new();
        for step in plan.flows {
            let is_start = matches!(step, FlowStep::Start { .. });
            watched.push(Watched { is_start, ..carry_out(client, step, &apps, &versions, &plan.report).await? });
        }
        let waited = wait_for_instances(remote, &apps, watched, &args.waves).await;
        traffic::print(client, &apps, &plan.deploy, &versions).await;
        waited?;
        check_all_applied(&plan.report)
    })
}

/// Starts or updates one instance. `versions` has the version of each archive.
async fn carry_out(
    client: &Client,
    step: FlowStep,
    apps: &Apps,
    versions: &BTreeMap<usize, u32>,
    report: &Report,
) -> anyhow::Result<Watched> {
    let (instance, since) = match step {
        FlowStep::Unchanged(instance) => (*instance, None),
        FlowStep::Start { archive, flow, mut request } => {
            request.version = versions.get(&archive).copied();
            (client.call(instances::START, [&apps.app_name(archive), &flow]).body(&request).await?, None)
        }
        FlowStep::Update { archive, name, mut request } => {
            request.version = request.version.or(versions.get(&archive).copied());
            (client.call(instances::UPDATE, [&name]).body(&request).await?, request.expected_revision)
        }
    };
    let warnings = instance.plan.iter().flat_map(|it| &it.warnings);
    warnings.filter(|it| !report.warns_of(it)).for_each(|it| warn(Some(it)));
    let rollout = match since {
        // A change of only the owner, the window or the stored options starts no rollout.
        Some(since) => progress::spec_rollout(&instance).filter(|it| it.id > since || it.state.is_in_progress()),
        None => progress::active_rollout(&instance),
    };
    let rollout = rollout.map(|rollout| (rollout.clone(), since.unwrap_or(rollout.id)));
    Ok(Watched { instance, rollout, is_start: false })
}

/// Fails if `--no-retry` has left an instance alone, because the cluster then does not match the file.
fn check_all_applied(report: &Report) -> anyhow::Result<()> {
    if report.not_retried.is_empty() {
        return Ok(());
    }
    let names = output::format_names(&report.not_retried);
    let message = format!(
        "the change of {names} has already failed or was rolled back; correct it, or try it again with --force instead of --no-retry"
    );
    Err(CliError::new(Exit::Failed, message).into())
}

/// Waits for every instance, even after one has failed, and warns about the tasks that are left behind.
async fn wait_for_instances(
    remote: &Remote,
    apps: &Apps,
    watched: Vec<Watched>,
    waves: &RolloutFlags,
) -> anyhow::Result<()> {
    let client = &remote.api;
    let mut since_change = Instant::now();
    let mut failures = Failures::default();
    for Watched { mut instance, rollout, is_start } in watched {
        let (mut result, is_changed) = (Ok(()), is_start || rollout.is_some());
        if !waves.detach {
            // The canaries of a held rollout have yet to start again, and are awaited with the other tasks.
            let is_held_start = |(rollout, _): &(Rollout, u64)| is_start && rollout.state == RolloutState::Held;
            if let Some((held, _)) = rollout.as_ref().filter(|it| is_held_start(it)) {
                output::message(&progress::describe_next_step(&instance, held));
            } else if let Some((rollout, since)) = rollout {
                result = follow(client, &mut instance, rollout, since).await;
                since_change = Instant::now();
                if result.is_err() {
                    warnings::print_task_notes(&instance);
                }
            }
            // A rollout that waits for promotion or its window has gone as far as `apply` takes it.
            let is_suspended = progress::suspension(&instance).is_some()
                && progress::spec_rollout(&instance).is_some_and(|rollout| rollout.state.is_in_progress());
            if result.is_ok() && (is_start || !is_suspended) {
                let timeout = time_for_verdicts(remote, apps, &instance, waves);
                result = wait_for_tasks(client, &mut instance, since_change, timeout).await;
            } else if result.is_ok() {
                warnings::print_task_notes(&instance);
                result = check_prepared(&instance);
            }
        }
        if result.is_err() {
            wait::until_adoptions_are_checked(client, &mut instance).await;
        }
        if is_changed {
            failover::print(&instance);
        }
        warnings::print_after_change(&instance);
        failures.record(&instance.instance, result)?;
    }
    Ok(failures.report()?)
}

/// How long an instance's tasks may take to become healthy, as in a wave.
fn time_for_verdicts(remote: &Remote, apps: &Apps, instance: &Instance, waves: &RolloutFlags) -> Duration {
    let stored = instance.rollout_options.clone().unwrap_or_default();
    let deadline =
        waves.storable.deadline.or(stored.deadline_ms.map(Duration::from_millis)).or(remote.explicit_timeout);
    let min_ready = Duration::from_millis(stored.min_ready_ms.unwrap_or(MIN_READY_TIME_MS));
    let flow = apps.resolved.get(&instance.instance);
    deadline.unwrap_or(Duration::from_millis(UpgradeOptions::default().deadline_ms))
        + Duration::from_millis(flow.map_or(0, |flow| flow.declared.settings.start_allowance_ms()))
        + waves.storable.min_ready.map_or(min_ready, |given| given.max(min_ready))
}

/// Fails if a connected worker cannot prepare the change that waits for its window, even if the rollout tolerates that.
fn check_prepared(instance: &Instance) -> anyhow::Result<()> {
    let waiting = progress::spec_rollout(instance).filter(|rollout| progress::waits_for_window(instance, rollout));
    let Some(rollout) = waiting else { return Ok(()) };
    let given = instance.tasks.iter().filter(|task| task.specification == rollout.specification);
    let failed = given.filter(|task| !task::is_offline(task) && task::phase(task) == Some(ChangePhase::PrepareFailed));
    let workers = Vec::from_iter(failed.map(task::worker_name));
    if workers.is_empty() {
        return Ok(());
    }
    let (name, workers) = (output::sanitize(&instance.instance), output::format_names(&workers));
    let message = format!("{name}: {workers} cannot prepare the change, and will not switch in the window");
    Err(CliError::new(Exit::Failed, message).into())
}

/// Waits for the tasks on connected workers. Fails if one has failed, or does not run what the file declares.
async fn wait_for_tasks(
    client: &Client,
    instance: &mut Instance,
    since: Instant,
    timeout: Duration,
) -> anyhow::Result<()> {
    let start = Instant::now();
    follow_catch_up(client, instance, timeout).await?;
    let deadline = since + start.elapsed() + timeout;
    *instance = wait::until(Goal::HealthyWhereConnected, client, instance.clone(), deadline).await?;
    // A new task may only now have found a project to adopt.
    if unsettled(instance, UnsettledReason::Adoption).is_some() {
        follow_catch_up(client, instance, timeout).await?;
        let deadline = Instant::now() + timeout;
        *instance = wait::until(Goal::HealthyWhereConnected, client, instance.clone(), deadline).await?;
    }
    warn_if_incomplete(instance);
    warnings::print_task_notes(instance);
    let Some(failed) = unsettled(instance, UnsettledReason::ChangeFailed) else { return Ok(()) };
    let name = output::sanitize(&instance.instance);
    let message = format!(
        "{name}: the last change failed on {}; `longshore flow upgrade {name} --to {}` tries again",
        output::format_count(failed.count, "worker"),
        instance.version
    );
    Err(CliError::new(Exit::Failed, message).into())
}

/// Warns about the parts of an instance that are not running and were not waited for.
fn warn_if_incomplete(instance: &Instance) {
    let name = &instance.instance;
    let offline = instance.tasks.iter().filter(|task| task::is_offline(task) && !task.state.is_final()).count();
    if offline > 0 {
        warn(Some(&format!(
            "{name}: {offline} of {} tasks are on workers that are not connected",
            instance.tasks.len()
        )));
    }
    if let Some(staged) = unsettled(instance, UnsettledReason::Window).filter(|it| it.task.is_some()) {
        let count = output::format_count(staged.count, "adoption");
        output::message(&format!("{name}: {count} prepared for the next window; to adopt at once, run `apply --now`"));
    }
    if let Some(reason) = &instance.reason {
        let has_tasks = instance.tasks.iter().any(|task| task.assigned);
        let problem = if has_tasks { "has too few tasks" } else { "is not running on any worker" };
        warn(Some(&format!("{name} {problem}: {reason}")));
    }
    warnings::print_missing_runtime(instance);
    if instance.wanted == InstanceState::Paused {
        warn(Some(&format!("{name} is paused; resume it with `longshore flow resume {name}`")));
    }
}
