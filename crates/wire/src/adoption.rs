//! How far a task has come with its `adopt`, what that would find on a worker, and what `app import` fetches.

use crate::settings::FilePermissions;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// A reply names at most this many projects, because a control node holds thousands of replies at once.
pub const MAX_PROJECTS: usize = 32;
pub const MAX_PROJECT_NAME_BYTES: usize = 128;

/// A refusal lists everything at once, so it may be longer than other messages.
pub const MAX_REFUSAL_BYTES: usize = 2048;
/// The limit of the files in an [`Import`]. It is one message, which must also cross a thin line.
pub const MAX_IMPORT_BYTES: usize = 1 << 20;
/// The entry that stands for `adopt_accept = true`.
pub const ACCEPT_ALL: &str = "*";

/// The keys of a service whose texts may be secrets in an [`Edit`].
pub const TEXT_KEYS: [&str; 6] = ["annotations", "command", "entrypoint", "environment", "healthcheck", "labels"];
/// The other keys of a service that an [`Edit`] may set.
const OTHER_KEYS: &str = "blkio_config cap_add cap_drop cgroup cgroup_parent container_name cpu_period cpu_quota \
    cpu_rt_period cpu_rt_runtime cpu_shares cpus cpuset depends_on deploy device_cgroup_rules devices dns dns_opt \
    dns_search domainname extra_hosts gpus group_add hostname image init ipc logging mac_address mem_limit \
    mem_reservation mem_swappiness memswap_limit network_mode networks oom_kill_disable oom_score_adj pid pids_limit \
    ports privileged profiles read_only restart runtime scale security_opt shm_size stdin_open stop_grace_period \
    stop_signal storage_opt sysctls tmpfs tty ulimits umask user userns_mode uts volumes working_dir";

/// An adoption is a switch from the specification "hand-run".
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdoptionStage {
    /// The hand-run project serves. The task's own specification is staged, or has been rolled back.
    HandRun,
    /// The hand-run project has been stopped, and may still return.
    OnTrial,
    Adopted,
    /// Someone has started the adopted project again, on its outdated data.
    Duplicated,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectsRequest {
    pub app: String,
    pub instance: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectsReply {
    /// The Compose projects on the machine that Longshore has not started.
    pub projects: BTreeSet<String>,
    /// Whether the instance has data on the worker, so that it adopts nothing.
    pub has_data: bool,
}

/// What a site directory must have for a task's app to equal the project that it would adopt. It holds passwords, so it
/// lacks `Debug`, and is sent only sealed.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Import {
    /// `None` if the task has nothing to adopt.
    pub project: Option<String>,
    /// Whether that is because the task has adopted its project already.
    pub has_adopted: bool,
    pub edits: Vec<Edit>,
    pub files: Vec<MountedFile>,
    /// The differences that no site directory can keep, as entries of `adopt_accept`.
    pub left: BTreeSet<String>,
    /// The edits and the files are what these variables do not explain. Workers before 0.10.0 send none.
    #[serde(default)]
    pub variables: BTreeMap<String, Variable>,
}

/// The value with which a hand-run project was interpolated.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variable {
    pub value: String,
    /// Whether the app would give the variable another value, or none.
    pub differs: bool,
    /// Whether the flow's `env` gives it this value already.
    pub is_set_by_flow: bool,
}

/// Whether a site's variable may have this name. The others configure Compose, its engine or Longshore.
pub fn is_importable_variable(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && !["COMPOSE_", "DOCKER_", "LONGSHORE_"].iter().any(|prefix| name.starts_with(prefix))
}

/// One key of a site's Compose file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Edit {
    /// The keys that lead to it, such as `services`, `web` and `ports`.
    pub path: Vec<String>,
    /// Its texts are literal: a `$` is not doubled.
    pub value: Value,
    /// Whether the value takes the place of the app's, instead of being merged with it.
    pub replaces: bool,
}

impl Edit {
    /// Returns an edit whose value Compose merges with the app's.
    pub fn merge(path: &[&str], value: Value) -> Self {
        Self { path: path.iter().map(|key| (*key).to_owned()).collect(), value, replaces: false }
    }

    /// Returns an edit whose value takes the place of the app's. Null removes the key.
    pub fn replace(path: &[&str], value: Value) -> Self {
        Self { replaces: true, ..Self::merge(path, value) }
    }
}

/// A file that an old container has mounted, and that differs from the app's.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountedFile {
    pub service: String,
    /// The file's path in the container.
    pub target: String,
    /// The file's path in the app.
    pub path: String,
    /// Its entry in `adopt_accept`.
    pub name: String,
    /// `None` if only its permissions differ.
    pub content: Option<ByteBuf>,
    pub executable: bool,
    /// Set if only its owner may read it.
    pub private: Option<FilePermissions>,
}

/// Whether an [`Edit`] may set this key of a service. None of these makes Compose read another file.
pub fn is_importable_key(key: &str) -> bool {
    TEXT_KEYS.contains(&key) || OTHER_KEYS.split(' ').any(|known| known == key)
}

/// Checks a name by Compose's rule.
///
/// # Errors
/// Returns a message for users.
pub fn check_project_name(name: &str) -> Result<(), String> {
    let is_alphanumeric = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit();
    let is_valid = name.starts_with(is_alphanumeric) && name.chars().all(|it| is_alphanumeric(it) || "-_".contains(it));
    if is_valid && name.len() <= MAX_PROJECT_NAME_BYTES {
        return Ok(());
    }
    Err(format!("'{name:.80}' is not the name of a Compose project; see `docker compose ls --all` on the machine"))
}
