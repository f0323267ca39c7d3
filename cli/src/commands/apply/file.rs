//! Parses an apply file, and performs all validation that needs neither the apps nor the cluster.

mod rollout;

pub(super) use rollout::MIN_DEADLINE;

use crate::args;
use crate::error::CliError;
use crate::output;
use longshore_api::instances::{RolloutOptions, WhenLost, Window};
use longshore_archive::{reword_toml_error, toml_key_at};
use longshore_http::topics::{format_retention, parse_retention};
use longshore_state::{PlacementSpec, Selector};
use longshore_wire::app::check_name;
use longshore_wire::lease::LeaseLength;
use longshore_wire::topic::{self, EVENTS, MAX_PARTITIONS, Retention};
use rollout::{RawRollout, RawWindow};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use toml::{Spanned, Value};

/// The file that is used if a directory has several TOML files, or is an app.
const DEFAULT_FILE_NAME: &str = "apply.toml";

/// A validated apply file. Values carry their source spans for error messages.
#[derive(Debug)]
pub struct ApplyFile {
    path: PathBuf,
    /// The file's TOML source text.
    text: String,
    /// The file's top-level `name`, which marks the instances that it manages.
    pub name: Option<String>,
    /// The declared instances, keyed by instance name.
    pub flows: BTreeMap<String, Flow>,
    /// The declared topics, keyed by topic name.
    pub topics: BTreeMap<String, Topic>,
}

/// A validated `[flows.INSTANCE]` table of an apply file, which declares one instance.
#[derive(Debug)]
pub struct Flow {
    /// The byte offset of the table's name in the file.
    pub(super) offset: usize,
    /// The app's directory or archive, relative to the working directory.
    pub(super) app: Spanned<PathBuf>,
    /// The name of the flow within the app.
    pub(super) flow: Spanned<String>,
    /// The placement: how many workers run the flow, or how it is partitioned.
    pub(super) on: Spanned<PlacementSpec>,
    /// The label for each of whose values `on` applies.
    pub per: Option<String>,
    /// The `where` selector, which restricts the workers that run the flow.
    pub selector: Spanned<String>,
    /// What happens to a task when its worker is lost; `None` for the default.
    pub(super) when_lost: Option<Spanned<WhenLost>>,
    /// How long an exclusive task keeps running without contact to the control nodes; `None` for the default.
    pub(super) lease: Option<Spanned<LeaseLength>>,
    pub(super) args: BTreeMap<String, Spanned<Value>>,
    /// The rollout options to store with the instance.
    pub rollout: Option<RolloutOptions>,
    /// The maintenance window.
    pub window: Option<Spanned<Window>>,
}

/// A validated `[topics.NAME]` table of an apply file, which declares one topic.
#[derive(Debug)]
pub struct Topic {
    /// The number of partitions, if the table sets it.
    pub(super) partitions: Option<Spanned<u32>>,
    /// The retention, normalized to the API's format.
    pub(super) keep: Option<String>,
}

/// An apply file as deserialized, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawFile {
    name: Option<Spanned<String>>,
    #[serde(default)]
    flows: BTreeMap<Spanned<String>, RawFlow>,
    #[serde(default)]
    topics: BTreeMap<Spanned<String>, RawTopic>,
}

/// A `[flows.INSTANCE]` table as deserialized, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawFlow {
    app: Option<Spanned<String>>,
    flow: Option<Spanned<String>>,
    /// The placement: `all`, `one`, a number of workers, or a partitioning.
    on: Option<Spanned<Value>>,
    per: Option<Spanned<String>>,
    #[serde(rename = "where")]
    selector: Option<Spanned<String>>,
    when_lost: Option<Spanned<String>>,
    lease: Option<Spanned<String>>,
    #[serde(default)]
    args: BTreeMap<String, Spanned<Value>>,
    rollout: Option<RawRollout>,
    window: Option<RawWindow>,
}

/// A `[topics.NAME]` table as deserialized, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct RawTopic {
    partitions: Option<Spanned<i64>>,
    /// The retention: an age, a size, a number of records, `consumed` or `all`.
    keep: Option<Spanned<Value>>,
}

impl ApplyFile {
    /// Resolves a path to an apply file. In a directory, that is the only TOML file, or else `apply.toml`. In an app's
    /// directory, only `apply.toml` counts.
    pub fn find(path: &Path) -> Option<PathBuf> {
        if !path.is_dir() {
            return Some(path.to_owned());
        }
        let entries = path
            .read_dir()
            .ok()?
            .flatten()
            .filter(|entry| !longshore_archive::is_metadata(&entry.file_name()))
            .map(|entry| entry.path());
        let mut files: Vec<PathBuf> =
            entries.filter(|file| file.extension().is_some_and(|ext| ext == "toml")).collect();
        let is_app = ["app.toml", "main.troy"].iter().any(|name| path.join(name).exists())
            || longshore_archive::compose::has_default_file(path);
        if files.len() > 1 || is_app {
            files.retain(|file| file.ends_with(DEFAULT_FILE_NAME));
        }
        files.pop()
    }

    pub(super) fn read(path: &Path) -> Result<Self, CliError> {
        let not_found = || {
            CliError::usage(format!(
                "{} is a directory without {DEFAULT_FILE_NAME}; specify the file to apply",
                path.display()
            ))
        };
        let path = Self::find(path).ok_or_else(not_found)?;
        let text = longshore_input::read_text(&path)
            .map_err(|error| CliError::usage(format!("cannot read {}: {error}", path.display())))?;
        let is_part_of_app =
            path.ends_with("app.toml") || path.extension().is_some_and(|it| it == "yaml" || it == "yml");
        match Self::parse(path.clone(), &text) {
            Err(_) if is_part_of_app => Err(CliError::usage(format!(
                "{} is not an apply file; if it belongs to an app, pass its directory to `longshore app deploy` or `longshore dev`",
                path.display()
            ))),
            result => result,
        }
    }

    fn parse(path: PathBuf, text: &str) -> Result<Self, CliError> {
        let text = text.replace("\r\n", "\n");
        let mut file = Self { path, text, name: None, flows: BTreeMap::new(), topics: BTreeMap::new() };
        let raw: RawFile = toml::from_str(&file.text).map_err(|error| {
            file.error_at(error.span().map_or(0, |span| span.start), &reword_toml_error(error.message()))
        })?;
        if raw.name.is_none() && raw.flows.is_empty() && raw.topics.is_empty() {
            return Err(
                file.error_at(0, "the file declares no flows or topics; add a [flows.NAME] table with an `app` key")
            );
        }
        let name = raw.name.map(|name| file.parse_value(name, |name| check_name("name", &name).map(|()| name)));
        file.name = name.transpose()?.map(Spanned::into_inner);
        for (name, flow) in raw.flows {
            let name = file.parse_value(name, |name| check_name("instance", &name).map(|()| name))?;
            let flow = file.parse_flow(name.span().start, flow)?;
            file.flows.insert(name.into_inner(), flow);
        }
        for (name, topic) in raw.topics {
            let name = file.parse_value(name, |name| match name.as_str() {
                EVENTS => Err("this topic is built in and cannot be declared".to_owned()),
                _ => topic::check_name(&name).map(|()| name),
            })?;
            let topic = file.parse_topic(topic)?;
            file.topics.insert(name.into_inner(), topic);
        }
        Ok(file)
    }

    /// Formats the file name, line and TOML key at a byte offset, as a prefix for messages.
    pub(super) fn location(&self, offset: usize) -> String {
        let line = 1 + self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        let key = match toml_key_at(&self.text, offset) {
            Some(key) if offset > 0 => format!(": {key}"),
            _ => String::new(),
        };
        output::sanitize(&format!("{}, line {line}{key}", self.path.display()))
    }

    /// Builds a usage error that points to a byte offset in the file.
    pub(super) fn error_at(&self, offset: usize, message: &str) -> CliError {
        CliError::usage(format!("{}: {}", self.location(offset), output::sanitize(message)))
    }

    /// Returns the source text of a value.
    pub(super) fn source_text<T>(&self, value: &Spanned<T>) -> &str {
        self.text.get(value.span()).unwrap_or_default()
    }

    /// Converts a value and preserves its span. A conversion error is reported at the value's location in the file.
    fn parse_value<T, U>(
        &self,
        value: Spanned<T>,
        convert: impl FnOnce(T) -> Result<U, String>,
    ) -> Result<Spanned<U>, CliError> {
        let span = value.span();
        let converted = convert(value.into_inner()).map_err(|message| self.error_at(span.start, &message))?;
        Ok(Spanned::new(span, converted))
    }

    fn parse_flow(&self, offset: usize, raw: RawFlow) -> Result<Flow, CliError> {
        let default = |text: &str| Spanned::new(offset..offset, text.to_owned());
        let app = raw.app.ok_or_else(|| self.error_at(offset, "app is missing; add, for example, app = \"./web\""))?;
        let app = self.parse_value(app, |app| match app.as_str() {
            "" => Err("the path is empty; specify an app directory or an archive".to_owned()),
            _ => Ok(self.path.with_file_name("").join(app)),
        })?;
        let when_lost = |text: String| match text.as_str() {
            "auto" => Ok(WhenLost::Auto),
            "replace" => Ok(WhenLost::Replace),
            "wait" => Ok(WhenLost::Wait),
            _ => Err("expected \"auto\", \"replace\" or \"wait\"".to_owned()),
        };
        let on = match raw.on {
            Some(value) => self.parse_value(value, parse_placement)?,
            None => Spanned::new(offset..offset, PlacementSpec::ALL),
        };
        let per = |label: String| {
            if *on.get_ref() == PlacementSpec::ALL || on.get_ref().is_partitioned() {
                return Err("needs a number of tasks, such as on = 1".to_owned());
            }
            args::flow::parse_per(&label)
        };
        Ok(Flow {
            offset,
            app,
            flow: raw.flow.unwrap_or_else(|| default("main")),
            per: raw.per.map(|label| self.parse_value(label, per)).transpose()?.map(Spanned::into_inner),
            on,
            selector: raw.selector.map_or_else(
                || Ok(default("")),
                |text| self.parse_value(text, |text| parse_selector(&text, "select all workers")),
            )?,
            when_lost: raw.when_lost.map(|text| self.parse_value(text, when_lost)).transpose()?,
            lease: raw.lease.map(|text| self.parse_value(text, |text| args::flow::parse_lease(&text))).transpose()?,
            args: raw.args,
            rollout: raw.rollout.map(|table| self.parse_rollout(table)).transpose()?.flatten(),
            window: raw.window.map(|table| self.parse_window(offset, table)).transpose()?,
        })
    }

    fn parse_topic(&self, raw: RawTopic) -> Result<Topic, CliError> {
        let partitions = |count: i64| match u32::try_from(count) {
            Ok(count @ 1..=MAX_PARTITIONS) => Ok(count),
            _ => Err(format!("a topic must have 1 to {MAX_PARTITIONS} partitions")),
        };
        let keep = |value| match parse_retention(&text_or_number(value)?) {
            Ok(Retention::Records(0) | Retention::Bytes(0) | Retention::AgeMs(0)) => {
                Err("0 would drop every record of the topic; use \"all\" for no limit".to_owned())
            }
            Ok(keep) => Ok(format_retention("", keep)),
            Err(_) => {
                Err("expected an age (7d), a size (1GiB), a number of records, \"consumed\" or \"all\"".to_owned())
            }
        };
        Ok(Topic {
            partitions: raw.partitions.map(|count| self.parse_value(count, partitions)).transpose()?,
            keep: raw.keep.map(|value| self.parse_value(value, keep)).transpose()?.map(Spanned::into_inner),
        })
    }
}

impl Flow {
    /// Returns the topic whose partitions are distributed over the flow's tasks, if any.
    pub(super) fn topic(&self) -> Option<&str> {
        self.on.get_ref().topic()
    }
}

/// Converts a TOML string or integer to a string, and rejects other types.
fn text_or_number(value: Value) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text),
        Value::Integer(number) => Ok(number.to_string()),
        other => Err(format!("expected a string or an integer, found {}", other.type_str())),
    }
}

fn parse_placement(value: Value) -> Result<PlacementSpec, String> {
    text_or_number(value)?.parse()
}

/// `default` says what omitting the key does.
fn parse_selector(text: &str, default: &str) -> Result<String, String> {
    if text.trim().is_empty() {
        return Err(format!("the selector is empty; omit it to {default}"));
    }
    let text = args::parse_selector(text)?;
    Selector::parse_for_flow(&text).map(|_| text).map_err(|failure| failure.message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `text` as an apply file, and returns any error as its message.
    fn parse(text: &str) -> Result<ApplyFile, String> {
        ApplyFile::parse("fleet/apply.toml".into(), text).map_err(|failed| failed.to_string())
    }

    #[test]
    fn values_are_normalized_to_the_api_format() {
        let text = "[flows.web]\r\napp = 'web'\r\non = 3\r\nwhere = 'a=b&&c'\r\nargs.deep.x = 1\r\n[topics.t]\r\nkeep = '48h'\r\n";
        let file = parse(text).unwrap();
        let web = &file.flows["web"];
        assert_eq!(web.app.get_ref(), Path::new("fleet/web"));
        assert_eq!(
            [&web.on.get_ref().to_string(), web.selector.get_ref(), web.flow.get_ref()],
            ["3", "a=b&&c", "main"]
        );
        assert!(web.args["deep"].get_ref().is_table());
        assert_eq!(file.topics["t"].keep.as_deref(), Some("2d"));
    }

    #[test]
    fn rollout_options_and_window_are_normalized_to_the_api_format() {
        let text = "[flows.web]\napp = 'web'\nrollout = { batch = '10 %', canary = 2, auto_rollback = false }\n\
                    window = { cron = '0 2 * * *', length = '3h' }\n[flows.db]\napp = 'db'\nrollout = {}\n";
        let file = parse(text).unwrap();
        let stored = file.flows["web"].rollout.clone().unwrap();
        assert_eq!(stored.batch.unwrap().to_string(), "10%");
        assert_eq!((stored.canary.as_deref(), stored.auto_rollback), (Some("2"), None));
        let window = file.flows["web"].window.clone().unwrap().into_inner();
        assert_eq!((window.length_ms, window.time_zone.as_deref()), (3 * 3_600_000, Some("UTC")));
        assert_eq!(file.flows["db"].rollout, None);
    }

    #[test]
    fn errors_name_the_line_and_key() {
        for (extra_lines, expected) in [
            ("wher = 'a'", "line 4: flows.web.wher: unknown key; did you mean 'where'?"),
            ("where = ''", "line 4: flows.web.where: the selector is empty"),
            ("where = 'state=ready'", "line 4: flows.web.where: the selector"),
            ("on = 0", "line 4: flows.web.on: '0'"),
            ("per = 'site'", "line 4: flows.web.per: needs a number of tasks"),
            ("per = 'site=a'\non = 1", "line 4: flows.web.per: expected the name of one label"),
            ("on = 1.5", "line 4: flows.web.on: expected a string"),
            ("rollout = { batch = 0 }", "line 4: flows.web.rollout.batch: invalid batch size"),
            ("rollout.canary = '10%'", "line 4: flows.web.rollout.canary: expected a number of tasks"),
            ("rollout.freeze = ''", "line 4: flows.web.rollout.freeze: the selector is empty"),
            ("rollout.deadline = '1ms'", "line 4: flows.web.rollout.deadline: the deadline must be"),
            ("rollout.min_ready = '5'", "line 4: flows.web.rollout.min_ready: invalid duration"),
            ("rollout.auto-rollback = true", "line 4: flows.web.rollout.auto-rollback: unknown key; did you mean"),
            ("window.cron = '0 2 * * *'", "line 4: flows.web.window.cron: the window has no length"),
            ("window = { cron = '0 2 30 2 *', length = '1h' }", "line 4: flows.web.window.cron: the window"),
            ("window = { cron = '0 2 * * *', length = '99d' }", "line 4: flows.web.window.length: the window's length"),
            (
                "window = { cron = '0 2 * * *', length = '1h', time_zone = 'Mars' }",
                "line 4: flows.web.window.time_zone",
            ),
            ("app = 'again'", "line 4: duplicate key"),
            ("[flows.Big]\napp = 'x'", "line 4: flows.Big: instance 'Big'"),
            ("[flows.db]", "line 4: flows.db: app is missing"),
            ("[topics.events]", "line 4: topics.events: this topic is built in"),
            ("[topics.t]\npartitions = 0", "line 5: topics.t.partitions: a topic must have"),
            ("[topics.t]\nkeep = 0", "line 5: topics.t.keep: 0 would drop"),
        ] {
            let error = parse(&format!("name = 'n'\n[flows.web]\napp = 'web'\n{extra_lines}\n")).unwrap_err();
            assert!(error.starts_with(&format!("fleet/apply.toml, {expected}")), "{error}");
        }
        assert!(parse("# nothing\n").unwrap_err().contains("no flow"));
    }
}
