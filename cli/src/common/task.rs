//! Describes tasks.

use crate::common::remote::Remote;
use crate::common::source::format_source;
use crate::output::display_text;
use crate::output::{self, Table, cell};
use longshore_api::instances::Instance;
use longshore_api::nodes::NodeState;
use longshore_api::tasks::{ChangePhase, Task, TaskState};
use longshore_api::topics::OutboxBacklog;
use longshore_wire::deployment::Download;
use std::collections::BTreeMap;

/// An offline worker cannot say that it has data, but its task's last status shows whether it has started there.
pub(crate) fn has_run_before_outage(task: &Task) -> bool {
    let is_downloading = task.change.as_ref().is_some_and(|change| change.phase == ChangePhase::Downloading);
    let awaits_first_version = is_downloading && task.wanted_version == Some(task.version);
    matches!(task.state, TaskState::Unknown | TaskState::Lost) && !awaits_first_version
}

/// Whether a task's adoption has failed before it stopped anything.
pub(crate) fn has_refused_adoption(task: &Task) -> bool {
    task.hand_run && phase(task) == Some(ChangePhase::PrepareFailed)
}

/// Whether a task's adoption was refused or undone, so that only a command tries it again.
pub(crate) const fn has_failed_adoption(task: &Task) -> bool {
    task.hand_run && task.change_failure.is_some() && !task.frozen
}

/// Returns the name of a task's worker, or its id if it has no name.
pub fn worker_name(task: &Task) -> String {
    output::sanitize(task.node_name.as_ref().unwrap_or(&task.node))
}

/// Returns how far a task's switch to a new version or settings has progressed, if a switch is pending.
pub(crate) fn phase(task: &Task) -> Option<ChangePhase> {
    task.change.as_ref().map(|change| change.phase)
}

/// Returns the progress of the download that a task waits for, once it has started.
pub(crate) fn download(task: &Task) -> Option<Download> {
    let change = task.change.as_ref()?;
    Some(Download { bytes: change.bytes?, size: change.size?, bytes_per_second: change.bytes_per_second? })
}

/// Describes that progress with the bytes that have crossed the line, if they are fewer than those of the archive.
pub(crate) fn describe_download(task: &Task, download: Download) -> String {
    // Before the first byte, nobody knows whether the download is a difference.
    let received = task.downloaded_bytes.filter(|received| *received < download.bytes - download.bytes / 10);
    match if download.bytes == 0 { Some(0) } else { received } {
        Some(received) => {
            format!(
                "{} % done, {} downloaded",
                download.bytes * 100 / download.size.max(1),
                output::format_size(received)
            )
        }
        None => download.to_string(),
    }
}

/// Describes the undelivered records of a task's app on its worker.
pub(crate) fn describe_outboxes(task: &Task) -> Option<String> {
    let describe = |outbox: &OutboxBacklog| {
        let oldest = outbox.oldest.map(|time| format!(", the oldest from {} ago", output::format_age(time)));
        Some(format!(
            "{} for {}{}",
            format_backlog(outbox.bytes, outbox.records)?,
            outbox.topic,
            oldest.unwrap_or_default()
        ))
    };
    let parts: Vec<_> = task.outbox.iter().filter_map(describe).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// Says which secrets a task has an older value of, as the predicate of a sentence.
pub(crate) fn describe_outdated_secrets(task: &Task) -> Option<String> {
    let secrets = &task.outdated_secrets;
    let noun = if secrets.len() == 1 { "secret" } else { "secrets" };
    (!secrets.is_empty()).then(|| format!("has an older value of the {noun} {}", output::format_names(secrets)))
}

/// Formats a task's partitions as ranges: `0-3,9 (5 total)`.
pub(crate) fn format_partitions(task: &Task) -> String {
    let numbers = &task.partitions;
    let ranges = numbers.chunk_by(|a, b| a + 1 == *b).map(|range| match range {
        [first, .., last] => format!("{first}-{last}"),
        single => single[0].to_string(),
    });
    if numbers.is_empty() {
        "-".to_owned()
    } else {
        format!("{} ({} total)", ranges.collect::<Vec<_>>().join(","), numbers.len())
    }
}

/// Prints a table of tasks. The REASON column appears if any task has one, because it explains why a task is not
/// running.
pub(crate) fn print_table(remote: &Remote, tasks: &[Task]) -> anyhow::Result<()> {
    let reason = if tasks.iter().any(|task| !reasons(task).is_empty()) { "REASON" } else { "(REASON)" };
    let partitions_column =
        if tasks.iter().all(|task| task.partitions.is_empty()) { "(PARTITIONS)" } else { "PARTITIONS" };
    let health = if tasks.iter().any(|task| task.health.is_some()) { "HEALTH" } else { "(HEALTH)" };
    let is_behind = |task: &Task| task.wanted_version.is_some_and(|wanted| wanted != task.version);
    let wanted = if tasks.iter().any(is_behind) { "WANTED" } else { "(WANTED)" };
    let backlog_of = |task: &Task| format_backlog(task.backlog_bytes.unwrap_or(0), task.lag.unwrap_or(0));
    let backlog = if tasks.iter().any(|task| backlog_of(task).is_some()) { "BACKLOG" } else { "(BACKLOG)" };
    let dropped = if tasks.iter().any(|task| task.dropped > 0) { "DROPPED" } else { "(DROPPED)" };
    let names = [
        "TASK",
        "NODE",
        "STATE",
        health,
        "RESTARTS",
        "EXIT",
        "AGE",
        "VERSION",
        "(SOURCE)",
        wanted,
        partitions_column,
        backlog,
        dropped,
        reason,
    ];
    let mut table = Table::new(&names, remote.wide());
    for task in tasks {
        table.add_row(vec![
            cell(&task.task),
            worker_name(task),
            format_state(task),
            cell(&task.health),
            cell(&task.restarts),
            cell(&task.exit_code),
            cell(&task.blocked.as_ref().map(|blocked| blocked.since).or(task.since).map(output::format_age)),
            cell(&task.version),
            cell(&format_source(task.source.as_ref())),
            cell(&task.wanted_version),
            format_partitions(task),
            cell(&backlog_of(task)),
            cell(&task.dropped),
            cell(&reasons(task).join("; ")),
        ]);
    }
    table.print()
}

/// Returns the texts of the REASON column: the reason for the task's state, its older secrets, and any note about its
/// data.
fn reasons(task: &Task) -> Vec<String> {
    task.reason
        .clone()
        .into_iter()
        .chain(describe_outdated_secrets(task))
        .chain(task.data_note.clone())
        .chain(describe_outboxes(task).map(|outboxes| format!("outbox: {outboxes}")))
        .collect()
}

/// Formats a task's state. For the state `unknown`, adds the time at which it began.
fn format_state(task: &Task) -> String {
    match task.since {
        Some(since) if task.state == TaskState::Unknown => {
            format!("unknown since {}", output::format_time_of_day(since))
        }
        _ => state_name(task),
    }
}

/// Returns the state to display. The API reports a blocked task as `running`, which older clients expect.
pub(crate) fn state_name(task: &Task) -> String {
    if task.blocked.is_some() { "blocked".to_owned() } else { cell(&task.state) }
}

/// Summarizes the task states of an instance: `3/5 running, 1 lost, 1 pending`.
pub(crate) fn summarize(instance: &Instance) -> String {
    let tasks = &instance.tasks;
    let mut others: BTreeMap<String, usize> = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.state != TaskState::Running || task.blocked.is_some()) {
        *others.entry(state_name(task)).or_default() += 1;
    }
    let running = tasks.len() - others.values().sum::<usize>();
    let mut total = tasks.len();
    *others.entry("complete".to_owned()).or_default() += instance.completed;
    total += instance.completed;
    if instance.is_partitioned() {
        let noun = if instance.pending == 1 { "partition" } else { "partitions" };
        others.insert(format!("{noun} without a worker"), instance.pending);
    } else {
        others.insert("without a worker".to_owned(), instance.pending);
        total += instance.pending;
    }
    others.retain(|_, count| *count > 0);
    let others: String = others.iter().map(|(state, count)| format!(", {count} {state}")).collect();
    format!("{running}/{total} running{others}")
}

/// Whether the task's worker is disconnected.
pub(crate) fn is_offline(task: &Task) -> bool {
    task.node_state == Some(NodeState::NotConnected)
}

pub(crate) fn describe_task(task: &Task) -> String {
    let reason = task.reason.as_ref().map(|reason| format!(" ({})", output::sanitize(reason))).unwrap_or_default();
    format!("task {} on '{}' is {}{reason}", display_text(&task.task), display_text(&task.node_name), state_name(task))
}

/// Formats a backlog as `3.0 MiB, 1200 records`, or returns `None` if there is none.
pub(crate) fn format_backlog(bytes: u64, lag: u64) -> Option<String> {
    let mut parts = Vec::new();
    if bytes > 0 {
        parts.push(output::format_size(bytes));
    }
    if lag > 0 {
        parts.push(format_total(lag, "record"));
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}

pub(crate) fn format_total(count: u64, noun: &str) -> String {
    output::format_count(usize::try_from(count).unwrap_or(usize::MAX), noun)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_counts_partitions_without_a_worker() {
        let summary = |pending| summarize(&Instance { on: "partitions:4".to_owned(), pending, ..Instance::default() });
        assert_eq!(summary(1), "0/0 running, 1 partition without a worker");
        assert_eq!(summary(2), "0/0 running, 2 partitions without a worker");
    }
}
