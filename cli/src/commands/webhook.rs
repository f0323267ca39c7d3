//! `longshore webhook`: manages the URLs to which the cluster posts its events.

use crate::args::webhook::Webhook as Args;
use crate::common::Remote;
use crate::error::{CliError, Exit};
use crate::output::{self, Table, cell, sanitize};
use anyhow::Context as _;
use longshore_api::webhooks::{self, NewWebhook, Webhook};
use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

/// The maximum number of bytes read from standard input. It exceeds the size of the longest URL in UTF-16.
const MAX_INPUT_BYTES: u64 = 12 * 1024;

/// Runs a `longshore webhook` subcommand.
pub(crate) async fn webhook(remote: &Remote, args: Args) -> anyhow::Result<()> {
    match args {
        Args::Add { name, url, kinds } => {
            let url = if url == "-" { read_url().context("cannot read the URL from standard input")? } else { url };
            let request = NewWebhook { name, url: longshore_input::trim(&url).to_owned(), kinds };
            remote.print(&remote.api.call(webhooks::ADD, []).body(&request).await?, |added| {
                let name = &added.name;
                output::message(&format!(
                    "added webhook '{name}'; try it with `longshore webhook test {name}`. Its signing key is shown only once:"
                ));
                output::line(&added.secret)
            })
        }
        Args::List(reading) => {
            let all = remote.fetch(remote.api.call(webhooks::LIST, []).query(&reading.into()), reading).await?;
            remote.print(&all, |all| list(remote, all))
        }
        Args::Test { name } => {
            let result = remote.api.call(webhooks::TEST, [&name]).await?;
            remote.print(&result, |result| {
                if !result.delivered {
                    return Ok(());
                }
                output::line(&format!("sent a test message to '{name}' (HTTP {})", cell(&result.status)))
            })?;
            let Some(error) = result.error else { return Ok(()) };
            Err(CliError::new(Exit::Failed, format!("the test of webhook '{name}' failed: {}", sanitize(&error)))
                .into())
        }
        Args::Remove { name } => {
            let removed = remote.api.call(webhooks::REMOVE, [&name]).await?;
            remote.print(&removed, |_| output::line(&format!("removed webhook '{name}'")))
        }
    }
}

fn read_url() -> io::Result<String> {
    if io::stdin().is_terminal() {
        output::message("paste the URL and press Enter:");
        return io::BufReader::new(output::stdin()).lines().next().unwrap_or(Ok(String::new()));
    }
    let mut bytes = Vec::new();
    output::stdin().take(MAX_INPUT_BYTES).read_to_end(&mut bytes)?;
    longshore_input::decode(&bytes)
}

/// Prints the webhooks and their state as a table.
fn list(remote: &Remote, all: &[Webhook]) -> anyhow::Result<()> {
    let gap = if all.iter().any(|webhook| webhook.last_gap.is_some()) { "LAST GAP" } else { "(LAST GAP)" };
    let mut table = Table::new(&["NAME", "KINDS", "STATE", "PENDING", "LAST SENT", gap, "ERROR"], remote.wide());
    for webhook in all {
        let state = match (webhook.failing_since, webhook.last_delivered) {
            _ if webhook.stopped_since.is_some() => "stopped".to_owned(),
            (Some(since), _) => format!("failing for {}", output::format_age(since)),
            (None, Some(_)) => "ok".to_owned(),
            (None, None) => "new".to_owned(),
        };
        table.add_row(vec![
            cell(&webhook.name),
            if webhook.kinds.is_empty() { "all".to_owned() } else { cell(&webhook.kinds) },
            state,
            cell(&webhook.pending),
            cell(&webhook.last_delivered.map(output::format_timestamp)),
            cell(&webhook.last_gap.map(output::format_timestamp)),
            cell(&webhook.error),
        ]);
    }
    table.print()
}
