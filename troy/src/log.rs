//! Log messages. They are written to standard error, which the worker stores as the task's log.

use std::fmt::Display;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether this process runs a packed archive, where unused settings cause a warning instead of an error.
static IS_RUNNING_ARCHIVE: AtomicBool = AtomicBool::new(false);

/// Writes one message. A closed standard error must not stop a flow.
pub(crate) fn log_line(message: impl Display) {
    let line = format!("{}\n", message.to_string().trim_end());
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
