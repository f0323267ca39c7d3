//! `join --set KEY=VALUE`: converts text from the command line to values of the configuration file.

use crate::args::token::Join;
use crate::error::CliError;
use crate::output;
use longshore_config::Config;
use std::path::Path;
use toml::{Table, Value};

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

/// Sets `section.key` in a configuration. The text is a TOML value if that suits the key, and otherwise a string, which
/// for a list is comma-separated. The error never quotes the value of `proxy.url`.
pub(super) fn set(config: &mut Table, key: &str, text: &str) -> Result<(), CliError> {
    let error = |reason: &str| CliError::usage(format!("--set {}: {reason}", output::sanitize(key)));
    let (section, name) = key.split_once('.').ok_or_else(|| error("expected SECTION.KEY, such as worker.users"))?;
    let mut keys = match config.get(section) {
        None => Table::new(),
        Some(Value::Table(keys)) => keys.clone(),
        Some(_) => return Err(error("the file has a list of such sections; edit it instead")),
    };
    let mut first_reason = None;
    for value in text.parse::<Value>().into_iter().chain([Value::from(text)]) {
        keys.insert(name.to_owned(), value);
        let changed = Table::from_iter([(section.to_owned(), Value::Table(keys.clone()))]);
        match toml::from_str::<Config>(&changed.to_string()) {
            Ok(_) => {
                config.extend(changed);
                return Ok(());
            }
            Err(cause) => first_reason = first_reason.or_else(|| Some(cause.message().to_owned())),
        }
    }
    Err(error(&output::sanitize(&first_reason.unwrap_or_default())))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_takes_the_type_of_its_key() {
        let mut table = Table::new();
        for (key, text) in [
            ("node.name", "1234"),
            ("node.ephemeral", "true"),
            ("worker.users", "postgres, redis"),
            ("worker.exec", r#"["a,b"]"#),
            ("worker.forward", "22"),
            ("limits.pending", "7"),
            ("dns.timeout", "9s"),
        ] {
            assert!(set(&mut table, key, text).is_ok(), "{key}");
        }
        let Config { node, worker, limits, dns, .. } = toml::from_str(&table.to_string()).unwrap();
        assert_eq!((node.name.as_str(), node.ephemeral, limits.pending, dns.timeout.as_secs()), ("1234", true, 7, 9));
        assert_eq!(worker.users, ["postgres", "redis"]);
        assert_eq!((worker.exec, worker.forward), (vec!["a,b".to_owned()], vec![22]));
    }

    #[test]
    fn invalid_setting_is_rejected_and_changes_nothing() {
        for (key, text, reason) in [
            ("users", "x", "SECTION.KEY"),
            ("worker.user", "x", "unknown field `user`"),
            ("dns.timeout", "5", "unit"),
            ("proxy.url", "ftp://me:s3cr@host", "invalid proxy URL"),
        ] {
            let mut table = Table::new();
            let message = set(&mut table, key, text).unwrap_err().to_string();
            assert!(message.contains(reason) && !message.contains("s3cr") && table.is_empty(), "{message}");
        }
    }
}
