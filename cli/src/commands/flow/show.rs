//! The output of `longshore flow list` and `flow show`.

use super::lease_length;
use super::schedule;
use super::specifications;
use crate::common::Remote;
use crate::common::delivery;
use crate::common::failover;
use crate::common::instance::describe_pending_groups;
use crate::common::instance::format_on;
use crate::common::options;
use crate::common::progress;
use crate::common::progress::is_of_secrets;
use crate::common::source::format_source;
use crate::common::task;
use crate::common::warnings;
use crate::output::display_text;
use crate::output::{self, Table, cell, format_count};
use longshore_api::apps::Reservation;
use longshore_api::instances::{Instance, RolloutKind, RolloutState};

/// Prints the instances as a table. The NOTES column appears if any instance needs attention.
pub(super) fn list(remote: &Remote, instances: &[Instance]) -> anyhow::Result<()> {
    let notes_column = if instances.iter().all(|instance| notes(instance).is_empty()) { "(NOTES)" } else { "NOTES" };
    let names = ["INSTANCE", "APP", "VERSION", "FLOW", "ON", "WHERE", "WANTED", "TASKS", "(WINDOW)", notes_column];
    let mut table = Table::new(&names, remote.wide());
    for instance in instances {
        table.add_row(vec![
            cell(&instance.instance),
            cell(&instance.app),
            format_version(instance),
            cell(&instance.flow),
            cell(&format_on(&instance.on, instance.per.as_deref())),
            cell(&instance.selector),
            cell(&instance.wanted),
            task::summarize(instance),
            cell(&instance.window.as_ref().map(options::describe_window)),
            cell(&notes(instance).join("; ")),
        ]);
    }
    table.print()
}

/// Formats the version, with the state of an unfinished rollout.
fn format_version(instance: &Instance) -> String {
    let version = instance.version;
    let Some(rollout) = progress::spec_rollout(instance) else { return version.to_string() };
    let to = rollout.to;
    let is_rollback = rollout.kind == Some(RolloutKind::Rollback);
    let target = match to {
        _ if is_rollback => "rollback".to_owned(),
        _ if to == version => "update".to_owned(),
        _ => to.to_string(),
    };
    let state = match rollout.state {
        RolloutState::Held => format!("{target} waiting for promotion"),
        RolloutState::Failed => format!("{target} failed"),
        RolloutState::Running if progress::waits_for_window(instance, rollout) => {
            format!("{target} waiting for window")
        }
        RolloutState::Running if is_rollback => format!("rolling back to {to}"),
        RolloutState::Running if to == version => "updating".to_owned(),
        RolloutState::Running => format!("rolling out {to}"),
        _ => return version.to_string(),
    };
    format!("{version} ({state})")
}

/// Summarizes what `flow show` explains: failed changes, secrets that are not rolled out, older workers, and delivery.
fn notes(instance: &Instance) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some(failed) = &instance.failed_changes {
        let rolled_back = failed.tasks.iter().filter(|task| task.rolled_back).count();
        let workers = format_count(failed.count, "worker");
        notes.push(if rolled_back == failed.count {
            format!("{workers} rolled back")
        } else {
            format!("change failed on {workers}")
        });
    }
    match instance.secret_rollout.as_ref().map(|rollout| rollout.state) {
        Some(RolloutState::Running) => notes.push("rolling out secrets".to_owned()),
        Some(RolloutState::Failed) => notes.push("secret rollout failed".to_owned()),
        _ => {}
    }
    if !instance.outdated_secrets.is_empty() {
        notes.push(format_count(instance.outdated_secrets.len(), "outdated secret"));
    }
    notes.extend(delivery::notes(instance));
    notes
}

/// Prints the output of `longshore flow show`: the instance's settings, rollouts, tasks and recent runs.
pub(super) fn show(remote: &Remote, instance: &Instance) -> anyhow::Result<()> {
    let mut rows = vec![
        ("instance", display_text(&instance.instance)),
        ("app", display_text(&instance.app)),
        ("version", display_text(&instance.version)),
        ("flow", display_text(&instance.flow)),
        ("on", display_text(&format_on(&instance.on, instance.per.as_deref()))),
        ("where", display_text(&instance.selector)),
        ("when_lost", failover::describe(instance)),
        ("data", display_text(&instance.data)),
        ("args", display_text(&instance.args)),
        ("wanted", display_text(&instance.wanted)),
        ("tasks", task::summarize(instance)),
    ];
    if let Some(source) = format_source(instance.source.as_ref()) {
        rows.insert(3, ("source", display_text(&source)));
    }
    rows.extend(instance.reserve.as_ref().map(|reserve| ("reserve", format_reservation(reserve))));
    rows.extend(lease_length(instance).map(|length| ("lease", length.to_string())));
    rows.extend(schedule::schedule_rows(instance));
    rows.extend(instance.owner.as_ref().map(|owner| ("owner", display_text(owner))));
    rows.extend(instance.window.as_ref().map(|window| ("window", options::describe_window(window))));
    rows.extend(instance.freeze.as_ref().map(|it| ("freeze", format!("{}, until the next change", display_text(it)))));
    rows.extend(instance.halted.as_ref().map(|reason| ("catch-up", format!("halted: {}", display_text(reason)))));
    rows.extend(instance.rollout_options.as_ref().map(|stored| ("options", options::describe_stored(stored))));
    rows.extend(delivery::rows(instance));
    rows.extend(rollout_rows(instance));
    rows.extend(progress::describe_wait(instance).map(|wait| ("waiting", wait)));
    rows.extend(warnings::describe_failed_changes(instance).into_iter().map(|text| ("failed", text)));
    rows.extend(warnings::describe_outdated_secrets(instance).into_iter().map(|text| ("outdated", text)));
    rows.extend(describe_pending_groups(instance).into_iter().map(|reason| ("pending", reason)));
    rows.extend(warnings::warnings(instance));
    for (name, value) in rows {
        output::line(&format!("{name:<9}  {value}"))?;
    }
    output::line("")?;
    if instance.specifications.len() > 1 {
        specifications::print_table(instance)?;
        output::line("")?;
    }
    task::print_table(remote, &instance.tasks)?;
    schedule::print_runs(instance)
}

fn format_reservation(reserve: &Reservation) -> String {
    let memory = reserve.memory.map(|bytes| format!("{} of memory", output::format_size(bytes)));
    let cpu = reserve.cpu.map(|thousandths| format!("{} CPU", f64::from(thousandths) / 1000.0));
    memory.into_iter().chain(cpu).collect::<Vec<_>>().join(", ")
}

/// Returns the rows for the last rollout of a specification and the last one of secrets, each headed by its kind.
fn rollout_rows(instance: &Instance) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();
    // A complete rollout of secrets matters only until the next change.
    let is_latest = instance.upgrade.as_ref().is_some_and(is_of_secrets);
    let secrets = instance.secret_rollout.as_ref().filter(|last| is_latest || last.state != RolloutState::Complete);
    for rollout in progress::spec_rollout(instance).into_iter().chain(secrets) {
        rows.extend(rollout.undoes.as_ref().map(|failed| ("failed", progress::describe_failure(instance, failed))));
        let heading = if is_of_secrets(rollout) { "secrets" } else { progress::noun(rollout) };
        rows.push((heading, progress::describe(instance, rollout)));
        rows.extend(warnings::describe_already_failing(instance, rollout).map(|text| ("warning", text)));
    }
    let suspended = progress::spec_rollout(instance)
        .filter(|it| it.state.is_in_progress() && progress::suspension(instance).is_some());
    rows.extend(suspended.map(|rollout| ("next", progress::describe_next_step(instance, rollout))));
    rows
}
