//! Apps in Troy. The program `longshore-flow` reads them, so that no other program needs the language.

use crate::ArchiveError;
use crate::app_toml::{APP_TOML, AppToml};
use longshore_wire::task::{Ready, StopSignal};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};

/// The runtime's name.
pub(crate) const TROY: &str = "troy";
pub(crate) const MAIN_TROY: &str = "main.troy";
const PROGRAM: &str = "longshore-flow";

/// Modules from outside the app's directory, and its own sources without their BOM or CRLF: path in the archive, and text.
pub(crate) type Libraries = BTreeMap<String, String>;

/// What `longshore-flow describe` prints.
#[derive(Deserialize)]
struct Description {
    flows: BTreeMap<String, BTreeMap<String, Value>>,
    libraries: Libraries,
    /// The topics that the connectors of each flow name.
    #[serde(default)]
    topics: BTreeMap<String, Vec<String>>,
}

/// Adds the flows of `main.troy`. Of a flow in `app.toml`, restart policy and limits are kept.
pub(crate) fn add_flows(dir: &Path, app: &mut AppToml) -> Result<Libraries, ArchiveError> {
    let file = dir.join(MAIN_TROY);
    let failed = |why| ArchiveError::Troy { file: file.clone(), why };
    let Description { flows, libraries, mut topics } = describe(&file).map_err(failed)?;
    for (name, flow) in &app.flows {
        if !flows.contains_key(name) {
            return Err(failed(format!("it has no flow '{name}', which {APP_TOML} names")));
        }
        if !flow.settings.entry.is_empty()
            || !flow.args.is_empty()
            || flow.settings.image.is_some()
            || flow.settings.stop_signal != StopSignal::Term
        {
            let keys = "`data`, `env`, `files`, `health`, `restart`, `schedule`, `secrets`, `stop.timeout`, `limits`, `topics` and `user`";
            return Err(failed(format!("{APP_TOML} can set only {keys} of its flow '{name}'")));
        }
    }
    for (name, args) in flows {
        let named = topics.remove(&name).unwrap_or_default();
        let flow = app.flows.entry(name).or_default();
        flow.topics.extend(named);
        (flow.args, flow.settings.ready) = (args, Ready::Socket);
        // The runtime takes these from the environment.
        flow.args.retain(|name, _| !flow.settings.env.contains_key(name));
    }
    Ok(libraries)
}

/// The program's warnings and errors go straight to the user.
fn describe(file: &Path) -> Result<Description, String> {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(PROGRAM)).filter(|path| path.is_file());
    let mut command = Command::new(beside.unwrap_or_else(|| PROGRAM.into()));
    match command.args(["describe", "--"]).arg(file).stdin(Stdio::null()).stderr(Stdio::inherit()).output() {
        Ok(output) if output.status.success() => serde_json::from_slice(&output.stdout)
            .map_err(|error| format!("cannot read the answer of {PROGRAM} ({error}); install the same version of it")),
        Ok(output) => Err(format!("{PROGRAM} has refused it ({})", output.status)),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(format!(
            "apps in Troy need the program {PROGRAM}, beside this program or on the PATH; install the package longshore, or run `cargo install --locked --path flow` in Longshore's source"
        )),
        Err(error) => Err(format!("cannot start {PROGRAM}: {error}")),
    }
}
