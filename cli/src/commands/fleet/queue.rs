//! `longshore queue`, and the `--queue` option of `exec` and `file send`.

mod wait;

use super::exec::write_lines;
use super::node_label;
use crate::args::ReadOptions;
use crate::args::queue::{Queue, QueueOptions};
use crate::commands::Remote;
use crate::output::{self, Table, cell, format_count, format_timestamp, sanitize};
use longshore_api::queue::{
    self, CancelQueueQuery, NewQueueEntry, QueueDetails, QueueEntry, QueueKind, QueueQuery, QueueState, QueueTarget,
};
use longshore_wire::shorten;
use std::time::Duration;

/// The request that queues a file waits as long as the control nodes would need to replicate it at this rate.
const MIN_REPLICATION_BYTES_PER_SECOND: u64 = 128 * 1024;
/// A list shows this much of each command, unless it is wide.
const MAX_LISTED_BYTES: usize = 60;

/// Runs a `longshore queue` subcommand. `wait_limit` is the `--timeout`, if the user has given one.
pub(crate) async fn queue(remote: &Remote, args: Queue, wait_limit: Option<Duration>) -> anyhow::Result<()> {
    match args {
        Queue::List(reading) => {
            let entries = remote.fetch(remote.api.call(queue::LIST, []).query(&reading.into()), reading).await?;
            remote.print(&entries, |entries| list(remote, entries))
        }
        Queue::Show { id, wait: true, .. } => wait::wait(remote, &id, wait_limit).await,
        Queue::Show { id, wait: false, reading } => show(remote, &id, reading).await,
        Queue::Cancel { id, force } => {
            let entry = remote.api.call(queue::CANCEL, [&id]).query(&CancelQueueQuery { force }).await?;
            if entry.counts.started > 0 {
                let advice = match entry.kind {
                    QueueKind::Configure | QueueKind::Reboot => "it cannot be stopped there",
                    _ if force => "it is being stopped there",
                    _ => "it continues there; --force stops it",
                };
                output::message(&format!(
                    "already started on {}: {advice}",
                    format_count(entry.counts.started, "worker")
                ));
            }
            remote.print(&entry, |entry| {
                let is_cancelled = matches!(entry.state, QueueState::Pending | QueueState::Cancelled);
                let result = if is_cancelled { "is cancelled" } else { "had already finished" };
                output::line(&format!("{} {result}: {}", entry.id, format_counts(entry)))
            })
        }
    }
}

/// Returns a request that lacks only its command or file.
pub(super) fn new_entry(options: &QueueOptions) -> NewQueueEntry {
    NewQueueEntry {
        expires: format_expires(options.expires),
        max_failures: options.max_failures,
        ..NewQueueEntry::default()
    }
}

pub(super) fn format_expires(expires: Option<Duration>) -> Option<String> {
    expires.map(|expires| format!("{}ms", expires.as_millis()))
}

/// Queues a request that refers to `uploaded_bytes` of a file, and prints its id.
pub(super) async fn add(remote: &Remote, request: &NewQueueEntry, uploaded_bytes: u64) -> anyhow::Result<()> {
    let timeout = remote.api.timeout() + Duration::from_secs(uploaded_bytes / MIN_REPLICATION_BYTES_PER_SECOND);
    let entry = remote.api.call(queue::ADD, []).body(request).timeout(timeout).await?;
    remote.print(&entry, |entry| {
        announce(entry);
        output::line(&entry.id)
    })
}

/// Queues a request, and prints each worker's outcome.
pub(super) async fn add_and_wait(remote: &Remote, request: &NewQueueEntry) -> anyhow::Result<()> {
    let entry = remote.api.call(queue::ADD, []).body(request).await?;
    announce(&entry);
    wait::wait(remote, &entry.id, remote.explicit_timeout).await
}

fn announce(entry: &QueueEntry) {
    let (workers, expires) = (format_count(entry.workers, "worker"), format_timestamp(entry.expires_ms));
    output::message(&format!("queued for {workers} until {expires}; see `longshore queue show {}`", entry.id));
}

fn list(remote: &Remote, entries: &[QueueEntry]) -> anyhow::Result<()> {
    let mut table = Table::new(&["ID", "STATE", "WORKERS", "AGE", "(EXPIRES)", "WHO", "WHAT"], remote.wide());
    let max_bytes = if remote.wide() { usize::MAX } else { MAX_LISTED_BYTES };
    for entry in entries {
        table.add_row(vec![
            cell(&entry.id),
            cell(&entry.state),
            format_counts(entry),
            output::format_age(entry.created_ms),
            format_timestamp(entry.expires_ms),
            cell(&entry.who),
            shorten(format_action(entry), max_bytes),
        ]);
    }
    table.print()
}

async fn show(remote: &Remote, id: &str, reading: ReadOptions) -> anyhow::Result<()> {
    let query = QueueQuery { consistency: reading.into(), ..QueueQuery::default() };
    remote.print(
        &remote.fetch(fetch_all(remote, id, query), reading).await?,
        |QueueDetails { entry, targets, .. }| {
            output::line(&format!("{}: {}", entry.id, format_action(entry)))?;
            let end = match entry.finished_ms {
                Some(finished_ms) => format!("finished at {}", format_timestamp(finished_ms)),
                None => format!("expires at {}", format_timestamp(entry.expires_ms)),
            };
            output::line(&format!("queued by {} at {}; {end}", cell(&entry.who), format_timestamp(entry.created_ms)))?;
            output::line(&format!("{}: {}\n", entry.state, format_counts(entry)))?;
            let mut table = Table::new(&["WORKER", "(ID)", "STATE", "SINCE", "DETAIL"], remote.wide());
            for target in targets {
                let result = &target.line.result;
                let error = result.error.as_ref().map(|error| &error.detail);
                let exit = target.line.exit_code.map(|code| format!("exit code {code}"));
                table.add_row(vec![
                    node_label(result),
                    cell(&result.node),
                    cell(&target.state),
                    cell(&target.since_ms.map(format_timestamp)),
                    cell(&error.or(exit.as_ref()).or(target.path.as_ref()).or(target.note.as_ref())),
                ]);
            }
            table.print()?;
            if targets.iter().any(|target| target.line.stdout.as_ref().is_some_and(|stdout| !stdout.is_empty())) {
                output::line("")?;
            }
            note_hidden_output(entry);
            targets.iter().try_for_each(print_output)
        },
    )
}

/// Fetches all pages, and sorts the targets by name. The entry and the index are those of the first page.
async fn fetch_all(remote: &Remote, id: &str, mut query: QueueQuery) -> Result<QueueDetails, longshore_api::Error> {
    let mut details = remote.api.call(queue::SHOW, [id]).query(&query).await?;
    query.after = details.next.take();
    while query.after.is_some() {
        let page = remote.api.call(queue::SHOW, [id]).query(&query).await?;
        details.targets.extend(page.targets);
        query.after = page.next;
    }
    details.targets.sort_by(|a, b| a.line.result.node_name.cmp(&b.line.result.node_name));
    Ok(details)
}

fn print_output(target: &QueueTarget) -> anyhow::Result<()> {
    let name = node_label(&target.line.result);
    if target.truncated && target.line.stdout.is_some() {
        output::message(&format!("longshore: the output of {name} is truncated; at most its last 4 KiB are stored"));
    }
    write_lines(&name, "stdout", &target.line.stdout_bytes())?;
    write_lines(&name, "stderr", &target.line.stderr_bytes())
}

fn note_hidden_output(entry: &QueueEntry) {
    if entry.kind == QueueKind::Exec && entry.command.is_none() {
        output::message("arguments and output are shown only to a token with the scope admin");
    }
}

fn format_action(entry: &QueueEntry) -> String {
    let quote = |argument: &String| {
        let is_plain =
            !argument.is_empty() && argument.chars().all(|c| c.is_alphanumeric() || "-_./:=,@%+".contains(c));
        if is_plain { argument.clone() } else { format!("'{}'", argument.replace('\'', r"'\''")) }
    };
    let subject = match (&entry.command, entry.to.as_deref()) {
        (Some(command), _) => command.iter().map(quote).collect::<Vec<_>>().join(" "),
        (None, None | Some("")) => entry.name.clone(),
        (None, Some(to)) => format!("{} to {to}", entry.name),
    };
    match entry.kind {
        QueueKind::Configure | QueueKind::Reboot => sanitize(&subject),
        kind => sanitize(&format!("{kind} {subject}")),
    }
}

fn format_counts(QueueEntry { counts, .. }: &QueueEntry) -> String {
    let named = [
        (counts.done, "done"),
        (counts.failed, "failed"),
        (counts.not_done, "not done"),
        (counts.unknown, "unknown"),
        (counts.started, "started"),
        (counts.waiting, "waiting"),
    ];
    let present = named.iter().filter(|(count, _)| *count > 0);
    present.map(|(count, name)| format!("{count} {name}")).collect::<Vec<_>>().join(", ")
}
