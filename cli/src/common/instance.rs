//! Describes an instance, and says what it waits for.

use crate::output::{self, cell};
use longshore_api::instances::{Instance, PendingReason, Unsettled, UnsettledReason};

/// Whether the instance has pending work for which no worker is eligible.
pub fn has_no_eligible_worker(instance: &Instance) -> bool {
    use PendingReason::{InsufficientResources, MissingLabel, NoWorker, NotConnected};
    matches!(instance.reason_code, Some(NoWorker | InsufficientResources | MissingLabel | NotConnected))
}

/// Returns the details of a reason for which the instance has not settled, if it has that reason.
pub(crate) fn unsettled(instance: &Instance, reason: UnsettledReason) -> Option<Unsettled> {
    instance.convergence.as_ref()?.reasons.iter().find(|it| it.reason == reason).cloned()
}

/// Describes how many tasks or partitions are unassigned, and why.
pub(crate) fn describe_pending(instance: &Instance) -> Option<String> {
    let unit = if instance.is_partitioned() { "partition" } else { "task" };

    let reason = output::sanitize(instance.reason.as_ref()?);
    Some(format!("{}: {reason}", output::format_count(instance.pending, unit)))
}

/// Like [`describe_pending`], but with one line for each label value of `--per` that lacks tasks.
pub(crate) fn describe_pending_groups(instance: &Instance) -> Vec<String> {
    let label = instance.base_specification().map_or(&instance.per, |spec| &spec.per);
    let mut lines = Vec::new();
    let mut unlisted = instance.pending;
    for group in &instance.pending_groups {
        let tasks = output::format_count(group.pending, "task");
        lines.push(output::sanitize(&format!("{tasks} for {}={}: {}", cell(label), group.value, group.reason)));
        unlisted = unlisted.saturating_sub(group.pending);
    }
    if lines.is_empty() {
        lines.extend(describe_pending(instance));
    } else if unlisted > 0 {
        lines.push(output::format_count(unlisted, "more task"));
    }
    lines
}

/// Formats a placement, such as `all` or `1 per site`.
pub(crate) fn format_on(on: &str, per: Option<&str>) -> String {
    per.map_or_else(|| on.to_owned(), |label| format!("{on} per {label}"))
}
