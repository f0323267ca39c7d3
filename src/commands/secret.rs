//! `longshore secret`: manages values that only tasks can read, and the key that seals them.

use super::Remote;
use super::flow::warn;
use crate::args::secret::{Key, Secret as Args, Target};
use crate::error::CliError;
use crate::output::{self, OutputFile, Table, cell, sanitize};
use anyhow::Context as _;
use longshore_api::apps;
use longshore_api::secrets::{self, Secret, SecretScope, SecretStored, SecretsQuery};
use longshore_wire::secret::{MAX_SECRET_BYTES, check_value};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write as _};
use std::path::Path;

/// The maximum number of bytes read. It exceeds the size of the longest value in UTF-16 with CRLF line endings.
const MAX_INPUT_BYTES: u64 = 4 * MAX_SECRET_BYTES as u64 + 16;

/// Runs a `longshore secret` subcommand.
pub(crate) async fn secret(remote: &Remote, args: Args) -> anyhow::Result<()> {
    match args {
        Args::Put { value, .. } if !value.is_empty() => {
            Err(CliError::usage("pass the value on standard input: other users can read command-line arguments").into())
        }
        Args::Put { target, .. } => {
            let (path, scope) = parse_target(&target)?;
            let value = read_value().await?;
            if !value.contains('\n') && longshore_input::trim(&value) != value {
                output::message("the value begins or ends with whitespace, which is preserved");
            }
            remote.print(&remote.api.call(secrets::PUT, path).query(&scope).bytes(value).await?, print_stored)?;
            warn(undeclared_warning(remote, path).await.as_deref());
            Ok(())
        }
        Args::List { app, read_options: reading } => {
            let query = SecretsQuery { app, consistency: reading.into(), ..SecretsQuery::default() };
            let all = remote.fetch(remote.api.call(secrets::LIST, []).query(&query), reading).await?;
            remote.print(&all, |all| list(remote, all))
        }
        Args::Remove(target) => {
            let (path, scope) = parse_target(&target)?;
            let removed = remote.api.call(secrets::REMOVE, path).query(&scope).await?;
            let secret_label = format_label(&removed.app, &removed.name, removed.selector.as_deref());
            remote.print(&removed, |_| output::line(&format!("removed secret {secret_label}")))
        }
        Args::Key(Key::Save { file }) => save_key(remote, &file).await,
        Args::Key(Key::Load { file }) => {
            let bytes = if file == Path::new("-") {
                read_limited(io::stdin())
            } else {
                File::open(&file).and_then(read_limited)
            };
            let bytes = bytes.with_context(|| format!("cannot read {}", file.display()))?;
            remote.print(&remote.api.call(secrets::LOAD_KEY, []).bytes(bytes).await?, |loaded| {
                output::line(&match loaded.key_missing {
                    0 => "loaded the secret key".to_owned(),
                    count => {
                        format!(
                            "loaded the secret key; {count} secret values were encrypted with a different key, see `longshore secret list`"
                        )
                    }
                })
            })
        }
    }
}

/// Returns a warning if the app does not declare the secret, which suggests a typo. The value is already stored, so a
/// failed lookup is ignored.
async fn undeclared_warning(remote: &Remote, [app, name]: [&str; 2]) -> Option<String> {
    let newest = remote.api.call(apps::SHOW, [app]).await.ok()?;
    let declared: BTreeSet<&str> = newest.flows.values().flat_map(|flow| &flow.secrets).map(String::as_str).collect();
    if declared.contains(name) {
        return None;
    }
    let names = if declared.is_empty() { "none".to_owned() } else { Vec::from_iter(declared).join(", ") };
    Some(format!("version {} of the app '{app}' declares no secret '{name}'; it declares {names}", newest.version))
}

/// Splits `APP/NAME` into its two parts, and returns them with the `--where` scope.
fn parse_target(target: &Target) -> Result<([&str; 2], SecretScope), CliError> {
    let (app, name) = target.secret.split_once('/').unwrap_or_default();
    if app.is_empty() {
        return Err(CliError::usage("specify the secret as APP/NAME, for example shop/db"));
    }
    longshore_wire::secret::check_name(name).map_err(CliError::usage)?;
    Ok(([app, name], SecretScope { selector: target.selector.clone() }))
}

/// Reads a secret value from standard input, prompting without echo on a terminal.
async fn read_value() -> anyhow::Result<String> {
    let bytes = if io::stdin().is_terminal() { prompt().await } else { read_limited(io::stdin()) };
    Ok(normalize(&bytes.context("cannot read the value from standard input")?).map_err(CliError::usage)?)
}

/// Reads a secret value from a file, normalized as for `secret put`.
pub(crate) fn read_file(path: &Path) -> anyhow::Result<String> {
    // The error omits the path, because the user may have passed the value itself by mistake.
    let bytes = File::open(path).and_then(read_limited).context("cannot read the secret's file")?;
    Ok(normalize(&bytes).map_err(CliError::usage)?)
}

/// Strips the byte order mark and line endings that editors and `echo` add. A multi-line value keeps its final newline,
/// which PEM and SSH keys need.
fn normalize(bytes: &[u8]) -> Result<String, &'static str> {
    let text = longshore_input::decode(bytes).map(|text| text.replace("\r\n", "\n"));
    let value = text.as_deref().ok().map(|text| match text.split_once(['\r', '\n']) {
        Some((line, rest)) if rest.trim().is_empty() => line,
        _ => text,
    });
    check_value(value.map_or(bytes, str::as_bytes))?;
    Ok(value.unwrap_or_default().to_owned())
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
    std::thread::spawn(move || sender.send(io::stdin().lines().next().unwrap_or(Ok(String::new()))));
    let line = tokio::select! {
        line = receiver => line.map_err(io::Error::other).flatten(),
        _ = interrupted.recv() => Err(io::ErrorKind::Interrupted.into()),
    };
    // Flushing discards any further pasted lines, which the shell would otherwise run.
    tcsetattr(io::stdin(), OptionalActions::Flush, &original)?;
    line.map(String::into_bytes)
}

fn print_stored(stored: &SecretStored) -> anyhow::Result<()> {
    let Secret { app, name, selector, .. } = &stored.secret;
    let secret_label = format_label(app, name, selector.as_deref());
    output::line(&if stored.changed {
        format!("stored secret {secret_label}")
    } else {
        format!("secret {secret_label} is unchanged")
    })?;
    if !stored.rollouts.is_empty() {
        output::line(&format!("rolling out to {}; see `longshore flow show`", sanitize(&stored.rollouts.join(", "))))?;
    }
    if stored.workers == Some(0) {
        output::message("no worker matches yet: only labels from `longshore node label` or a join token are matched");
    }
    if stored.new_key {
        output::message(
            "snapshots do not contain the key that encrypts this secret; back up the key once: longshore secret key save FILE",
        );
    }
    Ok(())
}

/// Formats a secret for messages, as `APP/NAME` or `APP/NAME for SELECTOR`.
fn format_label(app: &str, name: &str, selector: Option<&str>) -> String {
    sanitize(&format!("{app}/{name}{}", selector.map(|selector| format!(" for {selector}")).unwrap_or_default()))
}

/// Prints the secrets as a table, without their values.
fn list(remote: &Remote, all: &[Secret]) -> anyhow::Result<()> {
    let mut table = Table::new(&["SECRET", "WHERE", "UPDATED", "STATE", "(VERSION)"], remote.wide());
    for secret in all {
        table.add_row(vec![
            format_label(&secret.app, &secret.name, None),
            cell(&secret.selector),
            output::format_timestamp(secret.updated),
            if secret.key_missing { "key missing" } else { "ok" }.to_owned(),
            cell(&secret.version),
        ]);
    }
    table.print()?;
    if all.iter().any(|secret| secret.key_missing) {
        output::message(
            "run `longshore secret key load FILE`, or set the affected secrets again with `longshore secret put`",
        );
    }
    Ok(())
}

/// Downloads the key that encrypts secrets, and writes it to `file` with mode 0600.
async fn save_key(remote: &Remote, file: &Path) -> anyhow::Result<()> {
    let mut out = OutputFile::create(file)?;
    let mut response = remote.api.call(secrets::SAVE_KEY, []).send().await?;
    let timeout_message = "the download of the secret key stalled: no data received within --timeout";
    while let Some(chunk) =
        tokio::time::timeout(remote.api.timeout(), response.chunk()).await.context(timeout_message)??
    {
        out.file().write_all(&chunk).with_context(|| format!("cannot write {}", file.display()))?;
    }
    let is_stdout = out.is_stdout();
    out.commit(0o600)?;
    if is_stdout {
        return Ok(());
    }
    remote.print(&json!({"file": file.display().to_string(), "saved": true}), |_| {
        output::line(&format!("saved the secret key to {}; keep it apart from your snapshots", file.display()))
    })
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
