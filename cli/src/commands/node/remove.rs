//! `longshore node remove`.

use crate::common::Remote;
use crate::common::nodes::warn_of_valid_credentials;
use crate::error::{CliError, Exit};
use crate::output::{self, Format, sanitize};
use longshore_api::Consents;
use longshore_api::nodes::{self, ExposedSecret, RemoveNodeQuery, RemovedNode};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long `--revoke` waits for the worker's leases to expire. Those of the default length take under a minute.
const LEASE_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn remove(remote: &Remote, node: &str, query: &RemoveNodeQuery) -> anyhow::Result<()> {
    let mut response = remote.api.call(nodes::REMOVE, [node]).query(query).await?;
    // Print this before any wait: it is urgent, and a later response lacks the tasks that have moved.
    if remote.format != Format::Json {
        for credential in &response.revoked_credentials {
            output::message(&format!("revoked credential {}", sanitize(credential)));
        }
        if query.revoke {
            print_secrets(&response.secrets)?;
        }
    }
    if response.pending.is_some() {
        response.pending = wait_for_removal(remote, &response.id, query).await;
        response.removed = response.pending.is_none();
    }
    remote.print(&response, |response| {
        print_removal(node, response);
        Ok(())
    })?;
    warn_of_valid_credentials(&response.valid_credentials);
    if query.force && !response.dangers.is_empty() {
        return Err(CliError::new(Exit::Conflict, format!("{node} is locked out, but was not removed")).into());
    }
    let Some(reason) = response.pending else { return Ok(()) };
    let message = format!("{node} is locked out, but still listed; repeat this command later: {reason}");
    Err(CliError::new(Exit::Conflict, message).into())
}

/// Repeats the removal of a worker that is locked out. Returns the reason if it does not succeed.
async fn wait_for_removal(remote: &Remote, id: &str, query: &RemoveNodeQuery) -> Option<String> {
    output::message("the machine is locked out; waiting for its session to close and its leases to expire");
    let deadline = Instant::now() + LEASE_TIMEOUT;
    loop {
        sleep(POLL_INTERVAL).await;
        match remote.api.call(nodes::REMOVE, [id]).query(query).await {
            Ok(response) if response.removed || Instant::now() >= deadline => return response.pending,
            Ok(_) => (),
            Err(error) => return Some(error.to_string()),
        }
    }
}

fn print_removal(node: &str, response: &RemovedNode) {
    if !response.removed && response.pending.is_none() {
        let advice = format!(
            "{node} is locked out, and stays listed so that a spare can replace it: `longshore token create NAME --scope join --replaces {node}`"
        );
        output::message(&sanitize(&advice));
    }
    if let Err(refusal) = Consents::default().check(response.dangers.iter().cloned()) {
        output::message(&sanitize(&format!("its removal was {refusal}")));
    }
    if !response.removed {
        return;
    }
    output::message(&format!("removed node {}", sanitize(node)));
    let tasks = response.may_still_run.join(", ");
    if !tasks.is_empty() {
        output::message(&format!(
            "the removed node's tasks may still run there until its machine shuts down or reconnects: {tasks}"
        ));
    }
}

fn print_secrets(secrets: &[ExposedSecret]) -> anyhow::Result<()> {
    if secrets.is_empty() {
        output::message("the cluster knows of no secret on that machine");
        return Ok(());
    }
    output::message("Replace these secrets, here and in the systems that check them:");
    for secret in secrets {
        let note = if secret.in_use { "" } else { "    # only if an earlier task there has used it" };
        output::line(&format!("{}{note}", sanitize(&secret.command)))?;
    }
    Ok(())
}
