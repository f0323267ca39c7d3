//! `longshore node waiting` and `node admit`: admits held workers, and those whose secret the cluster has lost.

use crate::args::node::Admit;
use crate::common::Remote;
use crate::common::nodes::explain_replacement;
use crate::error::{CliError, Exit};
use crate::output::warn;
use crate::output::{self, Table, cell, sanitize};
use longshore_api::admissions::{self, Admission, AdmissionReason, AdmissionState, AdmitOutcome};
use longshore_api::nodes::{self, NodeState};
use longshore_api::{Client, Code, Consistency, ReadQuery};
use std::time::{Duration, Instant};

/// The maximum number of workers named in the note below `node list`.
const MAX_LISTED_NAMES: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs `longshore node waiting`: lists the workers that await admission.
pub(super) async fn list_waiting(remote: &Remote) -> anyhow::Result<()> {
    remote.print(&remote.api.call(admissions::LIST, []).await?, |workers| {
        let mut table = Table::new(&["NAME", "STATE", "REASON", "CREDENTIAL", "ADDRESS", "ID", "LABELS", "SINCE"], remote.wide());
        for Admission { name, state, reason, credential, address, id, labels, since, .. } in workers {
            let labels = cell(&labels.as_deref().unwrap_or("(unknown)"));
            table.add_row(vec![cell(name), cell(state), cell(reason), cell(credential), cell(address), cell(id), labels, output::format_timestamp(*since)]);
        }
        table.print()?;
        if workers.iter().any(|worker| worker.state == AdmissionState::Waiting && worker.labels.is_none()) {
            output::message(
                "warning: a worker with unknown labels is admitted without those from its join token and from `node label`, and \
                 stops the tasks that depend on them. To prevent that, use `longshore node admit NAME --label NAME=VALUE`",
            );
        }
        Ok(())
    })
}

/// Prints a note about workers that await admission, which `node list` omits. Errors are ignored, because older control
/// nodes lack the route.
pub(super) async fn print_waiting_note(remote: &Remote) {
    let query = ReadQuery { consistency: Consistency::Local };
    let workers = remote.api.call(admissions::LIST, []).query(&query).await.unwrap_or_default();
    let waiting = || workers.iter().filter(|worker| worker.state == AdmissionState::Waiting);
    let names: Vec<String> = waiting().take(MAX_LISTED_NAMES).map(|worker| sanitize(&worker.name)).collect();
    if !names.is_empty() {
        let count = waiting().count();
        let names = names.join(", ");
        output::message(&format!("{count} waiting for `longshore node admit`: {names}; see `longshore node waiting`"));
    }
}

/// Says how many waiting workers `--all` has left out.
async fn print_skipped_note(remote: &Remote) {
    let workers = remote.api.call(admissions::LIST, []).await.unwrap_or_default();
    let is_skipped = |worker: &&Admission| {
        matches!(worker.reason, Some(AdmissionReason::Held | AdmissionReason::Removed | AdmissionReason::Replaced))
    };
    let count = workers.iter().filter(is_skipped).count();
    if count > 0 {
        output::message(&format!(
            "--all skips held, removed and replaced workers, of which {count} wait; admit each by its name or id in `longshore node waiting`"
        ));
    }
}

/// Runs `longshore node admit`. Fails if any of the workers was not admitted.
pub(super) async fn admit(remote: &Remote, args: &Admit) -> anyhow::Result<()> {
    let labels = (!args.labels.is_empty()).then(|| args.labels.join(", "));
    // Look the old worker up first, because its record goes when the new one registers.
    let replaced = match &args.replaces {
        Some(old) => Some(remote.api.call(nodes::SHOW, [old]).await?),
        None => None,
    };
    let (name, replaces) = (args.name.clone(), args.replaces.clone());
    let request = admissions::Admit { nodes: args.nodes.clone(), all: args.all, labels, name, replaces };
    let result = remote.api.call(admissions::ADMIT, []).body(&request).await?;
    let admitted = &result.admitted;
    let rejected = &result.refused;
    remote.print(&result, |_| {
        if admitted.is_empty() && rejected.is_empty() {
            output::message("no worker was admitted");
        }
        for worker in admitted {
            let name = sanitize(&worker.name);
            let labels = match worker.labels.as_deref() {
                None | Some("") => String::new(),
                Some(labels) => format!(" with the labels {}", sanitize(labels)),
            };
            output::message(&format!("admitted {name}{labels}; the worker will join on its next connection attempt"));
        }
        Ok(())
    })?;
    if args.all {
        print_skipped_note(remote).await;
    }
    if let Some(old) = replaced
        && rejected.is_empty()
    {
        explain_replacement(old);
        warn(result.outbox_warning.as_deref());
    }
    for worker in admitted.iter().filter(|worker| worker.labels.is_none()) {
        output::message(&format!(
            "warning: the former labels of {0} are unknown, so it will stop the tasks that depend on them. Set them with \
             `longshore node admit {0} --label …` before it connects, or with `longshore node label` afterwards",
            sanitize(&worker.name)
        ));
    }
    if let Some(first) = rejected.first() {
        let message = format!("{} not admitted; {}: {}", rejected.len(), cell(&first.name), cell(&first.reason));
        return Err(CliError::new(Exit::Conflict, sanitize(&message)).into());
    }
    if args.wait { wait_until_connected(&remote.api, admitted).await } else { Ok(()) }
}

async fn wait_until_connected(client: &Client, workers: &[AdmitOutcome]) -> anyhow::Result<()> {
    let deadline = Instant::now() + client.timeout();
    for worker in workers {
        while !is_connected(client, &worker.id).await? {
            if Instant::now() >= deadline {
                let name = sanitize(&worker.name);
                let message = format!("{name} is admitted, but has not connected yet; see `longshore node list`");
                return Err(CliError::new(Exit::TimedOut, message).into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

async fn is_connected(client: &Client, id: &str) -> anyhow::Result<bool> {
    match client.call(nodes::SHOW, [id]).await {
        Ok(node) => Ok(!matches!(node.state, NodeState::Launching | NodeState::Connecting | NodeState::NotConnected)),
        // An admitted worker is registered when it connects.
        Err(error) if error.code() == Code::NotFound => Ok(false),
        Err(error) => Err(error.into()),
    }
}
