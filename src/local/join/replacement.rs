//! What `join` checks on a machine that replaces another one.

use super::{derive_verifier, settings};
use longshore_cli::args::token::Join;
use longshore_cli::error::{CliError, Exit};
use longshore_cli::output::sanitize;
use longshore_config::Config;
use longshore_transport::Secret;
use longshore_wire::credential::JoinToken;
use longshore_worker::stored_node_id;
use std::path::Path;

/// Gives this machine the name of the worker that it replaces. Fails if the options ask for another one.
pub(super) fn take_name(args: &mut Join, name: &str) -> Result<(), CliError> {
    let requested = settings::text(args, "node.name").or_else(|| args.name.clone());
    if requested.is_some_and(|requested| requested != name) {
        let name = sanitize(name);
        return Err(CliError::usage(format!("this token replaces '{name}', so the machine must have that name")));
    }
    args.name = Some(name.to_owned());
    Ok(())
}

/// Whether this machine got its credential from this token. Fails if it has run as a worker with another one: keeping
/// that credential, as other joins do, would report success and replace nothing.
pub(super) fn has_used_token(config: &Config, token: &JoinToken, file: &Path) -> Result<bool, CliError> {
    if let Ok(secret) = Secret::from_file(&config.auth.secret_file)
        && derive_verifier(&secret, &config.node.name, token).credential == config.auth.credential
    {
        return Ok(true);
    }
    if stored_node_id(&config.node.data_dir).is_none() {
        return Ok(false);
    }
    let message = format!(
        "this machine is already a worker, and only a new one can replace '{}'. To make it new, stop the node, and move {} \
         and the directory {} aside. Keep the directory: it may hold the only copy of its data",
        sanitize(&config.node.name),
        file.display(),
        config.node.data_dir.display()
    );
    Err(CliError::new(Exit::Conflict, message))
}
