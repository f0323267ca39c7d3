//! Starts upgrades, updates and rollbacks, and reports their progress. The cluster runs the rollout; the CLI only
//! polls.

use super::{Remote, arguments, specifications, text, wait, when_lost};
use crate::args::flow::{Update, Waves};
use crate::error::{Exit, Failed};
use crate::output;
use longshore_api::Client;
use longshore_api::apps::Deployed;
use longshore_api::instances::{
    self, FailedRollout, Instance, InstanceState, Placement, Rollout, RolloutState, StartRollout, UpdateInstance,
};
use longshore_api::requests::Batch;
use longshore_api::tasks::TaskState;
use std::time::Instant;

pub(super) enum Roll {
    /// Upgrade to the given version, or to the newest.
    Upgrade(Option<u32>),
    Back,
}

pub(in crate::commands) fn options(waves: &Waves) -> StartRollout {
    StartRollout {
        to: None,
        batch: waves.batch.clone().map(Batch::Text),
        max_failures: waves.max_failures.map(|count| count as usize),
        deadline_ms: waves.deadline.map(|deadline| u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX)),
        auto_rollback: waves.auto_rollback.then_some(true),
    }
}

pub(super) async fn roll(client: &Client, name: &str, kind: Roll, waves: &Waves) -> anyhow::Result<Instance> {
    let (route, verb, to, since) = match kind {
        Roll::Upgrade(to) => (instances::UPGRADE, "upgrade", to, client.call(instances::SHOW, [name]).await?.revision),
        // The request may join an automatic rollback, which then counts as success rather than as a failed upgrade.
        Roll::Back => (instances::ROLLBACK, "rollback", None, u64::MAX),
    };
    let instance = client.call(route, [name]).body(&StartRollout { to, ..options(waves) }).await?;
    begun(client, instance, (verb, since), waves).await
}

pub(super) async fn update(remote: &Remote, args: &Update) -> anyhow::Result<()> {
    let client = &remote.api;
    let name = &args.instance.instance;
    if let Some((both, _)) = args.args.iter().find(|(key, _)| args.unset_args.contains(key)) {
        return Err(Failed::usage(format!("the argument {} is both set and unset", output::plain(both))).into());
    }
    let before = client.call(instances::SHOW, [name]).await?;
    let version = args.app_version.or(before.base_specification().map(|base| base.version));
    let request = UpdateInstance {
        version: args.app_version,
        args: arguments::resolve(client, (&before.app, version), &before.flow, &args.args).await?,
        unset_args: args.unset_args.clone(),
        on: args.on.clone().map(Placement::Text),
        selector: args.selector.clone(),
        when_lost: args.when_lost.as_deref().map(when_lost),
        rollout: options(&args.waves),
        dry_run: args.dry_run,
        ..UpdateInstance::default()
    };
    let instance = client.call(instances::UPDATE, [name]).body(&request).await?;
    if args.dry_run {
        remote.print(&instance, specifications::table)?;
        output::say("dry run: nothing was changed");
        return Ok(());
    }
    if instance.revision == before.revision && running(&instance).is_none() && !has_failed(&instance) {
        output::say(&format!("{} already has this specification", text(name)));
        return remote.print(&instance, |_| Ok(()));
    }
    if has_failed(&before) {
        output::say("note: this update is based on the current specification, not on the one that failed");
    }
    let mut instance = begun(client, instance, ("update", before.revision), &args.waves).await?;
    // The rollout does not wait for tasks that have no worker yet, so wait for them here.
    if !args.waves.detach && instance.pending > 0 {
        instance = wait::settled_where_connected(client, instance, Instant::now() + client.timeout()).await?;
    }
    remote.print(&instance, |_| Ok(()))
}

/// Upgrades the instances of a newly deployed app one by one. After a failure, the remaining instances are skipped.
pub(in crate::commands) async fn upgrade_all(
    client: &Client,
    deployed: &Deployed,
    waves: &Waves,
) -> anyhow::Result<()> {
    let mut instances = client.call(instances::LIST, []).await?;
    instances.retain(|instance| instance.app == deployed.app && instance.wanted != InstanceState::Stopped);
    if instances.is_empty() {
        output::say("the app has no instance to upgrade; start one with `longshore flow start`");
    }
    let mut result = Ok(());
    let mut has_failed = false;
    for instance in instances {
        let name = text(&instance.instance);
        let tasks = &instance.tasks;
        let has_worked = !tasks.is_empty() || instance.completed != 0;
        // Skip finished jobs. After a failed upgrade, however, complete tasks may be servers that have exited.
        if has_worked
            && instance.upgrade.as_ref().is_none_or(|upgrade| upgrade.state != RolloutState::Failed)
            && tasks.iter().all(|task| task.state == TaskState::Complete)
        {
            output::say(&format!(
                "{name} is complete and was not upgraded; `longshore flow upgrade {name}` would run it again"
            ));
        } else if has_failed {
            output::say(&format!(
                "{name} stays at version {}, because the upgrade of another instance failed",
                instance.version
            ));
        } else if let Err(error) = roll(client, &name, Roll::Upgrade(Some(deployed.version)), waves).await {
            // A rollout that is merely waiting must not block the upgrades of the other instances.
            has_failed = Failed::of(&error).is_none_or(|failed| failed.exit() != Exit::TimedOut as u8);
            result = Err(error);
        }
    }
    result
}

/// Returns the rollout in progress, if any.
pub(in crate::commands) fn running(instance: &Instance) -> Option<&Rollout> {
    instance.upgrade.as_ref().filter(|rollout| rollout.state == RolloutState::Running)
}

/// Whether the last rollout failed and needs an operator's action.
pub(in crate::commands) fn has_failed(instance: &Instance) -> bool {
    instance.upgrade.as_ref().is_some_and(|rollout| rollout.state == RolloutState::Failed)
}

async fn begun(
    client: &Client,
    instance: Instance,
    (verb, since): (&str, u64),
    waves: &Waves,
) -> anyhow::Result<Instance> {
    if running(&instance).is_some() {
        let name = text(&instance.instance);
        output::say(&format!(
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
    let name = text(&instance.instance);
    let id = instance.upgrade.as_ref().map(|rollout| rollout.id);
    let undone = |instance: &Instance| instance.upgrade.as_ref()?.undoes.clone().filter(|failed| failed.id >= since);
    let mut said = String::new();
    let mut moved = Instant::now();
    while let Some(rollout) = running(&instance) {
        let failed = undone(&instance).map(|failed| failure(&instance, &failed));
        let line =
            format!("{}{}", if failed.is_some() { "rolling back to " } else { "" }, progress(&instance, rollout));
        if line != said {
            output::say(&format!("{name}: {line}"));
            said = line;
            moved = Instant::now();
        }
        if instance.wanted == InstanceState::Paused || (rollout.waits.is_some() && moved.elapsed() > client.timeout()) {
            let advice = format!("is waiting, and will resume automatically; see `longshore flow show {name}`");
            return Err(match failed {
                Some(failed) => Failed::new(Exit::Failed, format!("{name}: {failed}. The rollback {advice}")),
                None => Failed::new(Exit::TimedOut, format!("the upgrade of {name} {advice}")),
            }
            .into());
        }
        let lost = format!("the upgrade continues without this command; see `longshore flow show {name}`");
        instance = wait::next(client, &instance).await.inspect_err(|_| output::say(&lost))?;
        if instance.upgrade.as_ref().map(|rollout| rollout.id) != id && undone(&instance).map(|failed| failed.id) != id
        {
            return Err(
                Failed::new(Exit::Conflict, format!("another command has superseded this upgrade of {name}")).into()
            );
        }
    }
    match undone(&instance) {
        Some(failed) => Err(Failed::new(Exit::Failed, rolled_back(&instance, &failed)).into()),
        None => ended(instance),
    }
}

fn rolled_back(instance: &Instance, failed: &FailedRollout) -> String {
    let name = text(&instance.instance);
    let result = match &instance.upgrade {
        Some(back) if back.state == RolloutState::Failed => {
            format!("The rollback also failed: {}", progress(instance, back))
        }
        _ => format!("It was rolled back to {}", target(instance, instance.version, instance.specification)),
    };
    format!("{name}: {}. {result}; `longshore task logs {name}` shows the output", failure(instance, failed))
}

fn ended(instance: Instance) -> anyhow::Result<Instance> {
    let name = text(&instance.instance);
    let version = instance.version;
    let Some(rollout) = &instance.upgrade else {
        output::say(&format!("{name} is already at version {version}"));
        return Ok(instance);
    };
    let line = format!("{name}: {}", progress(&instance, rollout));
    if rollout.state == RolloutState::Failed {
        let back =
            if rollout.to < version { format!("upgrade {name} --to {version}") } else { format!("rollback {name}") };
        let current = target(&instance, version, instance.specification);
        let advice =
            format!("`longshore task logs {name}` shows the output; `longshore flow {back}` returns to {current}");
        return Err(Failed::new(Exit::Failed, format!("{line}. {advice}")).into());
    }
    output::say(&line);
    Ok(instance)
}

/// Names a specification by its version, adding its number only if several specifications share that version.
fn target(instance: &Instance, version: u32, specification: Option<u32>) -> String {
    let is_ambiguous = instance.specifications.iter().filter(|spec| spec.version == version).count() > 1;
    match specification {
        Some(number) if is_ambiguous => format!("specification {number} of version {version}"),
        _ => format!("version {version}"),
    }
}

/// Describes the failure that triggered an automatic rollback.
pub(super) fn failure(instance: &Instance, failed: &FailedRollout) -> String {
    let target = target(instance, failed.to, Some(failed.specification));
    format!("{target} stopped in wave {} ({})", failed.wave, text(&failed.reason))
}

/// Describes the progress of a rollout in one line.
pub(super) fn progress(instance: &Instance, upgrade: &Rollout) -> String {
    let Rollout { state, to, wave, ready, complete, tasks, away, failures, .. } = *upgrade;
    let target = target(instance, to, upgrade.specification);
    let mut line = match state {
        RolloutState::Running if upgrade.waits.is_some() => {
            format!("{target} is waiting because {}", text(&upgrade.waits))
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
        line += &format!(", {failures} failed ({})", text(&upgrade.reason));
    }
    line
}
