//! `app.json`: what an archive says of itself.

use crate::data::{DataPolicy, is_default};
use crate::health::HealthCheck;
use crate::schedule::Schedule;
use crate::task::{Limits, Ready, RestartPolicy, StopSignal};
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
        let entries = flows.values().map(|flow| &flow.entry).chain(requests.values().map(|request| &request.entry));
        let is_packed = |program: &str| files.iter().any(|file| file.path == program.trim_start_matches("./"));
        let is_new = |program: &String| is_installed(program) || (is_template(program) && !is_packed(program));
        if runtime == "exec" && entries.filter_map(|entry| entry.first()).any(is_new) {
            return level::SERVICES;
        }
        let requests = requests.values().map(|RequestEntry { entry: _, timeout_ms: _ }| level::FLEET);
        let files = files.iter().map(
            |FileEntry { path: _, size: _, sha256: _, executable: _, link }| {
                if link.is_some() { level::DURABLE_WORKERS } else { level::FIRST }
            },
        );
        let format = if *format == LINKS_FORMAT { level::DURABLE_WORKERS } else { level::FIRST };
        flows.values().map(Flow::level).chain(requests).chain(files).fold(format, u32::max)
    }
}

/// A startable entry of an app.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Flow {
    /// Command line, relative to the unpacked archive. Empty where the runtime needs none.
    #[serde(default)]
    pub entry: Vec<String>,
    /// Arguments with their defaults; `null` = must be given.
    pub args: BTreeMap<String, Value>,
    /// When an ended task is started again.
    #[serde(default)]
    pub restart: RestartPolicy,
    /// What a task may use.
    #[serde(default)]
    pub limits: Limits,
    /// When a started task is ready.
    #[serde(default)]
    pub ready: Ready,
    /// Its health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthCheck>,
    /// When it runs, if not all the time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
    /// For the runtime `docker`: the name of an image, or `./FILE` for one in the archive that `docker save` has written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// A user of the worker's machine, in place of the app's own. The worker's configuration must allow it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Milliseconds from SIGTERM to SIGKILL; `None` for the runtime's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_timeout_ms: Option<u64>,
    /// The signal that asks a task to end.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stop_signal: StopSignal,
    /// Environment variables: name and template.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub env: BTreeMap<String, String>,
    /// Rendered files: name, and the path of the template in the archive.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, String>,
    /// What happens to its data directory while no task uses it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub data: DataPolicy,
    /// The topics that its tasks may use.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub topics: BTreeSet<String>,
    /// The secrets of the app that its tasks get.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub secrets: BTreeSet<String>,
    /// The one of them that holds `USER:PASSWORD` for the registry of its image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry_login: Option<String>,
}

impl Flow {
    fn level(&self) -> u32 {
        let Self {
            entry: _,
            args: _,
            restart: _,
            limits,
            ready: _,
            health,
            schedule,
            image: _,
            user: _,
            stop_timeout_ms,
            stop_signal,
            env,
            files,
            data,
            topics,
            secrets,
            registry_login,
        } = self;
        let Limits { memory: _, cpu: _, open_files: _ } = limits;
        if health.is_some() || schedule.is_some() {
            return level::SERVICES;
        }
        if !is_default(stop_signal) || !env.is_empty() || !files.is_empty() {
            return level::SERVICES;
        }
        if !secrets.is_empty() || registry_login.is_some() {
            return level::SERVICES;
        }
        if stop_timeout_ms.is_some() || !topics.is_empty() {
            return level::TOPICS;
        }
        if is_default(data) { level::FIRST } else { level::DURABLE_WORKERS }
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
