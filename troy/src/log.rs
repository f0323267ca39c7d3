//! Log messages. They are written to standard error, which the worker stores as the task's log.

use std::fmt::Display;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_PACKED: AtomicBool = AtomicBool::new(false);

/// Writes one message. A closed standard error must not stop a flow.
pub(crate) fn say(message: impl Display) {
    let line = format!("{}\n", message.to_string().trim_end());
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Rejects a setting that would be ignored.
/// In an archive this only warns, because an earlier release may have packed it.
pub(crate) fn no_effect(setting: impl Display) -> anyhow::Result<()> {
    anyhow::ensure!(IS_PACKED.load(Ordering::Relaxed), "{setting} has no effect; remove it");
    say(format_args!("warning: {setting} has no effect"));
    Ok(())
}

/// Records that this process runs a packed archive.
pub(crate) fn set_packed() {
    IS_PACKED.store(true, Ordering::Relaxed);
}
