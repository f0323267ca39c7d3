//! `longshore secret`: manages values that only tasks can read, and the key that seals them.

mod change;
mod key;

use crate::args::secret::{Secret as Args, Target};
use crate::common::Remote;
use crate::error::CliError;
use crate::output::warn;
use crate::output::{self, Table, cell, sanitize};
use anyhow::Context as _;

use longshore_api::secrets::{self, Secret, SecretScope, SecretsQuery};
use longshore_wire::secret::{MAX_SECRET_BYTES, NOT_TEXT, check_value};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use std::fs::File;
use std::io::{self, BufRead as _, IsTerminal as _, Read};
use std::path::Path;

/// The maximum number of bytes read. It exceeds the size of the longest value in UTF-16 with CRLF line endings.
const MAX_INPUT_BYTES: u64 = 4 * MAX_SECRET_BYTES as u64 + 16;

/// Runs a `longshore secret` subcommand.
pub(crate) async fn secret(remote: &Remote, args: Args) -> anyhow::Result<()> {
    match args {
        Args::Put(args) if !args.value.is_empty() => {
            Err(CliError::usage("pass the value on standard input: other users can read command-line arguments").into())
        }
        Args::Put(args) => change::put(remote, &args).await,
        Args::List { app, read_options: reading } => {
            let query = SecretsQuery { app, consistency: reading.into(), ..SecretsQuery::default() };
            let all = remote.fetch(remote.api.call(secrets::LIST, []).query(&query), reading).await?;
            remote.print(&all, |all| list(remote, all))
        }
        Args::Remove(args) => change::remove(remote, &args).await,
        Args::Key(args) => key::run(remote, args).await,
    }
}

/// Splits `APP/NAME` into its two parts, and returns them with the `--where` scope.
fn parse_target(target: &Target) -> Result<([&str; 2], SecretScope), CliError> {
    let (app, name) = target.secret.split_once('/').unwrap_or_default();
    if app.is_empty() {
        return Err(CliError::usage("specify the secret as APP/NAME, for example shop/db"));
    }
    longshore_wire::secret::check_name(name).map_err(CliError::usage)?;
    Ok(([app, name], SecretScope { selector: target.selector.clone(), ..SecretScope::default() }))
}

/// Reads a secret value from standard input, prompting without echo on a terminal.
async fn read_value() -> anyhow::Result<String> {
    let bytes = if io::stdin().is_terminal() { prompt().await } else { read_limited(output::stdin()) };
    Ok(normalize(&bytes.context("cannot read the value from standard input")?).map_err(CliError::usage)?)
}

/// Reads a secret value from a file, normalized as for `secret put`.
pub fn read_file(path: &Path) -> anyhow::Result<String> {
    // The error omits the path, because the user may have passed the value itself by mistake.
    let bytes = File::open(path).and_then(read_limited).context("cannot read the secret's file")?;
    Ok(normalize(&bytes).map_err(CliError::usage)?)
}

/// Strips the byte order mark and line endings that editors and `echo` add. A multi-line value keeps its final newline,
/// which PEM and SSH keys need.
fn normalize(bytes: &[u8]) -> Result<String, &'static str> {
    let text = longshore_input::decode(bytes).or(Err(NOT_TEXT))?.replace("\r\n", "\n");
    let value = match text.split_once(['\r', '\n']) {
        Some((line, rest)) if rest.trim().is_empty() => line,
        _ => &text,
    };
    check_value(value.as_bytes())?;
    Ok(value.to_owned())
}

/// Reads to EOF, or up to `MAX_INPUT_BYTES`.
fn read_limited(input: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(MAX_INPUT_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a line without echo.
async fn prompt() -> io::Result<Vec<u8>> {
    let original = tcgetattr(io::stdin())?;
    let mut no_echo = original.clone();
    no_echo.local_modes.remove(LocalModes::ECHO);
    let mut interrupted = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::interrupt())?;
    tcsetattr(io::stdin(), OptionalActions::Now, &no_echo)?;
    output::message("type the value and press Enter; it is not shown. For several lines, redirect a file:");
    let (sender, receiver) = tokio::sync::oneshot::channel();
    // Use a plain thread: after Ctrl-C, the runtime would wait for a blocking task.
    std::thread::spawn(move || {
        sender.send(io::BufReader::new(output::stdin()).lines().next().unwrap_or(Ok(String::new())))
    });
    let line = tokio::select! {
        line = receiver => line.map_err(io::Error::other).flatten(),
        _ = interrupted.recv() => Err(io::ErrorKind::Interrupted.into()),
    };
    // Flushing discards any further pasted lines, which the shell would otherwise run.
    tcsetattr(io::stdin(), OptionalActions::Flush, &original)?;
    line.map(String::into_bytes)
}

/// Formats a secret for messages, as `APP/NAME` or `APP/NAME for SELECTOR`.
fn format_label(app: &str, name: &str, selector: Option<&str>) -> String {
    sanitize(&format!("{app}/{name}{}", selector.map(|selector| format!(" for {selector}")).unwrap_or_default()))
}

/// Prints the secrets as a table, without their values.
fn list(remote: &Remote, all: &[Secret]) -> anyhow::Result<()> {
    let mut table = Table::new(&["SECRET", "WHERE", "UPDATED", "STATE", "OUTDATED", "(VERSION)"], remote.wide());
    for secret in all {
        table.add_row(vec![
            format_label(&secret.app, &secret.name, None),
            cell(&secret.selector),
            output::format_timestamp(secret.updated),
            state(secret).to_owned(),
            cell(&secret.outdated_tasks),
            cell(&secret.version),
        ]);
    }
    table.print()?;
    for secret in all.iter().filter(|secret| !secret.withdrawn_from.is_empty()) {
        let label = format_label(&secret.app, &secret.name, secret.selector.as_deref());
        let instances = output::format_names(&secret.withdrawn_from);
        warn(Some(&format!(
            "a rollback withdrew the newest value of {label} from {instances}; `longshore secret put` rolls out a value again"
        )));
    }
    if all.iter().any(|secret| secret.outdated_tasks.is_some_and(|count| count > 0)) {
        output::message("OUTDATED counts the tasks that have an older value; `longshore task list` shows them");
    }
    if all.iter().any(|secret| secret.key_missing) {
        output::message(
            "run `longshore secret key load FILE`, or set the affected secrets again with `longshore secret put`",
        );
    }
    Ok(())
}

/// Returns the STATE cell of a secret. It is `ok` only if every task has the newest value.
fn state(secret: &Secret) -> &'static str {
    if secret.key_missing {
        "key missing"
    } else if !secret.withdrawn_from.is_empty() {
        "withdrawn"
    } else if secret.outdated_tasks.is_some_and(|count| count > 0) {
        "outdated"
    } else {
        "ok"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalize_strips_bom_and_trailing_newlines() {
        for saved in ["pw 1 ", "pw 1 \n", "pw 1 \r", "pw 1 \n  \n", "\u{feff}pw 1 \r\n\r\n"] {
            assert_eq!(normalize(saved.as_bytes()).unwrap(), "pw 1 ");
        }
        assert_eq!(normalize(b"-----BEGIN\r\nabc\r\n").unwrap(), "-----BEGIN\nabc\n");
        for invalid in [&b""[..], b"\n", b"a\0b", b"\xff", &[b'x'; MAX_SECRET_BYTES + 1]] {
            assert!(normalize(invalid).is_err());
        }
    }
}
