//! Log messages. They are written to standard error, which the worker stores as the task's log.
//!
//! Every `read` token sees that log and the task's status, so no text may reach either without [`redact`].

mod secrets;

use anyhow::Context as _;
use secrets::Secrets;
use std::fmt::Display;
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether this process runs a packed archive, where unused settings cause a warning instead of an error.
static IS_RUNNING_ARCHIVE: AtomicBool = AtomicBool::new(false);

/// The secrets of the task that this process runs.
static SECRETS: OnceLock<Secrets> = OnceLock::new();

/// The manifest in a task's working directory.
const MANIFEST_FILE: &str = "app.json";

/// Formats a message, and replaces the task's secrets in it. Call it before a message is shortened.
pub(crate) fn redact(message: impl Display) -> String {
    let message = message.to_string();
    match SECRETS.get() {
        Some(secrets) => secrets.redact(&message),
        None => message,
    }
}

/// Makes [`redact`] remove the secrets of the task that this process runs, also from the message of a panic.
pub(crate) fn hide_task_secrets() -> anyhow::Result<()> {
    let manifest = match std::fs::read(MANIFEST_FILE) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        manifest => manifest.context(MANIFEST_FILE)?,
    };
    let flow = std::env::var("LONGSHORE_FLOW").unwrap_or_default();
    let secrets =
        Secrets::of_flow(&manifest, &flow, |name| std::env::var(name).ok(), read_text).context(MANIFEST_FILE)?;
    SECRETS.get_or_init(|| secrets);
    std::panic::set_hook(Box::new(|panic| log_line(format_args!("error: {panic}"))));
    Ok(())
}

/// Reads a template or a rendered file, in the encodings that the worker accepts for templates.
fn read_text(path: &Path) -> Option<String> {
    longshore_input::decode(&std::fs::read(path).ok()?).ok()
}

/// Writes one message. A closed standard error must not stop a flow.
pub(crate) fn log_line(message: impl Display) {
    let line = format!("{}\n", redact(message).trim_end());
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Rejects a setting that would be ignored.
/// In an archive this only warns, because an earlier release may have packed it.
pub(crate) fn reject_unused_setting(setting: impl Display) -> anyhow::Result<()> {
    anyhow::ensure!(IS_RUNNING_ARCHIVE.load(Ordering::Relaxed), "{setting} has no effect; remove it");
    log_line(format_args!("warning: {setting} has no effect"));
    Ok(())
}

/// Records that this process runs a packed archive.
pub(crate) fn set_running_archive() {
    IS_RUNNING_ARCHIVE.store(true, Ordering::Relaxed);
}
