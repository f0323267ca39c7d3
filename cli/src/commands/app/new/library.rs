//! A copy of the crate `longshore-api` for the Rust template. No registry has the crate.

use anyhow::Context as _;
use toml::{Table, Value};

/// The directory of the copy, in the app.
const DIR: &str = "longshore-api";
/// How the example refers to the crate in this repository.
pub(super) const EXAMPLE_PATH: (&str, &str) = ("../../api", DIR);

const SOURCES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/api_sources.rs"));

/// Returns the path in the app and the content of each file.
pub(super) fn files() -> anyhow::Result<Vec<(String, String)>> {
    let sources = SOURCES.iter().map(|(path, text)| (*path, (*text).to_owned()));
    let others = [("Cargo.toml", manifest()?), ("openapi.json", longshore_http::openapi_document().to_owned())];
    Ok(sources.chain(others).map(|(path, text)| (format!("{DIR}/{path}"), text)).collect())
}

/// Returns the crate's manifest, with the values that it inherits from the workspace.
fn manifest() -> anyhow::Result<String> {
    let root: Table = include_str!("../../../../../Cargo.toml").parse()?;
    let mut manifest: Table = include_str!("../../../../../api/Cargo.toml").parse()?;
    manifest.retain(|section, _| !["dev-dependencies", "lints"].contains(&section));
    for section in ["package", "dependencies"] {
        let table = manifest.get_mut(section).and_then(Value::as_table_mut).context("the manifest is incomplete")?;
        for (key, value) in table.iter_mut().filter(|(_, value)| value.get("workspace").is_some()) {
            value.clone_from(&root["workspace"][section][key]);
        }
    }
    Ok(manifest.to_string())
}
