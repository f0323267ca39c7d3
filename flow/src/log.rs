//! Messages for the operator. They go to standard error, which the worker keeps as the task's log.

use std::fmt::Display;
use std::io::Write;

/// Writes one message. A closed standard error must not stop a flow.
pub(crate) fn say(message: impl Display) {
    let line = format!("{}\n", message.to_string().trim_end());
    let _ = std::io::stderr().write_all(line.as_bytes());
}
