//! Packs Troy apps. Parsing is delegated to the `longshore-flow` binary, so that no other binary links the language.

use crate::ArchiveError;
use crate::app_toml::{APP_TOML, AppToml};
use longshore_wire::Runtime;
use longshore_wire::task::{Ready, StopSignal};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};

pub(crate) const MAIN_TROY: &str = "main.troy";
/// The name of the executable that parses and runs Troy flows.
const FLOW_BINARY: &str = "longshore-flow";

/// Source text by archive path: modules from outside the app's directory, and the app's own sources with BOM and CRLF
/// removed.
pub(crate) type Libraries = BTreeMap<String, String>;

/// The JSON output of `longshore-flow describe`.
#[derive(Deserialize)]
struct Description {
    /// The default arguments of each flow, by flow name.
    flows: BTreeMap<String, BTreeMap<String, Value>>,
    libraries: Libraries,
    /// The topics that each flow's connectors use.
    #[serde(default)]
    topics: BTreeMap<String, Vec<String>>,
}

/// Adds the flows of `main.troy` to `app`. Settings from `app.toml`, such as restart policy and limits, are preserved.
pub(crate) fn add_flows(dir: &Path, app: &mut AppToml, warnings: &mut Vec<String>) -> Result<Libraries, ArchiveError> {
    let file = dir.join(MAIN_TROY);
    let failed = |reason| ArchiveError::Troy { file: file.clone(), reason };
    let Description { flows, libraries, mut topics } = describe(&file)?;
    for (name, flow) in &app.flows {
        if app.runtime_of(flow) != &Runtime::Troy {
            if flows.contains_key(name) {
                return Err(failed(format!("flow '{name}' is defined in the Troy file, but has another runtime")));
            }
            continue;
        }
        if !flows.contains_key(name) {
            return Err(failed(format!("flow '{name}' is configured in {APP_TOML}, but not defined in the Troy file")));
        }
        if !flow.settings.entry.is_empty()
            || !flow.args.is_empty()
            || flow.settings.image.is_some()
            || flow.settings.stop_signal != StopSignal::Term
        {
            let keys = "`data`, `env`, `files`, `health`, `keys`, `restart`, `schedule`, `secrets`, `serves`, `stop.timeout`, `limits`, `reserve`, `topics`, `user`, `uses` and `watch`";
            return Err(failed(format!("{APP_TOML} can set only {keys} for the Troy flow '{name}'")));
        }
        // Released versions have accepted this key, so it is no error.
        if flow.settings.ready != Ready::Socket {
            warnings
                .push(format!("flow '{name}': `ready` has no effect, because a Troy flow reports when it is ready"));
        }
    }
    for (name, args) in flows {
        let connector_topics = topics.remove(&name).unwrap_or_default();
        let flow = app.flows.entry(name).or_default();
        flow.runtime = (app.runtime != Runtime::Troy).then_some(Runtime::Troy);
        flow.topics.extend(connector_topics);
        flow.args = args;
        flow.settings.ready = Ready::Socket;
        // The runtime reads these arguments from the environment.
        flow.args.retain(|name, _| !flow.settings.env.contains_key(name));
    }
    Ok(libraries)
}

/// Runs `longshore-flow describe`. Its stderr is inherited, so warnings and errors reach the user directly.
fn describe(file: &Path) -> Result<Description, ArchiveError> {
    let sibling = std::env::current_exe().ok().map(|exe| exe.with_file_name(FLOW_BINARY)).filter(|path| path.is_file());
    let mut command = Command::new(sibling.unwrap_or_else(|| FLOW_BINARY.into()));
    let described = match command
        .args(["describe", "--"])
        .arg(file)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
    {
        Ok(output) if output.status.success() => serde_json::from_slice(&output.stdout).map_err(|error| {
            format!("cannot parse the output of {FLOW_BINARY} ({error}); install the matching version")
        }),
        Ok(output) => Err(format!("{FLOW_BINARY} rejected the file ({})", output.status)),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(format!(
            "Troy apps need the {FLOW_BINARY} binary, next to this binary or on the PATH; on Linux, install the longshore package, or run `cargo install --locked --path troy` in Longshore's source tree"
        )),
        Err(error) => Err(format!("cannot start {FLOW_BINARY}: {error}")),
    };
    described.map_err(|reason| ArchiveError::Troy { file: file.to_owned(), reason })
}
