//! Parses and validates `app.toml`, the user-written description of an app.

mod compose;
mod data_from;
pub(crate) mod diagnostics;
mod pitfalls;
mod requests;
mod reserve;
mod secrets;
mod services;
mod supervision;
mod templates;
mod topics;
mod watch;

pub(crate) use compose::PackImages;

pub(crate) use diagnostics::{line_of, suggestion};

use crate::ArchiveError;
use crate::troy::MAIN_TROY;
use longshore_wire::Runtime;
use longshore_wire::app::{Flow, RequestEntry, check_name};
use longshore_wire::data::DataPolicy;
use longshore_wire::rights::KeyScope;
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::{Limits, Ready, RestartPolicy, StopSignal};
use requests::RawRequest;
use serde::de::{Error as _, IntoDeserializer as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use toml::Spanned;

pub(crate) const APP_TOML: &str = "app.toml";

/// Advice that is appended to errors about a missing or empty `entry`.
const ENTRY_HINT: &str = "for example, use entry = [\"./run.sh\"]";

/// The validated content of `app.toml`.
#[derive(Default)]
pub(crate) struct AppToml {
    pub(crate) name: Option<String>,
    pub(crate) runtime: Runtime,
    /// A command that builds the app's files; may be empty.
    pub(crate) build: Vec<String>,
    /// The files and directories to pack; empty for all.
    pub(crate) include: Vec<String>,
    pub(crate) exclude: Vec<String>,
    /// The keys and files of site directories that only look like credentials.
    pub(crate) plain: Vec<String>,
    pub(crate) flows: BTreeMap<String, Flow>,
    /// The named requests that the app handles, from the `[requests.NAME]` tables.
    pub(crate) requests: BTreeMap<String, RequestEntry>,
    /// The watched archive paths of each flow that declares `watch`.
    pub(crate) watch: BTreeMap<String, Vec<String>>,
    /// By flow. Packing resolves it to the flow's `packed_images`.
    pub(crate) pack_images: BTreeMap<String, PackImages>,
    pub(crate) file: SourceFile,
}

impl AppToml {
    pub(crate) fn runtime_of<'a>(&'a self, flow: &'a Flow) -> &'a Runtime {
        flow.runtime.as_ref().unwrap_or(&self.runtime)
    }
}

/// The path and text of `app.toml`, which locate the errors that are found after parsing.
#[derive(Default)]
pub(crate) struct SourceFile {
    path: PathBuf,
    text: String,
}

impl SourceFile {
    /// Creates an error that names a key of a flow, and its line.
    fn error_in_flow(&self, flow: &str, key: &str, reason: impl Display) -> ArchiveError {
        let line = line_of(&self.text, &["flows", flow, key]).unwrap_or(1);
        ArchiveError::AppToml { file: self.path.clone(), line, reason: format!("flows.{flow}.{key}: {reason}") }
    }
}

/// `app.toml` as deserialized, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawAppToml {
    name: Option<Spanned<String>>,
    runtime: Option<Spanned<String>>,
    #[serde(default)]
    build: Vec<String>,
    #[serde(default)]
    include: Vec<String>,
    #[serde(default)]
    exclude: Vec<String>,
    #[serde(default)]
    plain: Vec<String>,
    #[serde(default)]
    flows: BTreeMap<String, Spanned<RawFlow>>,
    #[serde(default)]
    requests: BTreeMap<String, Spanned<RawRequest>>,
}

/// A `[flows.NAME]` table of `app.toml`, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawFlow {
    runtime: Option<Spanned<String>>,
    /// The files of a Compose project.
    compose: Option<Spanned<Vec<Spanned<String>>>>,
    entry: Option<Spanned<Vec<String>>>,
    image: Option<Spanned<String>>,
    /// The files and directories that the flow depends on. If absent, it depends on the whole app.
    watch: Option<Vec<Spanned<String>>>,
    /// The secrets that the flow's tasks receive, as `NAME` or `APP/NAME`.
    #[serde(default)]
    secrets: Vec<Spanned<String>>,
    /// The name of the secret that holds the container registry's login, or a table of those names by registry.
    registry_login: Option<Spanned<toml::Value>>,
    /// The template of the name of the hand-run Compose project to take over.
    adopt: Option<Spanned<String>>,
    site_dir: Option<Spanned<String>>,
    site_dir_optional: Option<Spanned<bool>>,
    pack_images: Option<Spanned<toml::Value>>,
    adopt_accept: Option<Spanned<toml::Value>>,
    #[serde(default)]
    permissions: BTreeMap<Spanned<String>, compose::RawPermissions>,
    /// The user that the flow's tasks run as.
    user: Option<Spanned<String>>,
    /// When a started task counts as ready: `"socket"`, or a duration.
    ready: Option<Spanned<String>>,
    health: Option<supervision::RawHealth>,
    schedule: Option<supervision::RawSchedule>,
    #[serde(default)]
    args: toml::Table,
    /// The arguments that have no default and must be given.
    #[serde(default)]
    required: RawRequired,
    #[serde(default)]
    restart: RawRestart,
    #[serde(default)]
    limits: RawLimits,
    #[serde(default)]
    reserve: reserve::RawReserve,
    #[serde(default)]
    stop: RawStop,
    #[serde(default)]
    env: templates::RawTable,
    /// The template path of each file to render, by file name.
    #[serde(default)]
    files: templates::RawTable,
    /// The policy for the task's data directory.
    #[serde(default)]
    data: DataPolicy,
    /// The instance or flow whose data the tasks may read.
    data_from: Option<String>,
    /// The topics that the flow's tasks may access.
    #[serde(default)]
    topics: Vec<Spanned<toml::Value>>,
    #[serde(default, deserialize_with = "key_scope")]
    keys: KeyScope,
    #[serde(default)]
    serves: BTreeMap<Spanned<String>, services::RawServedPort>,
    #[serde(default)]
    uses: BTreeMap<Spanned<String>, services::RawUpstream>,
}

/// Parses a flow's `keys`. The derived error for a value of another type does not name the valid ones.
fn key_scope<'de, D: Deserializer<'de>>(deserializer: D) -> Result<KeyScope, D::Error> {
    match toml::Value::deserialize(deserializer)? {
        toml::Value::String(name) => KeyScope::deserialize(name.into_deserializer()),
        other => Err(D::Error::custom(format!("expected \"app\" or \"site\", found {}", other.type_str()))),
    }
}

/// A flow's `required` table, which lists the arguments that have no default.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawRequired {
    #[serde(default)]
    args: Vec<Spanned<String>>,
}

/// A flow's `restart` table, before validation.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawRestart {
    policy: Option<Spanned<RestartPolicy>>,
}

/// A flow's `stop` table, before validation.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawStop {
    signal: Option<Spanned<String>>,
    timeout: Option<Spanned<String>>,
}

/// A flow's `limits` table, before validation.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawLimits {
    memory: Option<Spanned<String>>,
    cpu: Option<Spanned<toml::Value>>,
    open_files: Option<Spanned<i64>>,
}

/// Parses `text`, the content of `app.toml`. `path` locates errors, and the app's other files.
pub(crate) fn parse(path: &Path, text: &str) -> Result<AppToml, ArchiveError> {
    let source = Source { path, text };
    let raw: RawAppToml = toml::from_str(text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        source.error_at(offset, diagnostics::reword(error.message()))
    })?;
    if let Some(name) = &raw.name {
        check_name("app", name.get_ref()).map_err(|reason| source.error_at(name.span().start, reason))?;
    }
    let runtime = match raw.runtime {
        Some(runtime) => source.runtime(runtime)?,
        None if raw.flows.is_empty() && raw.requests.is_empty() => implied_runtime(path),
        None => Runtime::Exec,
    };
    let pack_images = source.pack_images(&runtime, &raw.flows)?;
    let watch = source.watched_paths(&raw.flows)?;
    let flows = raw.flows.into_iter().map(|(name, flow)| {
        let offset = flow.span().start;
        check_name("flow", &name).map_err(|reason| source.error_at(offset, reason))?;
        Ok((name, source.flow(offset, &runtime, flow.into_inner())?))
    });
    let mut flows = flows.collect::<Result<BTreeMap<_, _>, ArchiveError>>()?;
    if flows.is_empty() && runtime == Runtime::Compose {
        flows = AppToml::for_compose_file().flows;
    }
    let requests = raw.requests.into_iter().map(|(name, request)| {
        let offset = request.span().start;
        check_name("request", &name).map_err(|reason| source.error_at(offset, reason))?;
        Ok((name, source.request(&runtime, request.into_inner())?))
    });
    let requests = requests.collect::<Result<BTreeMap<_, _>, ArchiveError>>()?;
    if flows.is_empty() && requests.is_empty() && runtime != Runtime::Troy {
        let reason = "no flow is defined; add a [flows.main] table with an entry".to_owned();
        return Err(ArchiveError::AppToml { file: path.to_owned(), line: 1, reason });
    }
    let app = AppToml {
        name: raw.name.map(Spanned::into_inner),
        runtime,
        build: raw.build,
        include: raw.include,
        exclude: raw.exclude,
        plain: raw.plain,
        flows,
        requests,
        watch,
        pack_images,
        file: SourceFile { path: path.to_owned(), text: text.to_owned() },
    };
    app.check_data_from()?;
    Ok(app)
}

/// Returns the runtime of an app whose `app.toml` at `path` declares nothing to run. It is the same as without that file.
fn implied_runtime(path: &Path) -> Runtime {
    match path.with_file_name("") {
        dir if dir.join(MAIN_TROY).exists() => Runtime::Troy,
        dir if crate::compose::has_default_file(&dir) => Runtime::Compose,
        _ => Runtime::Exec,
    }
}

/// The file being parsed. Its methods convert raw values and attach the line and key to each error.
struct Source<'a> {
    path: &'a Path,
    text: &'a str,
}

impl Source<'_> {
    /// Creates an error that names the line and key at this byte offset.
    fn error_at(&self, offset: usize, reason: impl Display) -> ArchiveError {
        let line = 1 + self.text.as_bytes().iter().take(offset).filter(|byte| **byte == b'\n').count();
        let key = diagnostics::key_at(self.text, offset).map(|key| format!("{key}: "));
        let reason = format!("{}{reason}", key.unwrap_or_default());
        ArchiveError::AppToml { file: self.path.to_owned(), line, reason }
    }

    /// Converts an optional value. `expected` describes the valid values for the error message.
    fn convert_value<T: std::fmt::Debug, V>(
        &self,
        raw: Option<Spanned<T>>,
        expected: &str,
        convert: impl FnOnce(&T) -> Option<V>,
    ) -> Result<Option<V>, ArchiveError> {
        let Some(raw) = raw else { return Ok(None) };
        let invalid = || self.error_at(raw.span().start, format!("{:?} is not {expected}", raw.get_ref()));
        convert(raw.get_ref()).map(Some).ok_or_else(invalid)
    }

    /// Parses an optional string, and appends the parser's error to the message.
    fn parse_value<V, E: Display>(
        &self,
        raw: Option<Spanned<String>>,
        expected: &str,
        parse: impl FnOnce(&str) -> Result<V, E>,
    ) -> Result<Option<V>, ArchiveError> {
        let Some(raw) = raw else { return Ok(None) };
        let invalid =
            |reason| self.error_at(raw.span().start, format!("{:?} is not {expected}: {reason}", raw.get_ref()));
        parse(raw.get_ref()).map(Some).map_err(invalid)
    }

    /// Validates the runtime name. Third-party workers may offer their own runtimes, so only a misspelling of a
    /// built-in name is rejected.
    fn runtime(&self, raw: Spanned<String>) -> Result<Runtime, ArchiveError> {
        let name = raw.get_ref();
        check_name("runtime", name).map_err(|reason| self.error_at(raw.span().start, reason))?;
        match Runtime::BUILT_IN.into_iter().find(|known| strsim::osa_distance(name, known.name()) == 1) {
            Some(suggestion) => {
                Err(self.error_at(raw.span().start, format!("unknown runtime '{name}'; did you mean '{suggestion}'?")))
            }
            None => Ok(raw.into_inner().into()),
        }
    }

    /// Validates an `entry` command line, which may be absent but not empty.
    fn entry(&self, raw: Option<Spanned<Vec<String>>>) -> Result<Vec<String>, ArchiveError> {
        match raw {
            Some(entry) if entry.get_ref().is_empty() => {
                Err(self.error_at(entry.span().start, format!("the command must not be empty; {ENTRY_HINT}")))
            }
            entry => Ok(entry.map(Spanned::into_inner).unwrap_or_default()),
        }
    }

    /// Validates and converts a flow's `limits` table.
    fn limits(&self, raw: RawLimits) -> Result<Limits, ArchiveError> {
        let files = |count: &i64| (8..=1 << 20).contains(count).then(|| count.unsigned_abs());
        Ok(Limits {
            memory: self.parse_value(raw.memory, "a size", longshore_input::parse_size)?,
            cpu: self.convert_value(
                raw.cpu,
                r#"a number of CPUs from 0.01 to 1024, or "500m""#,
                reserve::millicores,
            )?,
            open_files: self.convert_value(raw.open_files, "a number from 8 to 1048576", files)?,
        })
    }

    /// Checks that a flow has the keys that its runtime needs, and none that it would ignore.
    fn check_runtime_keys(&self, offset: usize, runtime: &Runtime, raw: &RawFlow) -> Result<(), ArchiveError> {
        let (offset, reason) = match (runtime, &raw.image, &raw.entry, &raw.compose) {
            (Runtime::Compose, ..) => return self.check_compose_keys(raw),
            (.., Some(files)) => (files.span().start, "`compose` needs runtime = \"compose\"".to_owned()),
            (Runtime::Docker, None, ..) => {
                let reason = "image is missing; for example, use image = \"nginx:1.27\" or image = \"./image.tar\"";
                (offset, reason.to_owned())
            }
            (Runtime::Exec, Some(image), ..) => (image.span().start, "`image` needs runtime = \"docker\"".to_owned()),
            (Runtime::Exec, None, None, _) => {
                (offset, format!("entry is missing; {ENTRY_HINT}, or runtime = \"compose\""))
            }
            _ => return Ok(()),
        };
        Err(self.error_at(offset, reason))
    }

    /// Validates and converts a `[flows.NAME]` table that starts at the byte `offset`.
    fn flow(&self, offset: usize, app_runtime: &Runtime, mut raw: RawFlow) -> Result<Flow, ArchiveError> {
        let own_runtime = raw.runtime.take().map(|runtime| self.runtime(runtime)).transpose()?;
        let runtime = own_runtime.as_ref().unwrap_or(app_runtime);
        self.check_runtime_keys(offset, runtime, &raw)?;
        let (adopt, adopt_accept) = (self.adopt(runtime, &raw)?, self.adopt_accept(&raw)?);
        let permissions = self.permissions(runtime, &raw)?;
        let (site_dir, site_dir_optional) = self.site_dir(runtime, &raw)?.unzip();
        let is_compose = *runtime == Runtime::Compose;
        let defaults = match runtime {
            Runtime::Compose => compose::default_settings(),
            Runtime::Troy => TaskSettings { ready: Ready::Socket, ..TaskSettings::default() },
            _ => TaskSettings::default(),
        };
        let mut args = BTreeMap::new();
        for (name, value) in raw.args {
            let value =
                toml_to_json(value).map_err(|reason| self.error_at(offset, format!("argument '{name}': {reason}")))?;
            args.insert(name, value);
        }
        for required in raw.required.args {
            let offset = required.span().start;
            let name = required.into_inner();
            if let Some(default) = args.insert(name.clone(), Value::Null) {
                let reason = format!(
                    "argument '{name}' is required, so it cannot have a default ({default}) or be listed twice"
                );
                return Err(self.error_at(offset, reason));
            }
        }
        let ready =
            |text: &str| if text == "socket" { Ok(Ready::Socket) } else { parse_duration_ms(text).map(Ready::After) };
        let single_word = |text: &String| (!text.is_empty() && !text.contains(' ')).then(|| text.clone());
        let logins = self.logins(raw.registry_login, runtime, raw.image.as_ref())?;
        let secrets = self.secrets(raw.secrets.into_iter().chain(logins.secrets).collect())?;
        let topics = self.topics(raw.topics)?;
        let settings = TaskSettings {
            registry_login: logins.only,
            registry_logins: logins.by_registry,
            adopt,
            adopt_accept,
            site_dir,
            site_dir_optional,
            packed_images: BTreeMap::new(),
            pulls: BTreeMap::new(),
            permissions,
            entry: self.entry(raw.entry)?,
            health: raw.health.map(|health| self.health(offset, health)).transpose()?,
            schedule: raw.schedule.map(|schedule| self.schedule(offset, schedule, &raw.restart)).transpose()?,
            restart: raw.restart.policy.map(Spanned::into_inner).unwrap_or_default(),
            limits: self.limits(raw.limits)?,
            ready: self.parse_value(raw.ready, "\"socket\" or a duration", ready)?.unwrap_or(defaults.ready),
            stop_timeout_ms: self.parse_value(raw.stop.timeout, "a duration", parse_duration_ms)?,
            stop_signal: self.parse_value(raw.stop.signal, "a stop signal", parse_stop_signal)?.unwrap_or_default(),
            env: self.env(raw.env)?,
            files: self.files(raw.files)?,
            image: self.convert_value(raw.image, "an image name or a file path", single_word)?,
            user: self.convert_value(raw.user, "a user name", single_word)?,
            // Packing computes the digest, once the build command has run.
            watch_digest: None,
            // Packing sets the level when it checks the templates.
            syntax_level: 0,
            serves: self.serves(raw.serves)?,
            uses: self.uses(raw.uses)?,
            compose: self.compose_files(raw.compose)?,
            topic_rights: topics.rights,
            keys: raw.keys,
            data_from: raw.data_from,
        };
        let runtime = (is_compose || runtime != app_runtime).then(|| runtime.to_owned());
        let reserve = self.reserve(raw.reserve)?;
        Ok(Flow { settings, args, data: raw.data, topics: topics.names, secrets, reserve, runtime })
    }
}

fn parse_stop_signal(text: &str) -> Result<StopSignal, String> {
    let name = text.to_uppercase();
    let found = StopSignal::ALL.into_iter().find(|signal| signal.name() == name.strip_prefix("SIG").unwrap_or(&name));
    found.ok_or_else(|| format!("expected one of {}", StopSignal::ALL.map(StopSignal::name).join(", ")))
}

fn parse_duration_ms(text: &str) -> Result<u64, String> {
    longshore_input::parse_duration(text)?.as_millis().try_into().map_err(|_| "the duration is too long".to_owned())
}

/// A number that JSON cannot represent.
#[derive(Debug, thiserror::Error)]
#[error("NaN and infinity cannot be represented in JSON")]
pub struct NonFiniteNumber;

/// Converts a TOML argument value to the JSON that tasks receive.
///
/// # Errors
/// Fails for NaN and infinity.
pub fn toml_to_json(value: toml::Value) -> Result<Value, NonFiniteNumber> {
    Ok(match value {
        toml::Value::String(text) => Value::String(text),
        toml::Value::Integer(number) => Value::from(number),
        toml::Value::Float(number) => serde_json::Number::from_f64(number).map(Value::Number).ok_or(NonFiniteNumber)?,
        toml::Value::Boolean(flag) => Value::Bool(flag),
        toml::Value::Datetime(time) => Value::String(time.to_string()),
        toml::Value::Array(items) => Value::Array(items.into_iter().map(toml_to_json).collect::<Result<_, _>>()?),
        toml::Value::Table(table) => Value::Object(
            table.into_iter().map(|(key, value)| Ok((key, toml_to_json(value)?))).collect::<Result<_, _>>()?,
        ),
    })
}

#[cfg(test)]
mod tests;
