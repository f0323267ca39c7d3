//! `join --set KEY=VALUE`: the keys that it cannot set, and those that the environment sets instead.

use longshore_cli::args::token::Join;
use longshore_cli::error::CliError;
use longshore_cli::output;
use std::path::Path;
use toml::Value;

/// The keys that follow from the token and the generated secret.
const GENERATED_KEYS: [&str; 5] =
    ["node.roles", "cluster.name", "auth.credential", "auth.worker_credential", "auth.secret_file"];

/// Rejects the keys that `join` sets itself.
pub(super) fn check_keys(args: &Join) -> Result<(), CliError> {
    match args.settings.iter().find(|(key, _)| GENERATED_KEYS.contains(&key.as_str())) {
        Some((key, _)) => Err(CliError::usage(format!("--set {key}: `join` sets this key itself"))),
        None => Ok(()),
    }
}

/// Returns the value that `--set` gives to a key whose type is a string.
pub(super) fn text(args: &Join, key: &str) -> Option<String> {
    let (_, text) = args.settings.iter().rfind(|(name, _)| name == key)?;
    match text.parse() {
        Ok(Value::String(unquoted)) => Some(unquoted),
        _ => Some(text.clone()),
    }
}

/// Warns if environment variables have changed the configuration in a way that `file` does not record.
pub(super) fn warn_of_unsaved_variables(file: &Path) {
    let Ok(saved) = longshore_config::load(file, std::iter::empty()) else { return };
    for (name, value) in std::env::vars_os() {
        let (Ok(name), Ok(value)) = (name.into_string(), value.into_string()) else { continue };
        let Some((section, key)) = name.strip_prefix("LONGSHORE_").and_then(|rest| rest.split_once("__")) else {
            continue;
        };
        let key = format!("{section}.{key}").to_ascii_lowercase();
        if longshore_config::load(file, [(name.clone(), value)].into_iter()).is_ok_and(|config| config != saved) {
            output::message(&format!(
                "warning: {name} is not saved, so a worker that starts without it has another {key}. To save it, run this \
                 command again with --set {key}=VALUE"
            ));
        }
    }
}
