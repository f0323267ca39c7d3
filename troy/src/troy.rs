//! Parses source files into syntax trees: the module search path, host functions, arguments, and error locations.
//!
//! `tremor-script` stores sources, modules and functions in globals, so a process can load only one main file.

mod extractors;
mod flows;
mod functions;
mod grok;
mod guards;
mod json;
mod library;
mod report;
mod text;
mod zones;

pub(crate) use extractors::ExtractorLimiter;
pub(crate) use flows::{Args, Flow, Program};
pub(crate) use functions::CURRENT_WINDOW;
pub(crate) use grok::serve_trials;
pub(crate) use guards::make_random_deterministic;
pub(crate) use json::{MAX_NESTING, check_nesting, parse_json};
pub(crate) use library::{ModuleSearch, Source};
pub(crate) use report::{error_at, format_error, warn};

use crate::prelude::*;
use serde::de::DeserializeOwned;
use tremor_script::ast::{Helper, Query};

/// Parses a file with the statements of one pipeline.
pub(crate) fn parse_query(source: &Source) -> anyhow::Result<Query<'static>> {
    let (functions, aggregates) = functions::registries();
    let parsed = tremor_script::Query::parse(&source.text, functions, aggregates).map_err(format_error)?;
    for warning in &parsed.warnings {
        warn(&warning.inner, &warning.msg);
    }
    Ok(parsed.query)
}

/// Creates the helper that `tremor-script` needs to look up definitions and evaluate constants.
pub(crate) fn ast_helper() -> Helper<'static, 'static> {
    let (functions, aggregates) = functions::registries();
    Helper::new(functions, aggregates)
}

/// Deserializes settings from a Tremor value.
pub(crate) fn from_value<T: DeserializeOwned>(value: &Value) -> serde_json::Result<T> {
    serde_json::from_value(serde_json::to_value(value)?)
}
