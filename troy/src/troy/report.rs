//! Formats errors and warnings with their file, line and highlighted source.

use super::library::file_of;
use crate::log::say;
use crate::prelude::*;
use anyhow::anyhow;
use std::fmt::Display;
use tremor_script::errors::{Error, error_generic};
use tremor_script::highlighter::Dumb;

/// Formats an error as `main.troy:3:7: MESSAGE`, followed by the highlighted source lines.
pub(crate) fn explain(error: Error) -> anyhow::Error {
    let (Some(outer), inner) = error.context() else { return anyhow!("{error}") };
    let marked = Dumb::error_to_string(&error).unwrap_or_default();
    let marked = marked.strip_prefix("Error: \n").unwrap_or(&marked).trim_end();
    anyhow!("{}: {error}\n{marked}", place(&inner.unwrap_or(outer)))
}

pub(crate) fn error_at(at: &impl Ranged, message: impl Display) -> Error {
    error_generic(at, at, &message)
}

pub(crate) fn warn(at: &impl Ranged, message: &str) {
    say(format_args!("warning: {}: {message}", place(at)));
}

fn place(at: &impl Ranged) -> String {
    let file = file_of(at.aid()).unwrap_or_else(|| "a module".into());
    format!("{}:{}:{}", file.display(), at.s().line(), at.s().column())
}
