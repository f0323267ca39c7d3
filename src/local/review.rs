//! Prints what a restore or recovery has brought back, and the operator's next steps.

use crate::local::control_dir::ControlDir;
use longshore_cli::output::{line, sanitize};
use longshore_storage::{NewGroup, RestoreReview};
use longshore_wire::worker::LEASE_WAIT_MS;

/// Prints the operator's next steps after a restore or recovery into `dir`.
pub(super) fn print_next_steps(group: &NewGroup, dir: &ControlDir, cluster: &str) -> anyhow::Result<()> {
    let review = &group.review;
    let data = dir.path.display();
    let seconds = LEASE_WAIT_MS / 1000;
    print_restored_credentials(review)?;
    line(&format!("\n{data} now contains control node {}, the only member of cluster '{cluster}'.", group.node))?;
    if let Some(old_data) = &group.backup_dir {
        line(&format!("The old data is kept in {}.", old_data.display()))?;
    }
    line(
        "Next: 1. Make sure that no other control node of the old cluster is running, or ever starts with its old data directory.",
    )?;
    line(&match &dir.config_file {
        Some(file) => format!("      2. Start this node's service, or `longshore run -c {}`.", file.display()),
        None => format!(
            "      2. Check that node.data_dir in this node's configuration is {data} (with both roles: its parent).\n         \
             Then start the node with `longshore run -c FILE`, without --bootstrap."
        ),
    })?;
    line(
        "      3. On the other control nodes, move the control role's data directory aside and start them: they join as new members.",
    )?;
    line(if review.has_ticket_key {
        "      4. Workers reconnect. Those that joined or got a new secret after this state was saved wait for `longshore node admit`."
    } else {
        "      4. Workers reconnect, except those that joined or got a new secret later: this state is too old to contain the key\n         \
         for their tickets. Run `longshore join` on them again, or give them a valid secret."
    })?;
    print_missing_key_advice(review)?;
    line(
        "\nInstances and secrets are as they were when this state was saved. Repeat unfinished and later changes, and put\n\
          every secret that has changed since again: until then, new tasks and workers before 0.5.0 get its old value.",
    )?;
    line("\nStrict mode is as it was then, too. If you turned it on later, run `longshore cluster strict on` again.")?;
    line(
        "\nApps may connect to the services that this state allows them. Repeat every later deploy that revoked a right.",
    )?;
    line(
        "\nTasks that were started or changed later keep running as they are, unless they have a lease; `longshore status` names them.\n\
          Wait for their workers, repeat every later `node label`, and then apply your file again. Before you start a flow with\n\
          leases again, check `longshore data list`: the cluster does not know where the newest data is.",
    )?;
    line(
        "\nWorkers that wait for `node admit` get their labels back; their tasks that this state lacks then restart once, with their data.",
    )?;
    if !review.protects_exclusive_tasks {
        return line(&format!(
            "\nWarning: at the feature level that `cluster level --hold` has pinned, the cluster cannot prevent exclusive tasks from running twice. Before step 2,\n\
             wait {seconds} s, and stop any task with `--when-lost wait` that has moved since."
        ));
    }
    line(&format!("\nTasks with a lease start {seconds} s after this node, when the old leases have expired."))?;
    if review.held_instances.is_empty() {
        return Ok(());
    }
    line(
        "These instances resume only the tasks that a worker reports; `longshore flow release INSTANCE` starts the rest:",
    )?;
    line(&format!("  {}", sanitize(&review.held_instances.join(", "))))
}

/// Prints how to recover the secrets and webhooks whose encryption key is not in the restored state.
fn print_missing_key_advice(review: &RestoreReview) -> anyhow::Result<()> {
    if review.secrets_without_key.is_empty() && review.webhooks_without_key.is_empty() {
        return Ok(());
    }
    line(
        "\nThis state lacks a secret key. After step 2, run `longshore secret key load FILE`.\n\
          Without that file, running tasks keep their secrets, but these must be set again:",
    )?;
    for secret in &review.secrets_without_key {
        line(&format!("  longshore secret put {}", sanitize(secret)))?;
    }
    for name in &review.webhooks_without_key {
        line(&format!("  longshore webhook remove {0}; longshore webhook add {0} -", sanitize(name)))?;
    }
    Ok(())
}

fn print_restored_credentials(review: &RestoreReview) -> anyhow::Result<()> {
    line(
        "\nThese tokens and credentials are valid again. If any were revoked since, revoke them now; repeat any rotations after `longshore node admit`:",
    )?;
    for credential in &review.credentials {
        let secrets: Vec<String> = credential.secrets.iter().map(u32::to_string).collect();
        line(&format!(
            "  credential  {} (role {}, secret {})",
            sanitize(&credential.name),
            credential.role,
            secrets.join(" and ")
        ))?;
    }
    for token in &review.tokens {
        line(&format!("  token       {} (scope {})", sanitize(&token.name), token.scope))?;
    }
    Ok(())
}
