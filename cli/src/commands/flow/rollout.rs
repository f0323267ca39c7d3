//! The commands that start or continue a rollout: upgrade, update, restart, rollback and promote.

use super::parse_when_lost;
use super::specifications;
use crate::args::flow::{Promote, Restart, Rollback, Update, Upgrade};
use crate::args::rollout::RolloutFlags;
use crate::common::Remote;
use crate::common::arguments;
use crate::common::failover;
use crate::common::options;
use crate::common::plan;
use crate::common::progress;
use crate::common::progress::has_failed;
use crate::common::progress::spec_rollout;
use crate::common::upgrade::{announce_and_follow, upgrade_instance};
use crate::common::wait;
use crate::common::wait::Goal;
use crate::common::warnings;
use crate::error::CliError;
use crate::output::display_text;
use crate::output::{self, format_names};
use longshore_api::instances::{
    self, Failover, Instance, Placement, PromoteRollout, Rollout, StartRollout, Undo, UpdateInstance, WhenLost,
};
use std::time::Instant;

/// Runs `longshore flow upgrade`.
pub(super) async fn upgrade(remote: &Remote, args: &Upgrade) -> anyhow::Result<()> {
    let name = &args.instance.instance;
    if args.dry_run {
        let request = StartRollout { to: args.to, dry_run: true, ..options::to_request(&args.waves) };
        let planned = remote.api.call(instances::UPGRADE, [name]).body(&request).await?;
        return print_dry_run(remote, &planned, &plan::describe_delays(&planned, &request));
    }
    remote.print(&upgrade_instance(&remote.api, name, args.to, &args.waves).await?, |_| Ok(()))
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
    if args.dry_run {
        if remote.format != output::Format::Json {
            specifications::print_table(&instance)?;
            output::line("")?;
        }
        settings.extend(plan::describe_delays(&instance, &request.rollout));
        return print_dry_run(remote, &instance, &settings);
    }
    if let Some(plan) = instance.plan.as_ref().filter(|plan| !plan.end.is_empty()) {
        let (tasks, workers) = (output::format_count(plan.end.len(), "task"), format_names(&plan.end));
        output::message(&format!("{}: this update ends {tasks}, on {workers}", display_text(name)));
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
    if has_rollout && !args.waves.detach && instance.pending > 0 && progress::suspension(&instance).is_none() {
        let deadline = Instant::now() + client.timeout();
        instance = wait::until(Goal::ReadyWhereConnected, client, instance, deadline).await?;
    }
    remote.print(&instance, |_| Ok(()))
}

/// Runs `longshore flow restart`.
pub(super) async fn restart(remote: &Remote, args: &Restart) -> anyhow::Result<()> {
    let name = &args.instance.instance;
    let before = remote.api.call(instances::SHOW, [name]).await?;
    let request = StartRollout { dry_run: args.dry_run, ..options::to_request(&args.waves) };
    let instance = remote.api.call(instances::RESTART, [name]).body(&request).await?;
    if args.dry_run {
        return print_dry_run(remote, &instance, &plan::describe_delays(&instance, &request));
    }
    let rollout = spec_rollout(&instance).cloned();
    remote
        .print(&announce_and_follow(&remote.api, instance, rollout, (before.revision, &args.waves)).await?, |_| Ok(()))
}

/// Describes the changes to an instance's window and stored options.
fn compare_settings(before: &Instance, after: &Instance) -> Vec<String> {
    let window = |instance: &Instance| instance.window.as_ref().map(options::describe_window);
    let stored = |instance: &Instance| instance.rollout_options.as_ref().map(options::describe_stored);
    // Any other change of `when_lost` is a rollout.
    let choice = |instance: &Instance| match instance.failover {
        _ if (before.when_lost, after.base_specification().map(|it| it.when_lost))
            != (WhenLost::Replace, Some(WhenLost::Replace)) =>
        {
            None
        }
        Some(Failover::Unchosen) => Some(Failover::Unchosen.to_string()),
        _ => Some(failover::stated(instance).to_string()),
    };
    let settings = [
        ("when_lost", choice(before), choice(after)),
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
    let undo = args.undo.as_deref().map(|what| if what == "secret" { Undo::Secret } else { Undo::Version });
    let request = StartRollout { undo, dry_run: args.dry_run, ..options::to_request(&args.waves) };
    let instance = client.call(instances::ROLLBACK, [name]).body(&request).await?;
    let changes = describe_rollback(&before, &instance, undo);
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

/// Describes the settings that a rollback changes, or the secrets. `after` is the response to its request.
fn describe_rollback(before: &Instance, after: &Instance, undo: Option<Undo>) -> Vec<String> {
    let mut changes = rollback_specs(before, after).map(|(from, to)| plan::compare_specs(from, to)).unwrap_or_default();
    if let Some(preview) = before.rollback.as_ref().filter(|_| undo != Some(Undo::Version)) {
        for secret in &preview.secrets {
            changes.push(format!("secret {}: newest value -> older value", display_text(secret)));
        }
        for secret in &preview.restored_secrets {
            changes.push(format!("secret {}: older value -> newest value", display_text(secret)));
        }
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

/// Runs `longshore flow promote`: continues a rollout that has paused after updating its first tasks (the canary).
pub(super) async fn promote(remote: &Remote, args: &Promote) -> anyhow::Result<()> {
    let client = &remote.api;
    let name = &args.instance.instance;
    let request = PromoteRollout { force: args.consents.force, dry_run: args.dry_run };
    let mut instance = client.call(instances::PROMOTE, [name]).body(&request).await?;
    let rollout = StartRollout { now: args.now, canary: Some(String::new()), ..StartRollout::default() };
    if args.dry_run {
        return print_dry_run(remote, &instance, &plan::describe_delays(&instance, &rollout));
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
    let mut waves = RolloutFlags::default();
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
