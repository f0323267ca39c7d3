//! Templates of a flow's variables, files, program and health check: checked when the app is packed, rendered on the worker.
//!
//! Fuel bounds most work and memory, but not a comparison of nested lists, so a worker renders in a process of its own.
//! Values are never read as templates, and no error holds a secret.

mod check;
mod engine;
#[cfg(test)]
mod tests;

pub(crate) use check::{check_file_name, check_names, check_templates, check_variable_name, programs};

use crate::app_toml::{APP_TOML, line_of};
use engine::Engine;
use longshore_wire::Labels;
use longshore_wire::app::is_template;
use longshore_wire::health::Probe;
use minijinja::Value;
use minijinja::value::Serde;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

/// Bytes of a template file.
const MAX_SOURCE: u64 = 256 << 10;
/// Bytes of all variables of a task, rendered or not. Linux takes 128 KiB for one.
const MAX_ENV: usize = 96 << 10;
/// Bytes of all rendered files of a task.
const MAX_FILES: usize = 4 << 20;

/// The templates of one flow.
#[derive(Debug, Clone, Copy)]
pub struct Templates<'a> {
    /// The app's directory.
    pub dir: &'a Path,
    /// The flow's name.
    pub flow: &'a str,
    /// The first word of `entry`, if the runtime is `exec`.
    pub program: Option<&'a str>,
    /// Its health check.
    pub probe: Option<&'a Probe>,
    /// Names of variables, with their templates.
    pub env: &'a BTreeMap<String, String>,
    /// Names of files, with the paths of their templates.
    pub files: &'a BTreeMap<String, String>,
}

/// What templates can use. Not `Debug`, since it holds secrets.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Inputs {
    /// The worker.
    pub node: Node,
    /// Its labels.
    pub labels: Labels,
    /// The task's arguments.
    pub args: BTreeMap<String, serde_json::Value>,
    /// The values of the secrets that the flow declares.
    pub secrets: BTreeMap<String, String>,
    /// The task's directories.
    pub dirs: Dirs,
}

/// `node` in a template.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: String,
    /// Its short id.
    pub short_id: u32,
    /// Its CPU architecture, whatever the labels say.
    pub arch: String,
    /// Its operating system, whatever the labels say.
    pub os: String,
}

/// `dirs` in a template: paths as the task sees them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Dirs {
    /// The unpacked app.
    pub app: PathBuf,
    /// The rendered files.
    pub config: PathBuf,
    /// The data directory.
    pub data: PathBuf,
}

/// The results. Not `Debug`, since they may hold secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rendered {
    /// The first word of `entry`, if that is a template.
    pub program: Option<String>,
    /// The texts of the health check that are templates, with their results.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub probe: BTreeMap<String, String>,
    /// Variables by name.
    pub env: BTreeMap<String, String>,
    /// Contents of files by name.
    pub files: BTreeMap<String, String>,
}

/// A mistake in a template, as `FILE:LINE: why`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
pub struct TemplateError(String);

/// One template.
#[derive(Debug, Clone, Copy)]
enum Part<'a> {
    Program(&'a str),
    Probe(&'a str),
    Variable { name: &'a str, source: &'a str },
    File { name: &'a str, path: &'a str },
}

/// A mistake, with its line in the template if it has one.
struct Mistake {
    line: Option<usize>,
    why: String,
}

impl From<String> for Mistake {
    fn from(why: String) -> Self {
        Self { line: None, why }
    }
}

impl<'a> Templates<'a> {
    /// Whether there is nothing to render.
    pub fn is_empty(&self) -> bool {
        self.parts().next().is_none()
    }

    /// Renders all of them. Blocks.
    ///
    /// # Errors
    /// The first mistake.
    pub fn render(&self, inputs: &Inputs) -> Result<Rendered, TemplateError> {
        let mut rendered = Rendered::default();
        check_names(self.env, self.files).map_err(TemplateError)?;
        let (context, mut env_bytes, mut file_bytes) = (inputs.context(), 0, 0);
        self.each(|engine, part, source| {
            let mut context = context.clone();
            // Only a template that names them can reach the secrets, and then its errors say less.
            if source.contains("secrets") && !matches!(part, Part::Program(_) | Part::Probe(_)) {
                context.insert("secrets", Value::from(Serde(&inputs.secrets)));
            }
            let text = engine.render(source, context)?;
            let (name, results, used, most) = match part {
                Part::File { name, .. } => (name, &mut rendered.files, &mut file_bytes, MAX_FILES),
                _ if text.contains('\0') => return Err("the result holds a NUL character".to_owned().into()),
                Part::Variable { name, .. } => (name, &mut rendered.env, &mut env_bytes, MAX_ENV),
                Part::Probe(source) => {
                    rendered.probe.insert(source.to_owned(), text);
                    return Ok(());
                }
                Part::Program(_) => {
                    rendered.program = Some(text);
                    return Ok(());
                }
            };
            *used += text.len();
            if *used > most {
                return Err(format!("the results of its table exceed {} KiB", most >> 10).into());
            }
            results.insert(name.to_owned(), text);
            Ok(())
        })?;
        Ok(rendered)
    }

    fn parts(&self) -> impl Iterator<Item = Part<'a>> {
        let program = self.program.filter(|program| is_template(program) && !self.dir.join(program).is_file());
        let env = self.env.iter().map(|(name, source)| Part::Variable { name, source });
        let files = self.files.iter().map(|(name, path)| Part::File { name, path });
        let probe = self.probe.into_iter().flat_map(Probe::texts).filter(|text| is_template(text));
        program.map(Part::Program).into_iter().chain(probe.map(|text| Part::Probe(text))).chain(env).chain(files)
    }

    /// Calls `work` with the source of each template.
    fn each(
        &self,
        mut work: impl FnMut(&mut Engine, Part<'a>, &str) -> Result<(), Mistake> + Send,
    ) -> Result<(), TemplateError> {
        if self.is_empty() {
            return Ok(());
        }
        let all = |engine: &mut Engine| {
            self.parts().try_for_each(|part| {
                let result = self.source(part).and_then(|source| work(engine, part, &source));
                result.map_err(|mistake| self.locate(part, mistake))
            })
        };
        Engine::run(all).map_err(|error| TemplateError(format!("templates cannot be rendered: {error}")))?
    }

    fn source(&self, part: Part<'_>) -> Result<String, Mistake> {
        match part {
            Part::Program(source) | Part::Probe(source) | Part::Variable { source, .. } => Ok(source.to_owned()),
            Part::File { path, .. } => {
                read(&self.dir.join(path)).map_err(|error| format!("cannot read '{path}': {error}").into())
            }
        }
    }

    fn locate(&self, part: Part<'_>, Mistake { line, why }: Mistake) -> TemplateError {
        let key = match (part, line) {
            (Part::File { path, .. }, Some(line)) => return TemplateError(format!("{path}:{line}: {why}")),
            (Part::File { name, .. }, None) => vec!["flows", self.flow, "files", name],
            (Part::Variable { name, .. }, _) => vec!["flows", self.flow, "env", name],
            (Part::Probe(_), _) => vec!["flows", self.flow, "health"],
            (Part::Program(_), _) => vec!["flows", self.flow, "entry"],
        };
        // `include` may have left the file out of the archive.
        let line = read(&self.dir.join(APP_TOML)).ok().and_then(|text| line_of(&text, &key));
        let line = line.map(|line| format!(":{line}")).unwrap_or_default();
        TemplateError(format!("{APP_TOML}{line}: {}: {why}", key[2..].join(".")))
    }
}

impl Inputs {
    /// All but the secrets.
    fn context(&self) -> BTreeMap<&'static str, Value> {
        let labels = self.labels.pairs().map(|(name, value)| (name, value.map_or(Value::from(true), Value::from)));
        BTreeMap::from([
            ("node", Value::from(Serde(&self.node))),
            ("labels", Value::from(labels.collect::<BTreeMap<_, _>>())),
            ("args", Value::from(Serde(&self.args))),
            ("dirs", Value::from(Serde(&self.dirs))),
        ])
    }
}

/// A text file without its byte order mark and with Unix line ends.
fn read(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_SOURCE + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_SOURCE {
        return Err(io::Error::other(format!("it is larger than {} KiB", MAX_SOURCE >> 10)));
    }
    Ok(longshore_input::decode(&bytes)?.replace("\r\n", "\n"))
}
