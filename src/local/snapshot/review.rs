//! Tells the operator what a restore or recovery has brought back, and what to do next.

use crate::output::{line, plain};
use longshore_storage::{Founded, Review};
use longshore_wire::worker::LEASE_WAIT_MS;
use std::path::Path;

pub(in crate::local) fn next_steps(founded: &Founded, data: &Path, cluster: &str) -> anyhow::Result<()> {
    let (review, data, seconds) = (&founded.review, data.display(), LEASE_WAIT_MS / 1000);
    valid_again(review)?;
    line(&format!("\n{data} now contains control node {}, the only member of cluster '{cluster}'.", founded.node))?;
    if let Some(kept) = &founded.kept {
        line(&format!("The old data is in {}; delete it when everything works.", kept.display()))?;
    }
    line(
        "Next: 1. Make sure that no other control node of the old cluster runs, or ever starts with its old data directory.",
    )?;
    line("      2. Start this node with `longshore run -c FILE`, without --bootstrap.")?;
    line("      3. Empty the data directories of the other control nodes, then start them: they join as new members.")?;
    line(if review.has_ticket_key {
        "      4. Workers reconnect. Those that joined or got a new secret later wait for `longshore node admit`."
    } else {
        "      4. Workers reconnect, except those that joined or got a new secret later: this state is too old to have the key\n         \
         of their tickets. Run `longshore join` on them again, or give them a valid secret."
    })?;
    without_key(review)?;
    line(
        "\nFlows that were started later are stopped when their workers reconnect, and their data stays. Before you start one again,\n\
          wait for its workers, and see `longshore data list`: the cluster does not know where the newest data is.",
    )?;
    if !review.protects_exclusive_tasks {
        return line(&format!(
            "\nWarning: at the feature level that is held, the cluster cannot keep exclusive tasks from running twice. Before step 2,\n\
             wait {seconds} s, and stop any task with `--when-lost wait` that has moved since."
        ));
    }
    line(&format!("\nTasks with a lease start {seconds} s after this node, when the old leases have expired."))?;
    if review.held_instances.is_empty() {
        return Ok(());
    }
    line(
        "These instances continue where a worker reports their tasks; `longshore flow release INSTANCE` starts the rest:",
    )?;
    line(&format!("  {}", plain(&review.held_instances.join(", "))))
}

fn without_key(review: &Review) -> anyhow::Result<()> {
    if review.secrets_without_key.is_empty() && review.webhooks_without_key.is_empty() {
        return Ok(());
    }
    line(
        "\nSnapshots do not hold the secret key. After step 2, run `longshore secret key load FILE`.\n\
          Without that file, running tasks keep their secrets, and these must be given again:",
    )?;
    for secret in &review.secrets_without_key {
        line(&format!("  longshore secret put {}", plain(secret)))?;
    }
    review
        .webhooks_without_key
        .iter()
        .try_for_each(|name| line(&format!("  longshore webhook remove {0}; longshore webhook add {0} -", plain(name))))
}

fn valid_again(review: &Review) -> anyhow::Result<()> {
    line(
        "\nThese tokens and credentials are valid again. Repeat later revocations now, and later rotations after `longshore node admit`:",
    )?;
    for credential in &review.credentials {
        let secrets: Vec<String> = credential.secrets.iter().map(u32::to_string).collect();
        line(&format!(
            "  credential  {} (role {}, secret {})",
            plain(&credential.name),
            credential.role,
            secrets.join(" and ")
        ))?;
    }
    review
        .tokens
        .iter()
        .try_for_each(|token| line(&format!("  token       {} (scope {})", plain(&token.name), token.scope)))
}
