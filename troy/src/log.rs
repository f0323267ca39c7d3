//! Messages for the operator. They go to standard error, which the worker keeps as the task's log.

use std::fmt::Display;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

static IS_PACKED: AtomicBool = AtomicBool::new(false);

/// Writes one message. A closed standard error must not stop a flow.
pub(crate) fn say(message: impl Display) {
    let line = format!("{}\n", message.to_string().trim_end());
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Refuses a setting that would be ignored. In an archive it only warns: an earlier release may have packed it.
pub(crate) fn no_effect(setting: impl Display) -> anyhow::Result<()> {
    anyhow::ensure!(IS_PACKED.load(Ordering::Relaxed), "{setting} has no effect; remove it");
    say(format_args!("warning: {setting} has no effect"));
    Ok(())
}

/// Says that this process runs an archive.
pub(crate) fn set_packed() {
    IS_PACKED.store(true, Ordering::Relaxed);
}
