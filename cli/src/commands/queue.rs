//! `longshore queue`, and the `--queue` option of `exec` and `file send`.

use crate::args::ReadOptions;
use crate::args::queue::Queue;
use crate::common::Remote;
use crate::common::fleet::node_label;
use crate::common::queue::{fetch_all, note_hidden_output, print_output, wait};
use crate::output::{self, Table, cell, format_count, format_timestamp, sanitize};
use longshore_api::queue::{
    self, CancelQueueQuery, QueueDetails, QueueEntry, QueueKind, QueueListQuery, QueueQuery, QueueState,
};
use longshore_wire::shorten;
use std::time::Duration;

/// A list shows this much of each command, unless it is wide.
const MAX_LISTED_BYTES: usize = 60;

/// Runs a `longshore queue` subcommand. `wait_limit` is the `--timeout`, if the user has given one.
pub(crate) async fn queue(remote: &Remote, args: Queue, wait_limit: Option<Duration>) -> anyhow::Result<()> {
    match args {
        Queue::List(reading) => {
            let query = QueueListQuery { selector: None, consistency: reading.into() };
            let entries = remote.fetch(remote.api.call(queue::LIST, []).query(&query), reading).await?;
            remote.print(&entries, |entries| list(remote, entries))
        }
        Queue::Show { id, wait: true, .. } => wait(remote, &id, wait_limit).await,
        Queue::Show { id, wait: false, reading } => show(remote, &id, reading).await,
        Queue::Cancel { id, force } => {
            let entry = remote.api.call(queue::CANCEL, [&id]).query(&CancelQueueQuery { force }).await?;
            if entry.counts.started > 0 {
                let advice = match entry.kind {
                    QueueKind::Configure | QueueKind::Reboot => "it cannot be stopped there",
                    QueueKind::Upgrade => "a trial that has begun continues there",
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
                    cell(&target.note.as_ref().or(error).or(exit.as_ref()).or(target.path.as_ref())),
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
        QueueKind::Configure | QueueKind::Reboot | QueueKind::Upgrade => sanitize(&subject),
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
