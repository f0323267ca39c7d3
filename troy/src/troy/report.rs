//! Formats errors and warnings with their file, line and highlighted source.

use super::library::source_path;
use crate::log::log_line;
use crate::prelude::*;
use anyhow::anyhow;
use std::fmt::Display;
use tremor_script::errors::{Error, error_generic};
use tremor_script::highlighter::Dumb;

/// Formats an error as `main.troy:3:7: MESSAGE`, followed by the highlighted source lines.
pub(crate) fn format_error(error: Error) -> anyhow::Error {
    let (Some(outer), inner) = error.context() else { return anyhow!("{error}") };
    let highlighted = Dumb::error_to_string(&error).unwrap_or_default();
    let highlighted = highlighted.strip_prefix("Error: \n").unwrap_or(&highlighted).trim_end();
    anyhow!("{}: {error}\n{highlighted}", location(&inner.unwrap_or(outer)))
}

/// Creates a script error that points to the source location of `at`.
pub(crate) fn error_at(at: &impl Ranged, message: impl Display) -> Error {
    error_generic(at, at, &message)
}

/// Logs a warning with the source location of `at`.
pub(crate) fn warn(at: &impl Ranged, message: &str) {
    log_line(format_args!("warning: {}: {message}", location(at)));
}

fn location(at: &impl Ranged) -> String {
    let file = source_path(at.aid()).unwrap_or_else(|| "a module".into());
    format!("{}:{}:{}", file.display(), at.s().line(), at.s().column())
}
