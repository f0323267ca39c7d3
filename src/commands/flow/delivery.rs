//! Describes blocked tasks, backlogs and losses.

use super::display_text;
use crate::output::{self, format_count};
use longshore_api::Client;
use longshore_api::instances::{self, Instance};
use longshore_wire::deployment::MIN_READY_TIME_MS;
use std::time::Duration;

/// A wave ends when its tasks have been ready for 10 s. A Troy task that is blocked from its start reports that up to
/// this much later.
const BLOCKAGE_REPORT_DELAY: Duration = Duration::from_secs(2);

/// Formats a backlog as `3.0 MiB, 1200 records`, or returns `None` if there is none.
pub(in crate::commands) fn format_backlog(bytes: u64, lag: u64) -> Option<String> {
    let mut parts = Vec::new();
    if bytes > 0 {
        parts.push(output::format_size(bytes));
    }
    if lag > 0 {
        parts.push(format_total(lag, "record"));
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}

fn format_total(count: u64, noun: &str) -> String {
    format_count(usize::try_from(count).unwrap_or(usize::MAX), noun)
}

/// Returns the entries of the NOTES column of `flow list`.
pub(super) fn notes(instance: &Instance) -> Vec<String> {
    let Some(delivery) = &instance.delivery else { return Vec::new() };
    let mut notes = Vec::new();
    notes.extend(format_backlog(delivery.backlog_bytes, delivery.lag).map(|backlog| format!("backlog {backlog}")));
    if delivery.dropped > 0 {
        notes.push(format!("{} dropped", format_total(delivery.dropped, "event")));
    }
    notes.extend(delivery.longest_blocked.as_ref().map(|task| format!("blocked: {}", task.blocked.cause)));
    notes
}

/// Returns the rows of `flow show`.
pub(super) fn rows(instance: &Instance) -> Vec<(&'static str, String)> {
    let Some(delivery) = &instance.delivery else { return Vec::new() };
    let mut rows = Vec::new();
    if let Some(task) = &delivery.longest_blocked {
        let tasks = format_count(delivery.blocked, "task");
        let age = output::format_age(task.blocked.since);
        rows.push(("blocked", format!("{tasks}; on '{}' for {age}: {}", task.node, task.blocked.cause)));
        rows.push(("next", task.blocked.advice.clone()));
    }
    rows.extend(format_backlog(delivery.backlog_bytes, delivery.lag).map(|backlog| ("backlog", backlog)));
    if delivery.dropped > 0 {
        let time = delivery.last_dropped.map(|time| format!(", the last {} ago", output::format_age(time)));
        let cause = delivery.drop_cause.as_ref().map(|cause| format!(": {cause}"));
        let events = format_total(delivery.dropped, "event");
        rows.push(("dropped", format!("{events}{}{}", time.unwrap_or_default(), cause.unwrap_or_default())));
    }
    if delivery.invalid > 0 {
        rows.push(("invalid", format_total(delivery.invalid, "event")));
    }
    rows.into_iter().map(|(name, text)| (name, output::sanitize(&text))).collect()
}

/// Returns the warning about blocked tasks at the end of a rollout that was followed for `elapsed`. They do not fail
/// the rollout, because the cause is usually their peer.
pub(super) async fn rollout_warning(client: &Client, instance: &Instance, elapsed: Duration) -> Option<String> {
    let has_restarted_tasks = elapsed >= Duration::from_millis(MIN_READY_TIME_MS);
    if has_restarted_tasks && instance.runtime.as_deref() == Some("troy") {
        tokio::time::sleep(BLOCKAGE_REPORT_DELAY).await;
        // The rollout has ended, so a failed lookup must not fail the command.
        if let Ok(latest) = client.call(instances::SHOW, [&instance.instance]).await {
            return describe_blocked_tasks(&latest);
        }
    }
    describe_blocked_tasks(instance)
}

fn describe_blocked_tasks(instance: &Instance) -> Option<String> {
    let delivery = instance.delivery.as_ref()?;
    let task = delivery.longest_blocked.as_ref()?;
    let name = display_text(&instance.instance);
    Some(format!(
        "{name} has {}, which a rollout does not count as failed; on '{}': {}; see `longshore flow show {name}`",
        format_count(delivery.blocked, "blocked task"),
        task.node,
        task.blocked.cause
    ))
}
