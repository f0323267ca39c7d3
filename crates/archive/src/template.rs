//! Templates for a flow's environment variables, files, executable, health check and ports. They are checked when the app
//! is packed, and rendered on the worker.
//!
//! Fuel bounds most CPU and memory use, but not comparisons of nested lists, so a worker renders in a separate process.
//! Input values are never evaluated as templates, and errors never contain a secret.

mod check;
mod coercion;
mod constants;
mod depth;
mod engine;
mod file_labels;
mod filters;
mod older;
mod program;
#[cfg(test)]
mod tests;

pub(crate) use check::{
    check_file_name, check_names, check_templates, check_variable_name, referenced_roots, render_per_architecture,
};

pub use older::outdated_archive_warnings;

use crate::app_toml::{APP_TOML, line_of};
use crate::service::parse_port;
pub(crate) use file_labels::FileLabels;

use engine::{Engine, Syntax};
use longshore_wire::Labels;
use longshore_wire::app::is_template;
use longshore_wire::health::Probe;
use longshore_wire::service::ServedPort;
use minijinja::Value;
use minijinja::value::Serde;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The names of the values that a template can use.
pub(crate) const INPUT_NAMES: [&str; 6] = ["labels", "args", "secrets", "services", "node", "dirs"];
/// Maximum size of a template file.
const MAX_SOURCE_BYTES: u64 = 256 << 10;
/// Maximum total size of a task's variables, before and after rendering. Linux allows 128 KiB per variable.
const MAX_ENV_BYTES: usize = 96 << 10;
/// Maximum total size of a task's rendered files.
const MAX_RENDERED_FILES_BYTES: usize = 4 << 20;

/// The templates of one flow.
#[derive(Debug, Clone, Copy)]
pub struct Templates<'a> {
    /// The app's directory.
    pub dir: &'a Path,
    /// The flow's name.
    pub flow: &'a str,
    /// The first word of `entry`, if the runtime is `exec`.
    pub executable: Option<&'a str>,
    /// The probe of the flow's health check.
    pub probe: Option<&'a Probe>,
    /// The template of each environment variable, by variable name.
    pub env: &'a BTreeMap<String, String>,
    /// The template path of each rendered file, by file name.
    pub files: &'a BTreeMap<String, String>,
    /// The services whose ports are rendered.
    pub serves: &'a BTreeMap<String, ServedPort>,
    /// The name of the project to adopt.
    pub adopt: Option<&'a str>,
    /// The flow's [`syntax_level`](longshore_wire::settings::TaskSettings::syntax_level).
    pub syntax_level: u32,
}

/// The values available to templates. Does not implement `Debug`, because it contains secrets.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Inputs {
    /// The worker that runs the task.
    pub node: Node,
    /// The worker's labels.
    pub labels: Labels,
    /// The task's arguments.
    pub args: BTreeMap<String, serde_json::Value>,
    /// The values of the secrets that the flow declares, by `NAME` or `APP/NAME`. Templates see only `NAME`.
    pub secrets: BTreeMap<String, String>,
    /// The task's directories.
    pub dirs: Dirs,
    /// The loopback address of each upstream, by its name in `uses`.
    #[serde(default)]
    pub services: BTreeMap<String, SocketAddr>,
}

/// The `node` variable of a template, which describes the worker.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    pub id: String,
    /// The worker's short numeric id within the cluster.
    pub short_id: u32,
    /// The actual CPU architecture, which labels cannot override.
    pub arch: String,
    /// The actual operating system, which labels cannot override.
    pub os: String,
}

/// The `dirs` variable of a template. Paths are as seen by the task.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Dirs {
    /// The unpacked app.
    pub app: PathBuf,
    /// The rendered files.
    pub config: PathBuf,
    /// The data directory.
    pub data: PathBuf,
}

/// An entry of the `services` variable of a template.
#[derive(Serialize)]
struct ServiceAddress {
    /// `HOST:PORT`.
    address: String,
    host: String,
    port: u16,
}

/// The rendered templates of a task. Does not implement `Debug`, because they may contain secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rendered {
    /// The first word of `entry`, if that is a template.
    pub program: Option<String>,
    /// The rendered value of each template in the health check, by template source.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub probe: BTreeMap<String, String>,
    /// Variables by name.
    pub env: BTreeMap<String, String>,
    /// Contents of files by name.
    pub files: BTreeMap<String, String>,
    /// The port of each service, by its name in `serves`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<String, u16>,
    /// The project to adopt, unless its template yields nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopt: Option<String>,
    /// The worker's site directory, whether or not the app has it. The worker sets this, because it selects the files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site_dir: Option<String>,
    /// Tells the user that a value is wrong because of the release that packed the app.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// An error in a template, formatted as `FILE:LINE: reason`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(String);

/// A single template and where it is used.
#[derive(Debug, Clone, Copy)]
enum Template<'a> {
    /// The first word of the flow's `entry`.
    Executable(&'a str),
    /// A template in the flow's health check.
    Probe(&'a str),
    /// An environment variable and the template text of its value.
    Variable { name: &'a str, source: &'a str },
    /// A file to render and the path of its template in the app.
    File { name: &'a str, path: &'a str },
    /// A service and the text of its port, which need not be a template.
    Port { name: &'a str, source: &'a str },
    /// The name of the project to adopt, which need not be a template.
    Adopt(&'a str),
}

/// An error in a single template, with the line in the template's source if known.
struct RenderError {
    line: Option<usize>,
    reason: String,
}

impl From<String> for RenderError {
    fn from(reason: String) -> Self {
        Self { line: None, reason }
    }
}

impl Rendered {
    fn add_port(&mut self, service: &str, text: &str) -> Result<(), RenderError> {
        let port = parse_port(text).map_err(|error| error.to_string())?;
        if let Some((other, _)) = self.ports.iter().find(|(_, other)| **other == port) {
            return Err(format!("the service '{other}' has port {port} too").into());
        }
        self.ports.insert(service.to_owned(), port);
        Ok(())
    }
}

impl<'a> Templates<'a> {
    /// Whether there is nothing to render.
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Renders all templates. This call blocks.
    ///
    /// # Errors
    /// Returns the first template error.
    pub fn render(&self, inputs: &Inputs) -> Result<Rendered, TemplateError> {
        check_names(self.env, self.files).map_err(|error| TemplateError(error.to_string()))?;
        match Syntax::of_level(self.syntax_level) {
            Syntax::Extended => self.render_in(Syntax::Extended, inputs),
            Syntax::Original => self.render_older(inputs),
        }
    }

    /// Renders all templates in this syntax.
    fn render_in(&self, syntax: Syntax, inputs: &Inputs) -> Result<Rendered, TemplateError> {
        let mut rendered = Rendered::default();
        let context = inputs.context();
        let secrets: BTreeMap<_, _> = inputs.secrets.iter().map(|(name, value)| (secret_name(name), value)).collect();
        let mut env_bytes = 0;
        let mut file_bytes = 0;
        self.try_for_each(syntax, |engine, template, source| {
            let mut context = context.clone();
            // Only a template that mentions `secrets` gets them, because its error messages must then omit details.
            if source.contains("secrets") && matches!(template, Template::Variable { .. } | Template::File { .. }) {
                context.insert("secrets", Value::from(Serde(&secrets)));
            }
            let text = engine.render(source, context)?;
            let (name, results, used, max_bytes) = match template {
                Template::File { name, .. } => (name, &mut rendered.files, &mut file_bytes, MAX_RENDERED_FILES_BYTES),
                _ if text.contains('\0') => {
                    return Err("the rendered value contains a NUL character".to_owned().into());
                }
                Template::Variable { name, .. } => (name, &mut rendered.env, &mut env_bytes, MAX_ENV_BYTES),
                Template::Probe(source) => {
                    rendered.probe.insert(source.to_owned(), text);
                    return Ok(());
                }
                Template::Port { name, .. } => return rendered.add_port(name, &text),
                Template::Adopt(_) if text.is_empty() => return Ok(()),
                Template::Adopt(_) => {
                    longshore_wire::adoption::check_project_name(&text)?;
                    rendered.adopt = Some(text);
                    return Ok(());
                }
                Template::Executable(_) => {
                    rendered.program = Some(text);
                    return Ok(());
                }
            };
            *used += text.len();
            if *used > max_bytes {
                return Err(format!("the total size of the rendered values exceeds {} KiB", max_bytes >> 10).into());
            }
            results.insert(name.to_owned(), text);
            Ok(())
        })?;
        Ok(rendered)
    }

    /// Iterates over all templates of the flow: executable, health check, environment variables, files and ports.
    fn iter(&self) -> impl Iterator<Item = Template<'a>> {
        let executable = self.executable.filter(|source| is_template(source) && !self.dir.join(source).is_file());
        let env = self.env.iter().map(|(name, source)| Template::Variable { name, source });
        let files = self.files.iter().map(|(name, path)| Template::File { name, path });
        let probe = self.probe.into_iter().flat_map(Probe::texts).filter(|text| is_template(text));
        let ports = self.serves.iter().map(|(name, served)| Template::Port { name, source: &served.port });
        executable
            .map(Template::Executable)
            .into_iter()
            .chain(probe.map(|text| Template::Probe(text)))
            .chain(env)
            .chain(files)
            .chain(ports)
            .chain(self.adopt.map(Template::Adopt))
    }

    /// Calls `visit` with the source of each template, and stops at the first error.
    fn try_for_each(
        &self,
        syntax: Syntax,
        mut visit: impl FnMut(&mut Engine, Template<'a>, &str) -> Result<(), RenderError> + Send,
    ) -> Result<(), TemplateError> {
        if self.is_empty() {
            return Ok(());
        }
        let visit_all = |engine: &mut Engine| {
            self.iter().try_for_each(|template| {
                let result = self
                    .source(template)
                    .and_then(|source| visit(engine, template, &constants::defer_comparisons(&source)));
                result.map_err(|error| self.with_location(template, error))
            })
        };
        Engine::run(syntax, visit_all)
            .map_err(|error| TemplateError(format!("templates cannot be rendered: {error}")))?
    }

    /// Returns a template's source text, reading it from the app's directory if it is a file.
    fn source(&self, template: Template<'_>) -> Result<String, RenderError> {
        match template {
            Template::Executable(source)
            | Template::Probe(source)
            | Template::Adopt(source)
            | Template::Variable { source, .. }
            | Template::Port { source, .. } => Ok(source.to_owned()),
            Template::File { path, .. } => {
                read_source(&self.dir.join(path)).map_err(|error| format!("cannot read '{path}': {error}").into())
            }
        }
    }

    /// Prefixes a render error with the file, line and key of its template.
    fn with_location(&self, template: Template<'_>, RenderError { line, reason }: RenderError) -> TemplateError {
        let key = match (template, line) {
            (Template::File { path, .. }, Some(line)) => return TemplateError(format!("{path}:{line}: {reason}")),
            (Template::File { name, .. }, None) => vec!["flows", self.flow, "files", name],
            (Template::Variable { name, .. }, _) => vec!["flows", self.flow, "env", name],
            (Template::Port { name, .. }, _) => vec!["flows", self.flow, "serves", name],
            (Template::Adopt(_), _) => vec!["flows", self.flow, "adopt"],
            (Template::Probe(_), _) => vec!["flows", self.flow, "health"],
            (Template::Executable(_), _) => vec!["flows", self.flow, "entry"],
        };
        // `include` may have excluded `app.toml` from the archive.
        let line = read_source(&self.dir.join(APP_TOML)).ok().and_then(|text| line_of(&text, &key));
        let line = line.map(|line| format!(":{line}")).unwrap_or_default();
        TemplateError(format!("{APP_TOML}{line}: {}: {reason}", key[2..].join(".")))
    }
}

impl Inputs {
    /// Returns the template context without the secrets.
    fn context(&self) -> BTreeMap<&'static str, Value> {
        let labels = self.labels.pairs().map(|(name, value)| (name, value.map_or(Value::from(true), Value::from)));
        let services = self.services.iter().map(|(name, address)| {
            (
                name,
                ServiceAddress { address: address.to_string(), host: address.ip().to_string(), port: address.port() },
            )
        });
        BTreeMap::from([
            ("node", Value::from(Serde(&self.node))),
            ("labels", Value::from(labels.collect::<BTreeMap<_, _>>())),
            ("args", Value::from(Serde(&self.args))),
            ("dirs", Value::from(Serde(&self.dirs))),
            ("services", Value::from(Serde(services.collect::<BTreeMap<_, _>>()))),
        ])
    }
}

/// Returns the name under which templates see a secret that is declared as `NAME` or `APP/NAME`.
pub(crate) fn secret_name(declared: &str) -> &str {
    longshore_wire::secret::split_declared("", declared).1
}

/// Reads a text file, strips its byte order mark, and converts CRLF to LF.
fn read_source(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_SOURCE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_SOURCE_BYTES {
        return Err(io::Error::other(format!("the file is larger than {} KiB", MAX_SOURCE_BYTES >> 10)));
    }
    Ok(longshore_input::decode(&bytes)?.replace("\r\n", "\n"))
}
