//! `describe`: prints the information needed to pack an app, as
//! `{"flows": {NAME: ARGUMENTS}, "libraries": {PATH: TEXT}}`. If flows use topics, it adds `"topics": {NAME: [TOPIC]}`.

use crate::connectors;
use crate::engine::{Engine, referenced_topics};
use crate::log::log_line;
use crate::troy::{Args, ModuleSearch, Program, Source, error_at, format_error};
use anyhow::{Result, ensure};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{Write, stdout};
use std::path::Path;

/// Validates the app in `file`, and prints its flows, libraries and topics as JSON.
pub(super) fn describe(file: &Path) -> Result<()> {
    let source = Source::open(file, ModuleSearch::Machine)?;
    let program = Program::parse(&source)?;
    program.warn_about_deploys();
    for (kind, span) in program.connector_kinds()? {
        connectors::find_kind(&kind).map_err(|error| format_error(error_at(&span, error)))?;
    }
    let mut flows = BTreeMap::new();
    let mut topics = BTreeMap::new();
    for (name, definition) in program.definitions() {
        let args = program.defaults(name)?;
        // A flow with required arguments can be built only when it is started.
        if !args.values().any(Value::is_null) {
            Engine::build(&[program.instantiate(name, &Args::new())?])?;
        }
        // The placeholder is invalid in a topic name, so a topic that depends on a missing argument is omitted.
        let missing = args.iter().filter(|(_, default)| default.is_null()).map(|(name, _)| (name.clone(), json!("?")));
        let flow = program.instantiate(name, &missing.collect());
        topics
            .insert(name.as_str(), referenced_topics(flow.as_ref().map_or(&definition.creates, |flow| &flow.creates)));
        flows.insert(name.as_str(), args);
    }
    ensure!(!flows.is_empty(), "{} has no flow; add `define flow main flow … end;`", file.display());
    if !flows.contains_key("main") {
        log_line(format_args!("warning: {} has no flow 'main'; start its flows as APP/FLOW", file.display()));
    }
    let mut description = json!({"flows": flows, "libraries": source.libraries()?});
    topics.retain(|_, topics| !topics.is_empty());
    if !topics.is_empty() {
        description["topics"] = json!(topics);
    }
    Ok(writeln!(stdout(), "{description}")?)
}
