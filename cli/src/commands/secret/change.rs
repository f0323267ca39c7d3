//! `longshore secret put` and `remove`, and what they report about the tasks that have an older value.

use super::format_label;
use super::parse_target;
use super::read_value;
use crate::args::secret::{Put, Remove};
use crate::common::Remote;
use crate::common::apps::details_without_files;
use crate::common::failures::Failures;
use crate::common::follow::follow;
use crate::common::plan;
use crate::common::warnings;
use crate::output::warn;
use crate::output::{self, format_count, format_names, sanitize};
use longshore_api::instances::{self, Instance, InstancePlan, Rollout};
use longshore_api::secrets::{self, Secret, SecretScope, SecretStored};
use longshore_api::{Client, apps};
use std::collections::BTreeSet;

/// Runs `longshore secret put`: stores the value from standard input, and with `--wait` follows its rollouts.
pub(super) async fn put(remote: &Remote, args: &Put) -> anyhow::Result<()> {
    let client = &remote.api;
    let (path, scope) = parse_target(&args.target)?;
    let value = read_value().await?;
    if !value.contains('\n') && longshore_input::trim(&value) != value {
        output::message("the value begins or ends with whitespace, which is preserved");
    }
    let scope = SecretScope { revoke: args.revoke, dry_run: args.dry_run, ..scope };
    let stored = client.call(secrets::PUT, path).query(&scope).bytes(value).await?;
    remote.print(&stored, |stored| print_stored(stored, args))?;
    if stored.plan.is_empty() {
        warn(undeclared_warning(client, path).await.as_deref());
    }
    let consequence = if args.revoke { "the revoked value" } else { "an older value" };
    warn_of_unreached(&stored.unreached, consequence);
    if args.dry_run {
        output::message("dry run: nothing was changed");
        return Ok(());
    }
    stored.plan.iter().for_each(plan::print_warnings);
    let names = affected_instances(&stored.rollouts, &stored.plan);
    if !args.wait {
        warn_of_older_values(client, names).await;
        return Ok(());
    }
    let mut failures = Failures::default();
    for name in names {
        failures.record(name, wait_for_rollout(client, name, &stored).await)?;
    }
    Ok(failures.report()?)
}

/// Runs `longshore secret remove`.
pub(super) async fn remove(remote: &Remote, args: &Remove) -> anyhow::Result<()> {
    let (path, scope) = parse_target(&args.target)?;
    let removed = remote.api.call(secrets::REMOVE, path).query(&SecretScope { dry_run: args.dry_run, ..scope }).await?;
    let label = format_label(&removed.app, &removed.name, removed.selector.as_deref());
    remote.print(&removed, |removed| {
        if removed.dry_run {
            output::line(&format!("would remove secret {label}"))?;
            return plan::print_all(&removed.plan);
        }
        output::line(&format!("removed secret {label}"))?;
        print_rollouts(&removed.rollouts)
    })?;
    warn_of_unreached(&removed.unreached, "the removed value");
    if args.dry_run {
        output::message("dry run: nothing was changed");
    } else {
        warn_of_older_values(&remote.api, affected_instances(&removed.rollouts, &removed.plan)).await;
    }
    Ok(())
}

/// Prints the result of `secret put`: whether the value changed, and its plan or the rollouts that it started.
fn print_stored(stored: &SecretStored, args: &Put) -> anyhow::Result<()> {
    let Secret { app, name, selector, .. } = &stored.secret;
    let label = format_label(app, name, selector.as_deref());
    output::line(&match (stored.changed, stored.dry_run) {
        (true, true) => format!("would store secret {label}"),
        (true, false) => format!("stored secret {label}"),
        (false, _) => format!("secret {label} is unchanged"),
    })?;
    if args.revoke {
        output::line(if stored.dry_run { "would erase its earlier values" } else { "erased its earlier values" })?;
    }
    if stored.dry_run {
        plan::print_all(&stored.plan)?;
    } else if !args.wait {
        print_rollouts(&stored.rollouts)?;
    }
    if stored.workers == Some(0) {
        output::message("no worker matches yet: only labels from `longshore node label` or a join token are matched");
    }
    Ok(())
}

/// Prints the names of the instances to which a secret change is rolling out, if there are any.
fn print_rollouts(instances: &[String]) -> anyhow::Result<()> {
    if instances.is_empty() {
        return Ok(());
    }
    output::line(&format!("rolling out to {}; see `longshore flow show`", sanitize(&instances.join(", "))))
}

/// Returns the names of the instances that declare a changed secret. Releases before 0.5 send no plan.
fn affected_instances<'a>(rollouts: &'a [String], plans: &'a [InstancePlan]) -> BTreeSet<&'a str> {
    rollouts.iter().chain(plans.iter().map(|plan| &plan.instance)).map(String::as_str).collect()
}

/// Warns about disconnected workers, each of which keeps an old secret value until it reconnects. `value` describes
/// that value in the message.
fn warn_of_unreached(workers: &[String], value: &str) {
    if !workers.is_empty() {
        let count = format_count(workers.len(), "worker");
        warn(Some(&format!("not connected, and still holding {value}: {count}: {}", workers.join(", "))));
    }
}

/// Warns about the tasks of these instances that lack the newest value of a secret. The change has already been made,
/// so a failed lookup does not fail the command.
async fn warn_of_older_values(client: &Client, names: BTreeSet<&str>) {
    for name in names {
        match client.call(instances::SHOW, [name]).await {
            Ok(instance) => {
                warn(warnings::describe_failing_tasks(&instance).as_deref());
                warnings::print_outdated_secrets(&instance);
            }
            Err(error) => warn(Some(&format!("cannot check whether tasks of {name} have an older value: {error}"))),
        }
    }
}

/// Follows the rollout of a stored value in one instance, and then warns about the tasks that it has not reached.
async fn wait_for_rollout(client: &Client, name: &str, stored: &SecretStored) -> anyhow::Result<()> {
    let mut instance = client.call(instances::SHOW, [name]).await?;
    let mut result = Ok(());
    if let Some(rollout) = find_rollout(&instance, stored).cloned() {
        let since = rollout.id;
        result = follow(client, &mut instance, rollout, since).await;
    }
    warnings::print_outdated_secrets(&instance);
    result
}

/// Returns the rollout that this `put` started in an instance, or that an earlier `put` of the same value left running.
/// A rollout that is halted by earlier failures has failed by the time of the response.
fn find_rollout<'a>(instance: &'a Instance, stored: &SecretStored) -> Option<&'a Rollout> {
    if stored.rollouts.contains(&instance.instance) {
        // Before feature level 9, a new value is rolled out as a new specification.
        return instance.secret_rollout.as_ref().or(instance.upgrade.as_ref());
    }
    let secret = format!("{}/{}", stored.secret.app, stored.secret.name);
    let is_planned = stored.plan.iter().any(|plan| plan.instance == instance.instance);
    instance
        .secret_rollout
        .as_ref()
        .filter(|last| (last.state.is_in_progress() || is_planned) && last.secrets.contains(&secret))
}

/// Returns a warning if no app declares the secret, which suggests a typo. The value is already stored, so a failed
/// lookup is ignored.
async fn undeclared_warning(client: &Client, [app, name]: [&str; 2]) -> Option<String> {
    let newest = details_without_files(client, app).await.ok()?;
    let declared: BTreeSet<&String> = newest.flows.values().flat_map(|flow| &flow.secrets).collect();
    if declared.iter().any(|declared| *declared == name) {
        return None;
    }
    let full_name = format!("{app}/{name}");
    for other in client.call(apps::LIST, []).await.ok()? {
        let other = details_without_files(client, &other.app).await.ok()?;
        if other.flows.values().any(|flow| flow.secrets.contains(&full_name)) {
            return None;
        }
    }
    let names: Vec<String> = declared.into_iter().cloned().collect();
    let names = if names.is_empty() { "none".to_owned() } else { format_names(&names) };
    Some(format!("version {} of the app '{app}' declares no secret '{name}'; it declares {names}", newest.version))
}
