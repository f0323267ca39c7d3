//! `describe`: what packing must know of an app, as `{"flows": {NAME: ARGUMENTS}, "libraries": {PATH: TEXT}}`.

use crate::connectors;
use crate::engine::Engine;
use crate::log::say;
use crate::troy::{Args, Modules, Program, Source, error_at, explain};
use anyhow::{Result, ensure};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{Write, stdout};
use std::path::Path;

pub(super) fn describe(file: &Path) -> Result<()> {
    let source = Source::open(file, Modules::Machine)?;
    let program = Program::parse(&source)?;
    program.warn_of_deploys();
    for (kind, place) in program.connector_kinds()? {
        connectors::find(&kind).map_err(|error| explain(error_at(&place, error)))?;
    }
    let mut flows = BTreeMap::new();
    for name in program.definitions().keys() {
        let args = program.defaults(name)?;
        // The other flows can be built only at their start, with all their arguments.
        if !args.values().any(Value::is_null) {
            Engine::build(&[program.flow(name, &Args::new())?])?;
        }
        flows.insert(name.as_str(), args);
    }
    ensure!(!flows.is_empty(), "{} has no flow; write `define flow main flow … end;`", file.display());
    if !flows.contains_key("main") {
        say(format_args!("warning: {} has no flow 'main'; start its flows as APP/FLOW", file.display()));
    }
    Ok(writeln!(stdout(), "{}", json!({"flows": flows, "libraries": source.libraries()?}))?)
}
