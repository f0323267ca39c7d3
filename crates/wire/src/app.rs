//! The manifest of an archive, `app.json`.

use crate::Runtime;
use crate::data::{DataPolicy, is_default};
use crate::resources::Resources;
use crate::rights::TopicRight;
use crate::settings::TaskSettings;
use crate::{Digest, level, secret};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The base version of the archive format.
pub const MANIFEST_FORMAT: u32 = 1;
/// The format of an archive with symbolic links or long paths.
pub const LINKS_FORMAT: u32 = 2;
/// The format of an archive whose manifest exceeds [`MAX_SMALL_MANIFEST_BYTES`]. It includes [`LINKS_FORMAT`].
pub const LARGE_FORMAT: u32 = 3;
/// The format of an archive that exceeds [`MAX_SMALL_ARCHIVE_BYTES`]. It includes [`LARGE_FORMAT`].
pub const HUGE_FORMAT: u32 = 4;
/// The maximum size of an archive below [`HUGE_FORMAT`], which is all that releases before 0.8 can read.
pub const MAX_SMALL_ARCHIVE_BYTES: u64 = 1 << 30;
/// The maximum size of the manifest below [`LARGE_FORMAT`], which is all that releases before 0.5 can read.
pub const MAX_SMALL_MANIFEST_BYTES: u64 = 1 << 20;
/// Name of the manifest inside an archive; always the first entry.
pub const MANIFEST_NAME: &str = "app.json";

/// The manifest of an archive.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// From [`MANIFEST_FORMAT`] to [`HUGE_FORMAT`].
    pub format: u32,
    /// The app's name: see [`check_name`].
    pub name: String,
    /// SHA-256 over the files index (path, size, mode and hash of every file, in order).
    pub sha256: Digest,
    /// The runtime of the flows that name none: `exec`, or another runtime that a worker offers.
    pub runtime: Runtime,
    /// The flows that can be started.
    pub flows: BTreeMap<String, Flow>,
    /// The requests that the app declares. Running tasks may also handle undeclared requests.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub requests: BTreeMap<String, RequestEntry>,
    /// Every file, in archive order. Empty in the replicated state after [`Manifest::omit_files`].
    pub files: Vec<FileEntry>,
}

impl Manifest {
    /// Returns the runtime of one of the app's flows.
    pub fn runtime_of<'a>(&'a self, flow: &'a Flow) -> &'a Runtime {
        flow.runtime.as_ref().unwrap_or(&self.runtime)
    }

    /// Removes the list of files, which keeps it out of the Raft log. The archive still has it.
    ///
    /// The list stays if the feature level depends on it, which takes an `entry` whose file name looks like a template.
    pub fn omit_files(&mut self) {
        let level = self.level();
        let files = std::mem::take(&mut self.files);
        if self.level() != level {
            self.files = files;
        }
    }

    /// The feature level that the cluster needs to store this app, and a worker to run it. The destructuring is
    /// exhaustive, so a new field does not compile until it is handled here.
    pub fn level(&self) -> u32 {
        let Self { format, name: _, sha256: _, runtime, flows, requests, files } = self;
        let entries =
            flows.values().map(|flow| &flow.settings.entry).chain(requests.values().map(|request| &request.entry));
        let is_packed = |executable: &str| files.iter().any(|file| file.path == executable.trim_start_matches("./"));
        let is_outside_archive =
            |executable: &String| is_installed(executable) || (is_template(executable) && !is_packed(executable));
        let has_outside_entry =
            *runtime == Runtime::Exec && entries.filter_map(|entry| entry.first()).any(is_outside_archive);
        let requests =
            requests.values().map(
                |RequestEntry { entry: _, timeout_ms: _, slots, flow }| {
                    if slots.is_some() || flow.is_some() { level::SAFE_DEFAULTS } else { level::FLEET }
                },
            );
        let files = files.iter().map(
            |FileEntry { path: _, size: _, sha256: _, executable: _, link }| {
                if link.is_some() { level::DURABLE_WORKERS } else { level::FIRST }
            },
        );
        let base_level = level::required([
            (*format == LINKS_FORMAT, level::DURABLE_WORKERS),
            (*format == LARGE_FORMAT, level::SAFE_CHANGES),
            (*format == HUGE_FORMAT, level::IMAGES),
            (has_outside_entry, level::TASK_CONFIG),
        ]);
        flows.values().map(Flow::level).chain(requests).chain(files).fold(base_level, u32::max)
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
    /// The secrets that the flow's tasks receive: `NAME` for the app's own, or `APP/NAME`.
    pub secrets: BTreeSet<String>,
    /// What each task reserves of its machine. Only placement reads it, so it is no task setting.
    pub reserve: Resources,
    /// Overrides [`Manifest::runtime`]. A Compose flow always sets it, so that its app needs [`level::COMPOSE`].
    pub runtime: Option<Runtime>,
}

impl Flow {
    /// Whether the flow declares a topic with this right.
    pub fn can(&self, topic: &str, right: TopicRight) -> bool {
        self.topics.contains(topic) && self.settings.allows(topic, right)
    }

    #[deny(unused_variables)]
    fn level(&self) -> u32 {
        let Self { settings, args: _, data, topics, secrets, reserve, runtime } = self;
        settings.level().max(level::required([
            (!is_default(data), level::DURABLE_WORKERS),
            (!topics.is_empty(), level::TOPICS),
            (runtime.is_some(), level::COMPOSE),
            (!reserve.is_zero(), level::SAFE_CHANGES),
            (!secrets.is_empty(), level::TASK_CONFIG),
            (secrets.iter().any(|name| secret::is_of_other_app(name)), level::SAFE_CHANGES),
        ]))
    }
}

/// A request that an app declares in its manifest.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequestEntry {
    /// The command line, relative to the unpacked archive; empty if a running task handles the request.
    #[serde(default)]
    pub entry: Vec<String>,
    /// The response timeout in milliseconds; `None` to use only the caller's timeout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// How many of these requests a worker runs at a time; `None` for its number of CPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slots: Option<std::num::NonZeroU16>,
    /// Only the tasks of this flow get the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flow: Option<String>,
}

/// The entry for one file of an archive in the manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileEntry {
    /// The path inside the archive, separated by `/`, without `.` or `..` components.
    pub path: String,
    /// Size in bytes.
    pub size: u64,
    /// SHA-256 of the content.
    pub sha256: Digest,
    pub executable: bool,
    /// The target, if this is a symbolic link. `size` and `sha256` then describe the target string.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<String>,
}

/// Whether the first word of an `entry` is an executable installed on the worker, as opposed to a file in the archive.
pub fn is_installed(executable: &str) -> bool {
    executable.starts_with('/')
}

/// Whether the first word of an `entry` is a template. A file in the archive with that literal name takes precedence.
pub fn is_template(text: &str) -> bool {
    text.contains("{{")
}

/// Validates the name of an app, flow, request or instance: 1 to 64 of `a-z 0-9 - _ .`, starting with a letter or
/// digit.
///
/// # Errors
/// Returns a user-facing message that starts with `kind`, such as "app".
pub fn check_name(kind: &str, name: &str) -> Result<(), String> {
    let has_valid_start = name.bytes().next().is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    let has_valid_chars =
        name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte));
    if has_valid_start && has_valid_chars && name.len() <= 64 {
        return Ok(());
    }
    let truncated: String = name.chars().take(80).collect();
    Err(format!("{kind} '{truncated}': a name has 1 to 64 characters a-z 0-9 - _ . and starts with a letter or digit"))
}
