//! The commands that start or continue a rollout: upgrade, update, rollback and promote.

use super::follow::follow;
use super::progress::{self, has_failed, spec_rollout};
use super::wait::Proof;
use super::{Remote, arguments, display_text, options, parse_when_lost, plan, specifications, wait, warn, warnings};
use crate::args::flow::{Promote, Rollback, Update, Upgrade};
use crate::args::rollout::RolloutOptions;
use crate::error::{CliError, Exit};
use crate::output::{self, format_names};
use longshore_api::Client;
use longshore_api::apps::Deployed;
use longshore_api::instances::{
    self, Instance, InstanceState, Placement, PromoteRollout, Rollout, StartRollout, UpdateInstance,
};
use longshore_api::tasks::TaskState;
use std::time::Instant;

/// Runs `longshore flow upgrade`.
pub(super) async fn upgrade(remote: &Remote, args: &Upgrade) -> anyhow::Result<()> {
    let name = &args.instance.instance;
    if args.dry_run {
        let request = StartRollout { to: args.to, dry_run: true, ..options::to_request(&args.waves) };
        let planned = remote.api.call(instances::UPGRADE, [name]).body(&request).await?;
        return print_dry_run(remote, &planned, &plan::describe_gates(&planned, &request));
    }
    remote.print(&upgrade_instance(&remote.api, name, args.to, &args.waves).await?, |_| Ok(()))
}

/// Upgrades an instance to a version, by default the newest, and follows the rollout unless `--detach` is set.
async fn upgrade_instance(
    client: &Client,
    name: &str,
    to: Option<u32>,
    waves: &RolloutOptions,
) -> anyhow::Result<Instance> {
    let before = client.call(instances::SHOW, [name]).await?;
    let request = StartRollout { to, ..options::to_request(waves) };
    let instance = client.call(instances::UPGRADE, [name]).body(&request).await?;
    let rollout = spec_rollout(&instance).cloned();
    if rollout.is_none() && !waves.detach {
        output::message(&format!("{} is already at version {}", display_text(&name), instance.version));
    }
    let instance = announce_and_follow(client, instance, rollout, (before.revision, waves)).await?;
    if !waves.detach {
        wait::check_any_task_works(&instance)?;
    }
    Ok(instance)
}

/// Upgrades the instances of a newly deployed app one by one. After a failure, the remaining instances are skipped.
pub(in crate::commands) async fn upgrade_all(
    client: &Client,
    deployed: &Deployed,
    waves: &RolloutOptions,
) -> anyhow::Result<()> {
    let mut result = Ok(());
    let mut has_failed = false;
    for instance in upgradable_instances(client, &deployed.app).await? {
        let name = display_text(&instance.instance);
        if has_failed {
            output::message(&format!(
                "{name} stays at version {}, because the upgrade of another instance failed",
                instance.version
            ));
            warnings::print_outdated_secrets(&instance);
        } else if let Err(error) = upgrade_instance(client, &name, Some(deployed.version), waves).await {
            // A rollout that is merely waiting must not block the upgrades of the other instances.
            has_failed = CliError::from_anyhow(&error).is_none_or(|failed| failed.exit_code() != Exit::TimedOut as u8);
            result = Err(error);
        }
    }
    result
}

/// Returns the instances that `app deploy --upgrade` upgrades, and says which ones it skips.
pub(in crate::commands) async fn upgradable_instances(client: &Client, app: &str) -> anyhow::Result<Vec<Instance>> {
    let mut instances = client.call(instances::LIST, []).await?;
    instances.retain(|instance| instance.app == app && instance.wanted != InstanceState::Stopped);
    if instances.is_empty() {
        output::message("the app has no instance to upgrade; start one with `longshore flow start`");
    }
    let (finished, upgradable): (Vec<_>, Vec<_>) = instances.into_iter().partition(is_finished_job);
    for instance in finished {
        let name = display_text(&instance.instance);
        output::message(&format!(
            "{name} is complete and was not upgraded; `longshore flow upgrade {name}` would run it again"
        ));
    }
    Ok(upgradable)
}

/// Whether all tasks are complete. After a failed upgrade, however, complete tasks may be servers that have exited.
fn is_finished_job(instance: &Instance) -> bool {
    let has_run = !instance.tasks.is_empty() || instance.completed != 0;
    has_run && !has_failed(instance) && instance.tasks.iter().all(|task| task.state == TaskState::Complete)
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
    let window = options::to_window(&args.window, before.window.as_ref())?;
    let version = args.app_version.or(before.base_specification().map(|base| base.version));
    let request = UpdateInstance {
        version: args.app_version,
        args: arguments::resolve(client, (&before.app, version), &before.flow, &args.args).await?,
        unset_args: args.unset_args.clone(),
        on: args.on.clone().map(Placement::Text),
        per: if args.no_per { Some(String::new()) } else { args.per.clone() },
        selector: args.selector.clone(),
        when_lost: args.when_lost.as_deref().map(parse_when_lost),
        rollout: options::to_request(&args.waves),
        rollout_options: args.store_options.then(|| options::to_stored(&args.waves.storable).unwrap_or_default()),
        window,
        no_window: args.window.no_window,
        dry_run: args.dry_run,
        ..UpdateInstance::default()
    };
    let instance = client.call(instances::UPDATE, [name]).body(&request).await?;
    let mut settings = compare_settings(&before, &instance);
    warn(instance.plan.as_ref().and_then(plan::describe_ended_tasks).as_deref());
    if args.dry_run {
        if remote.format != output::Format::Json {
            specifications::print_table(&instance)?;
            output::line("")?;
        }
        settings.extend(plan::describe_gates(&instance, &request.rollout));
        return print_dry_run(remote, &instance, &settings);
    }
    for setting in &settings {
        output::message(&format!("{}: {setting}", display_text(name)));
    }
    let is_new = |rollout: &&Rollout| before.upgrade.as_ref().is_none_or(|last| last.id < rollout.id);
    let rollout = spec_rollout(&instance).filter(|rollout| is_new(rollout) || rollout.state.is_in_progress()).cloned();
    if rollout.is_none() && settings.is_empty() {
        output::message(&format!("{} already has this specification", display_text(name)));
    }
    let has_rollout = rollout.is_some();
    if has_rollout && has_failed(&before) {
        output::message("note: this update is based on the current specification, not on the one that failed");
    }
    let mut instance = announce_and_follow(client, instance, rollout, (before.revision, &args.waves)).await?;
    // The rollout does not wait for tasks that have no worker yet, so wait for them here.
    if has_rollout && !args.waves.detach && instance.pending > 0 && progress::suspended_rollout(&instance).is_none() {
        let deadline = Instant::now() + client.timeout();
        instance = wait::until_settled_on_connected_workers(client, instance, deadline, Proof::Ready).await?;
    }
    remote.print(&instance, |_| Ok(()))
}

/// Describes the changes to an instance's window and stored options.
fn compare_settings(before: &Instance, after: &Instance) -> Vec<String> {
    let window = |instance: &Instance| instance.window.as_ref().map(options::describe_window);
    let stored = |instance: &Instance| instance.rollout_options.as_ref().map(options::describe_stored);
    let settings = [
        ("window", window(before), window(after)),
        ("stored options", stored(before), stored(after)),
        ("freeze", before.freeze.clone(), after.freeze.clone()),
    ];
    let or_none = |value: Option<String>| value.unwrap_or_else(|| "none".to_owned());
    let changed = settings.into_iter().filter(|(_, old, new)| old != new);
    changed.map(|(name, old, new)| format!("{name}: {} -> {}", or_none(old), or_none(new))).collect()
}

/// Runs `longshore flow rollback`, and says what it changes.
pub(super) async fn rollback(remote: &Remote, args: &Rollback) -> anyhow::Result<()> {
    let client = &remote.api;
    let name = &args.instance.instance;
    let before = client.call(instances::SHOW, [name]).await?;
    let request = StartRollout { dry_run: args.dry_run, ..options::to_request(&args.waves) };
    let instance = client.call(instances::ROLLBACK, [name]).body(&request).await?;
    let changes = describe_rollback(&before, &instance);
    if let Some(warning) = describe_older_secrets(&before, &instance) {
        output::message(&format!("WARNING: {warning}"));
    }
    if args.dry_run {
        return print_dry_run(remote, &instance, &changes);
    }
    if !changes.is_empty() {
        output::message(&format!("{}: the rollback changes {}", display_text(name), changes.join("; ")));
    }
    // The request may join an automatic rollback, which then counts as success rather than as a failed upgrade.
    let rollout = instance.upgrade.clone();
    remote.print(&announce_and_follow(client, instance, rollout, (u64::MAX, &args.waves)).await?, |_| Ok(()))
}

/// Describes the settings that a rollback changes, and the secrets whose newest value it restores. `after` is the
/// response to its request.
fn describe_rollback(before: &Instance, after: &Instance) -> Vec<String> {
    let mut changes = rollback_specs(before, after).map(|(from, to)| plan::compare_specs(from, to)).unwrap_or_default();
    for secret in before.rollback.iter().flat_map(|preview| &preview.restored_secrets) {
        changes.push(format!("secret {}: older value -> newest value", display_text(secret)));
    }
    changes
}

/// Returns the specification that a rollback leaves, and the one that it returns to.
fn rollback_specs<'a>(
    before: &'a Instance,
    after: &'a Instance,
) -> Option<(&'a instances::Specification, &'a instances::Specification)> {
    let to = after.base_specification()?;
    if let Some(preview) = &before.rollback {
        return Some((&preview.from, to));
    }
    // Releases before 0.5 send no preview.
    let failed = before.upgrade.as_ref().filter(|_| has_failed(before)).and_then(|failed| failed.specification);
    let failed = before.specifications.iter().find(|spec| Some(spec.number) == failed);
    Some((failed.or(before.base_specification())?, to))
}

/// Returns a warning if a rollback brings back an older value of a secret.
fn describe_older_secrets(before: &Instance, after: &Instance) -> Option<String> {
    let name = display_text(&after.instance);
    let planned = after.plan.iter().flat_map(|plan| &plan.secrets).filter(|secret| secret.older);
    let mut secrets: Vec<String> = planned.map(|secret| secret.secret.clone()).collect();
    if secrets.is_empty() {
        secrets.extend(before.rollback.iter().flat_map(|preview| preview.secrets.clone()));
    }
    if secrets.is_empty() {
        // Releases before 0.5 send no plan, but their specifications record when the values were read.
        let (from, to) = rollback_specs(before, after).filter(|_| after.plan.is_none())?;
        return (to.secrets < from.secrets)
            .then(|| format!("this rollback returns {name} to OLDER VALUES of the secrets that were changed last"));
    }
    let mut warning =
        format!("this rollback returns {name} to an OLDER VALUE of the secret {}", format_names(&secrets));
    if describe_rollback(before, after).is_empty() {
        warning += &format!(
            ", and keeps version {} (to change the version, use `longshore flow upgrade {name} --to N`)",
            after.version
        );
    }
    Some(format!(
        "{warning}. If that value has leaked, run `longshore secret put {} --revoke`",
        display_text(&secrets[0])
    ))
}

/// Runs `longshore flow promote`: continues a rollout that has paused after updating its first tasks (the canary).
pub(super) async fn promote(remote: &Remote, args: &Promote) -> anyhow::Result<()> {
    let client = &remote.api;
    let name = &args.instance.instance;
    let request = PromoteRollout { force: args.force, dry_run: args.dry_run };
    let mut instance = client.call(instances::PROMOTE, [name]).body(&request).await?;
    let rollout = StartRollout { now: args.now, canary: Some(String::new()), ..StartRollout::default() };
    if args.dry_run {
        return print_dry_run(remote, &instance, &plan::describe_gates(&instance, &rollout));
    }
    let is_in_progress = spec_rollout(&instance).is_some_and(|rollout| rollout.state.is_in_progress());
    if args.now && is_in_progress && instance.window.is_some() {
        // An update without changes only sets the options of the running rollout.

        let request = UpdateInstance { rollout, expected_revision: Some(instance.revision), ..Default::default() };
        instance = Instance { plan: instance.plan, ..client.call(instances::UPDATE, [name]).body(&request).await? };
    }
    output::message(&format!("promoted the rollout of {}", display_text(name)));
    let rollout = spec_rollout(&instance).cloned();
    let since = rollout.as_ref().map_or(0, |rollout| rollout.id);
    let mut waves = RolloutOptions::default();
    waves.detach = args.detach;
    remote.print(&announce_and_follow(client, instance, rollout, (since, &waves)).await?, |_| Ok(()))
}

/// Prints the plan of a dry run, followed by `details`.
fn print_dry_run(remote: &Remote, planned: &Instance, details: &[String]) -> anyhow::Result<()> {
    remote.print(planned, |planned| {
        if let Some(plan) = &planned.plan {
            plan::print(plan)?;
        }
        details.iter().try_for_each(|detail| output::line(&format!("    {detail}")))
    })?;
    warnings::print_withdrawn_secrets(planned);
    output::message("dry run: nothing was changed");
    Ok(())
}

/// Follows a rollout unless `--detach` is set. Whatever the result, then warns about the tasks that are left behind.
/// `since` is the instance's revision before this command.
async fn announce_and_follow(
    client: &Client,
    mut instance: Instance,
    rollout: Option<Rollout>,
    (since, waves): (u64, &RolloutOptions),
) -> anyhow::Result<Instance> {
    let plan = instance.plan.take();
    plan.iter().for_each(plan::print_warnings);
    let mut result = Ok(());
    if let Some(rollout) = rollout {
        if rollout.state.is_in_progress() && progress::suspended_rollout(&instance).is_none() {
            output::message(&format!(
                "the {} is in progress, and continues even if this command exits; see `longshore flow show {}`",
                progress::noun(&rollout),
                display_text(&instance.instance)
            ));
        }
        if waves.detach {
            warn(warnings::describe_failing_tasks(&instance).as_deref());
        } else {
            result = follow(client, &mut instance, rollout, since).await;
        }
    }
    warnings::print_after_change(&instance);
    result.map(|()| Instance { plan, ..instance })
}
