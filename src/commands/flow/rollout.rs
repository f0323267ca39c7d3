//! Starts upgrades, updates and rollbacks, and reports their progress. The cluster runs the rollout; the CLI only
//! polls.

use super::{Remote, arguments, display_text, parse_when_lost, specifications, wait};
use crate::args::flow::{RolloutOptions, Update};
use crate::error::{CliError, Exit};
use crate::output;
use longshore_api::Client;
use longshore_api::apps::Deployed;
use longshore_api::instances::{
    self, FailedRollout, Instance, InstanceState, Placement, Rollout, RolloutState, StartRollout, UpdateInstance,
};
use longshore_api::requests::Batch;
use longshore_api::tasks::TaskState;
use std::time::Instant;

/// Whether a rollout upgrades an instance to another app version, or rolls back its last change.
pub(super) enum RolloutKind {
    /// Upgrade to the given version, or to the newest.
    Upgrade(Option<u32>),
    Rollback,
}

/// Converts the command-line rollout options to an API request without a target version.
pub(in crate::commands) fn options(waves: &RolloutOptions) -> StartRollout {
    StartRollout {
        to: None,
        batch: waves.batch.clone().map(Batch::Text),
        max_failures: waves.max_failures.map(|count| count as usize),
        deadline_ms: waves.deadline.map(|deadline| u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX)),
        auto_rollback: waves.auto_rollback.then_some(true),
    }
}

/// Starts an upgrade or rollback of the named instance, and follows it to the end unless `--detach` is set.
pub(super) async fn run_rollout(
    client: &Client,
    name: &str,
    kind: RolloutKind,
    waves: &RolloutOptions,
) -> anyhow::Result<Instance> {
    let (route, verb, to, since) = match kind {
        RolloutKind::Upgrade(to) => {
            (instances::UPGRADE, "upgrade", to, client.call(instances::SHOW, [name]).await?.revision)
        }
        // The request may join an automatic rollback, which then counts as success rather than as a failed upgrade.
        RolloutKind::Rollback => (instances::ROLLBACK, "rollback", None, u64::MAX),
    };
    let instance = client.call(route, [name]).body(&StartRollout { to, ..options(waves) }).await?;
    announce_and_follow(client, instance, (verb, since), waves).await
}

/// Runs `longshore flow update`: changes an instance's specification, and follows the resulting rollout.
pub(super) async fn update(remote: &Remote, args: &Update) -> anyhow::Result<()> {
    let client = &remote.api;
    let name = &args.instance.instance;
    if let Some((name_in_both, _)) = args.args.iter().find(|(key, _)| args.unset_args.contains(key)) {
        return Err(
            CliError::usage(format!("the argument {} is both set and unset", output::sanitize(name_in_both))).into()
        );
    }
    let before = client.call(instances::SHOW, [name]).await?;
    let version = args.app_version.or(before.base_specification().map(|base| base.version));
    let request = UpdateInstance {
        version: args.app_version,
        args: arguments::resolve(client, (&before.app, version), &before.flow, &args.args).await?,
        unset_args: args.unset_args.clone(),
        on: args.on.clone().map(Placement::Text),
        selector: args.selector.clone(),
        when_lost: args.when_lost.as_deref().map(parse_when_lost),
        rollout: options(&args.waves),
        dry_run: args.dry_run,
        ..UpdateInstance::default()
    };
    let instance = client.call(instances::UPDATE, [name]).body(&request).await?;
    if args.dry_run {
        remote.print(&instance, specifications::print_table)?;
        output::message("dry run: nothing was changed");
        return Ok(());
    }
    if instance.revision == before.revision && active_rollout(&instance).is_none() && !has_failed(&instance) {
        output::message(&format!("{} already has this specification", display_text(name)));
        return remote.print(&instance, |_| Ok(()));
    }
    if has_failed(&before) {
        output::message("note: this update is based on the current specification, not on the one that failed");
    }
    let mut instance = announce_and_follow(client, instance, ("update", before.revision), &args.waves).await?;
    // The rollout does not wait for tasks that have no worker yet, so wait for them here.
    if !args.waves.detach && instance.pending > 0 {
        instance =
            wait::until_settled_on_connected_workers(client, instance, Instant::now() + client.timeout()).await?;
    }
    remote.print(&instance, |_| Ok(()))
}

/// Upgrades the instances of a newly deployed app one by one. After a failure, the remaining instances are skipped.
pub(in crate::commands) async fn upgrade_all(
    client: &Client,
    deployed: &Deployed,
    waves: &RolloutOptions,
) -> anyhow::Result<()> {
    let mut instances = client.call(instances::LIST, []).await?;
    instances.retain(|instance| instance.app == deployed.app && instance.wanted != InstanceState::Stopped);
    if instances.is_empty() {
        output::message("the app has no instance to upgrade; start one with `longshore flow start`");
    }
    let mut result = Ok(());
    let mut has_failed = false;
    for instance in instances {
        let name = display_text(&instance.instance);
        let tasks = &instance.tasks;
        let has_run = !tasks.is_empty() || instance.completed != 0;
        // Skip finished jobs. After a failed upgrade, however, complete tasks may be servers that have exited.
        if has_run
            && instance.upgrade.as_ref().is_none_or(|upgrade| upgrade.state != RolloutState::Failed)
            && tasks.iter().all(|task| task.state == TaskState::Complete)
        {
            output::message(&format!(
                "{name} is complete and was not upgraded; `longshore flow upgrade {name}` would run it again"
            ));
        } else if has_failed {
            output::message(&format!(
                "{name} stays at version {}, because the upgrade of another instance failed",
                instance.version
            ));
        } else if let Err(error) = run_rollout(client, &name, RolloutKind::Upgrade(Some(deployed.version)), waves).await
        {
            // A rollout that is merely waiting must not block the upgrades of the other instances.
            has_failed = CliError::from_anyhow(&error).is_none_or(|failed| failed.exit_code() != Exit::TimedOut as u8);
            result = Err(error);
        }
    }
    result
}

/// Returns the rollout in progress, if any.
pub(in crate::commands) fn active_rollout(instance: &Instance) -> Option<&Rollout> {
    instance.upgrade.as_ref().filter(|rollout| rollout.state == RolloutState::Running)
}

/// Whether the last rollout failed and needs an operator's action.
pub(in crate::commands) fn has_failed(instance: &Instance) -> bool {
    instance.upgrade.as_ref().is_some_and(|rollout| rollout.state == RolloutState::Failed)
}

/// Prints that the rollout has started, then follows it unless `--detach` is set.
async fn announce_and_follow(
    client: &Client,
    instance: Instance,
    (verb, since): (&str, u64),
    waves: &RolloutOptions,
) -> anyhow::Result<Instance> {
    if active_rollout(&instance).is_some() {
        let name = display_text(&instance.instance);
        output::message(&format!(
            "the {verb} has started, and continues even if this command exits; see `longshore flow show {name}`"
        ));
    }
    if waves.detach { Ok(instance) } else { follow(client, instance, since).await }
}

/// Prints the progress of a rollout, and of its automatic rollback, until it ends. Fails if it fails or stalls.
/// `since` is the instance's revision before this command, so that older failures are not attributed to it.
pub(in crate::commands) async fn follow(
    client: &Client,
    mut instance: Instance,
    since: u64,
) -> anyhow::Result<Instance> {
    let name = display_text(&instance.instance);
    let id = instance.upgrade.as_ref().map(|rollout| rollout.id);
    let reverted_rollout =
        |instance: &Instance| instance.upgrade.as_ref()?.undoes.clone().filter(|failed| failed.id >= since);
    let mut last_line = String::new();
    let mut last_change = Instant::now();
    while let Some(rollout) = active_rollout(&instance) {
        let failed = reverted_rollout(&instance).map(|failed| describe_failure(&instance, &failed));
        let line = format!(
            "{}{}",
            if failed.is_some() { "rolling back to " } else { "" },
            describe_progress(&instance, rollout)
        );
        if line != last_line {
            output::message(&format!("{name}: {line}"));
            last_line = line;
            last_change = Instant::now();
        }
        if instance.wanted == InstanceState::Paused
            || (rollout.waits.is_some() && last_change.elapsed() > client.timeout())
        {
            let advice = format!("is waiting, and will resume automatically; see `longshore flow show {name}`");
            return Err(match failed {
                Some(failed) => CliError::new(Exit::Failed, format!("{name}: {failed}. The rollback {advice}")),
                None => CliError::new(Exit::TimedOut, format!("the upgrade of {name} {advice}")),
            }
            .into());
        }
        let detach_note = format!("the upgrade continues in the background; see `longshore flow show {name}`");
        instance = wait::poll(client, &instance).await.inspect_err(|_| output::message(&detach_note))?;
        if instance.upgrade.as_ref().map(|rollout| rollout.id) != id
            && reverted_rollout(&instance).map(|failed| failed.id) != id
        {
            return Err(CliError::new(
                Exit::Conflict,
                format!("another command has superseded this upgrade of {name}"),
            )
            .into());
        }
    }
    match reverted_rollout(&instance) {
        Some(failed) => Err(CliError::new(Exit::Failed, describe_rollback(&instance, &failed)).into()),
        None => report_result(instance),
    }
}

/// Describes a failed rollout and the result of its automatic rollback.
fn describe_rollback(instance: &Instance, failed: &FailedRollout) -> String {
    let name = display_text(&instance.instance);
    let result = match &instance.upgrade {
        Some(rollback) if rollback.state == RolloutState::Failed => {
            format!("The rollback also failed: {}", describe_progress(instance, rollback))
        }
        _ => format!("It was rolled back to {}", describe_spec(instance, instance.version, instance.specification)),
    };
    format!("{name}: {}. {result}; `longshore task logs {name}` shows the output", describe_failure(instance, failed))
}

/// Prints the result of a finished rollout, or returns an error with advice if it failed.
fn report_result(instance: Instance) -> anyhow::Result<Instance> {
    let name = display_text(&instance.instance);
    let version = instance.version;
    let Some(rollout) = &instance.upgrade else {
        output::message(&format!("{name} is already at version {version}"));
        return Ok(instance);
    };
    let line = format!("{name}: {}", describe_progress(&instance, rollout));
    if rollout.state == RolloutState::Failed {
        let rollback =
            if rollout.to < version { format!("upgrade {name} --to {version}") } else { format!("rollback {name}") };
        let current = describe_spec(&instance, version, instance.specification);
        let advice =
            format!("`longshore task logs {name}` shows the output; `longshore flow {rollback}` returns to {current}");
        return Err(CliError::new(Exit::Failed, format!("{line}. {advice}")).into());
    }
    output::message(&line);
    Ok(instance)
}

/// Names a specification by its version, adding its number only if several specifications share that version.
fn describe_spec(instance: &Instance, version: u32, specification: Option<u32>) -> String {
    let is_ambiguous = instance.specifications.iter().filter(|spec| spec.version == version).count() > 1;
    match specification {
        Some(number) if is_ambiguous => format!("specification {number} of version {version}"),
        _ => format!("version {version}"),
    }
}

/// Describes the failure that triggered an automatic rollback.
pub(super) fn describe_failure(instance: &Instance, failed: &FailedRollout) -> String {
    let target = describe_spec(instance, failed.to, Some(failed.specification));
    format!("the rollout of {target} stopped in wave {} ({})", failed.wave, display_text(&failed.reason))
}

/// Describes the progress of a rollout in one line.
pub(super) fn describe_progress(instance: &Instance, upgrade: &Rollout) -> String {
    let Rollout { state, to, wave, ready, complete, tasks, away, failures, .. } = *upgrade;
    let target = describe_spec(instance, to, upgrade.specification);
    let mut line = match state {
        RolloutState::Running if upgrade.waits.is_some() => {
            format!("{target} is waiting because {}", display_text(&upgrade.waits))
        }
        RolloutState::Running => format!("{target}, wave {wave}"),
        RolloutState::Failed => format!("{target} stopped in wave {wave}"),
        _ => format!("{target} is rolled out"),
    };
    // The API counts complete tasks as ready.
    line += &format!(": {} of {tasks} tasks ready", ready.saturating_sub(complete));
    if complete != 0 {
        line += &format!(", {complete} complete");
    }
    if away != 0 && state != RolloutState::Failed {
        line += &format!(", {away} will follow when their workers connect");
    }
    if failures != 0 {
        line += &format!(", {failures} failed ({})", display_text(&upgrade.reason));
    }
    line
}
