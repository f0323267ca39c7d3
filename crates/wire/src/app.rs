//! `app.json`: what an archive says of itself.

use crate::data::{DataPolicy, is_default};
use crate::settings::TaskSettings;
use crate::{Digest, level};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Version of the manifest's format.
pub const MANIFEST_FORMAT: u32 = 1;
/// The format of an archive with symbolic links or long paths.
pub const LINKS_FORMAT: u32 = 2;
/// Name of the manifest inside an archive; always the first entry.
pub const MANIFEST_NAME: &str = "app.json";

/// The manifest of an archive.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// [`MANIFEST_FORMAT`] or [`LINKS_FORMAT`].
    pub format: u32,
    /// The app's name: see [`check_name`].
    pub name: String,
    /// SHA-256 over the files index (path, size, mode and hash of every file, in order).
    pub sha256: Digest,
    /// How its tasks run: `exec` or another runtime that a worker offers.
    pub runtime: String,
    /// The flows that can be started.
    pub flows: BTreeMap<String, Flow>,
    /// The requests that it answers besides those that its running tasks take.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub requests: BTreeMap<String, RequestEntry>,
    /// Every file, in archive order.
    pub files: Vec<FileEntry>,
}

impl Manifest {
    /// The feature level that the cluster needs to store this app, and a worker to run it. Every field is named, so a new one
    /// does not compile until it has a level.
    pub fn level(&self) -> u32 {
        let Self { format, name: _, sha256: _, runtime, flows, requests, files } = self;
        let entries =
            flows.values().map(|flow| &flow.settings.entry).chain(requests.values().map(|request| &request.entry));
        let is_packed = |program: &str| files.iter().any(|file| file.path == program.trim_start_matches("./"));
        let is_new = |program: &String| is_installed(program) || (is_template(program) && !is_packed(program));
        let has_new_entry = runtime == "exec" && entries.filter_map(|entry| entry.first()).any(is_new);
        let requests = requests.values().map(|RequestEntry { entry: _, timeout_ms: _ }| level::FLEET);
        let files = files.iter().map(
            |FileEntry { path: _, size: _, sha256: _, executable: _, link }| {
                if link.is_some() { level::DURABLE_WORKERS } else { level::FIRST }
            },
        );
        let own =
            level::required([(*format == LINKS_FORMAT, level::DURABLE_WORKERS), (has_new_entry, level::SERVICES)]);
        flows.values().map(Flow::level).chain(requests).chain(files).fold(own, u32::max)
    }
}

/// A startable entry point of an app. Its encoding is declared in [`crate::settings`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Flow {
    /// The settings that the flow's tasks inherit unchanged.
    pub settings: TaskSettings,
    /// The default of each argument; `null` marks a required argument.
    pub args: BTreeMap<String, Value>,
    /// The retention policy for the data directory while no task uses it.
    pub data: DataPolicy,
    /// The topics that the flow's tasks may use.
    pub topics: BTreeSet<String>,
    /// The names of the app's secrets that the flow's tasks receive.
    pub secrets: BTreeSet<String>,
}

impl Flow {
    #[deny(unused_variables)]
    fn level(&self) -> u32 {
        let Self { settings, args: _, data, topics, secrets } = self;
        settings.level().max(level::required([
            (!is_default(data), level::DURABLE_WORKERS),
            (!topics.is_empty(), level::TOPICS),
            (!secrets.is_empty(), level::SERVICES),
        ]))
    }
}

/// A request that an app answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequestEntry {
    /// Command line, relative to the unpacked archive; empty when a running task answers.
    #[serde(default)]
    pub entry: Vec<String>,
    /// Longest time for an answer, in milliseconds; `None` for as long as the caller waits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

/// One file of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileEntry {
    /// Path inside the archive, `/` between parts, no `.` or `..`.
    pub path: String,
    /// Bytes.
    pub size: u64,
    /// SHA-256 of the content.
    pub sha256: Digest,
    /// Whether it may be executed.
    pub executable: bool,
    /// The target, if this is a symbolic link. It then counts as the content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<String>,
}

/// Whether the first word of an `entry` names a program of the worker's machine, and not one of the archive.
pub fn is_installed(program: &str) -> bool {
    program.starts_with('/')
}

/// Whether the first word of an `entry` is a template. A file of the archive with that very name wins.
pub fn is_template(program: &str) -> bool {
    program.contains("{{")
}

/// Checks a name of an app, flow, request or instance: 1 to 64 of `a-z 0-9 - _ .`, first a letter or digit.
///
/// # Errors
/// A sentence that says what is wrong.
pub fn check_name(what: &str, name: &str) -> Result<(), String> {
    let first = name.bytes().next().is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    let rest = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte));
    if first && rest && name.len() <= 64 {
        return Ok(());
    }
    let shown: String = name.chars().take(80).collect();
    Err(format!("{what} '{shown}': a name has 1 to 64 characters a-z 0-9 - _ . and starts with a letter or digit"))
}
