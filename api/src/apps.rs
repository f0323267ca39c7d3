//! Apps: deployed archives and their versions.

use crate::ReadQuery;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

routes! {
    /// Lists the apps.
    LIST: GET "/v1/apps", Read, (ReadQuery, ()) -> Json<Vec<App>>;
    /// Deploys an archive.
    DEPLOY: PUT "/v1/apps", Operate, ((), Upload) -> Json<Deployed>, accepts("application/x-tar");
    /// Shows an app's manifest and versions.
    SHOW: GET "/v1/apps/{app}", Read, (ReadQuery, ()) -> Json<AppDetails>;
    /// Removes an app.
    REMOVE: DELETE "/v1/apps/{app}", Operate, (RemoveAppQuery, ()) -> Json<AppRemoved>;
}

responses! {
    /// How to remove an app. Unknown parameters are ignored, as in release 0.1.0.
    pub struct RemoveAppQuery {
        /// Deletes its data on the workers instead of setting it aside.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub purge: bool,
    }

    /// An app, with its newest version.
    pub struct App {
        /// Its name.
        pub app: String,
        /// The version.
        pub version: u32,
        /// The archive's hash.
        pub sha256: String,
        /// The archive's size in bytes.
        pub size: u64,
        /// The names of its flows.
        pub flows: Vec<String>,
    }

    /// A deployed archive.
    pub struct Deployed {
        /// The app's name.
        pub app: String,
        /// The version that the archive has become.
        pub version: u32,
        /// Its hash.
        pub sha256: String,
        /// Its size in bytes.
        pub size: u64,
    }

    /// An app, with the manifest of its newest version.
    pub struct AppDetails {
        /// Its name.
        pub app: String,
        /// The version.
        pub version: u32,
        /// The archive's hash.
        pub sha256: String,
        /// The archive's size in bytes.
        pub size: u64,
        /// Its flows, by name.
        pub flows: BTreeMap<String, Flow>,
        /// What runs its tasks: `exec`, `docker` or `troy`.
        pub runtime: String,
        /// The requests that it answers, by name.
        pub requests: BTreeMap<String, RequestHandler>,
        /// Its files, in archive order.
        pub files: Vec<AppFile>,
        /// All versions, oldest first.
        pub versions: Vec<AppVersion>,
    }

    /// A startable entry of an app.
    pub struct Flow {
        /// The command line.
        pub entry: Vec<String>,
        /// Arguments with their defaults; `null` marks a required one.
        pub args: BTreeMap<String, Value>,
        /// When an ended task is restarted.
        pub restart: RestartPolicy,
        /// What a task may use.
        pub limits: TaskLimits,
        /// When a task counts as ready.
        pub ready: ReadyWhen,
        /// Its health check.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub health: Option<HealthCheck>,
        /// When it runs, if not all the time.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub schedule: Option<Schedule>,
        /// The Docker image.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub image: Option<String>,
        /// The user that runs it, instead of the app's own.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub user: Option<String>,
        /// Absent for `keep`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub data: Option<DataPolicy>,
        /// The topics that its tasks may use.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub topics: Vec<String>,
        /// The secrets that its tasks get.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub secrets: Vec<String>,
        /// The secret that is the login for the registry of its image.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub registry_login: Option<String>,
        /// How long a task may take to end after SIGTERM.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stop_timeout_ms: Option<u64>,
        /// The signal that asks a task to end, such as `INT`. Absent for `TERM`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stop_signal: Option<String>,
        /// Environment variables, with their templates.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub env: BTreeMap<String, String>,
        /// Rendered files, with the paths of their templates.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub files: BTreeMap<String, String>,
    }

    /// A health check. It has one of `http`, `tcp` and `command`.
    pub struct HealthCheck {
        /// The URL to get.
        pub http: Option<String>,
        /// The address to connect to.
        pub tcp: Option<String>,
        /// The command line to run.
        pub command: Option<Vec<String>>,
        /// The time between two checks.
        pub interval_ms: u64,
        /// The time for one check.
        pub timeout_ms: u64,
        /// Consecutive failures that make a task unhealthy.
        pub failures: u32,
        /// The time to pass the first check, if the flow sets it.
        pub start_timeout_ms: Option<u64>,
    }

    /// When a flow runs.
    pub struct Schedule {
        /// The cron expression.
        pub cron: String,
        /// Its time zone.
        pub time_zone: String,
        /// The time after which a run is stopped.
        pub timeout_ms: Option<u64>,
    }

    /// The resource limits of one task.
    pub struct TaskLimits {
        /// Bytes of memory.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub memory: Option<u64>,
        /// Thousandths of a CPU.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub cpu: Option<u32>,
        /// Open files per process.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub open_files: Option<u64>,
    }

    /// How an app answers a request.
    pub struct RequestHandler {
        /// The command line; empty if a running task answers.
        pub entry: Vec<String>,
        /// The app's own timeout.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub timeout_ms: Option<u64>,
    }

    /// A file in an archive.
    pub struct AppFile {
        /// Its path.
        pub path: String,
        /// Its size in bytes.
        pub size: u64,
        /// Its hash.
        pub sha256: String,
        /// Whether it is executable.
        pub executable: bool,
        /// The target of a symbolic link.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub link: Option<String>,
    }

    /// One version of an app.
    pub struct AppVersion {
        /// Its number.
        pub version: u32,
        /// The archive's hash.
        pub sha256: String,
        /// The archive's size in bytes.
        pub size: u64,
        /// When it was deployed, in Unix milliseconds.
        pub installed: u64,
        /// The default arguments of each flow. Release 0.1.0 omits them.
        #[serde(default)]
        pub args: BTreeMap<String, BTreeMap<String, Value>>,
        /// What went wrong with it.
        pub warning: Option<VersionWarning>,
    }

    /// A removed app.
    pub struct AppRemoved {
        /// Its name.
        pub app: String,
        /// Always true.
        pub removed: bool,
        /// What happens to its data. Release 0.1.0 omits this.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub data: Option<RemovedData>,
        /// After a purge: how many workers have not confirmed it yet.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub workers_pending: Option<usize>,
        /// How long data that is set aside is kept.
        pub retention_days: Option<u64>,
        /// Names the workers whose release deletes unused data by a timer.
        pub data_warning: Option<String>,
    }
}

enums! {
    /// When an ended task is restarted.
    pub enum RestartPolicy {
        /// However it ended.
        Always,
        /// After a signal or an exit code other than 0.
        #[serde(rename = "on-failure")]
        OnFailure,
        /// Never.
        Never,
    }

    /// What happens to a task's data while no task uses it.
    pub enum DataPolicy {
        /// It stays until a command deletes it.
        Keep,
        /// The worker may delete it.
        Scratch,
        /// It stays, and the task waits for its machine.
        Pinned,
    }

    /// What went wrong with a version.
    pub enum VersionWarning {
        /// An upgrade to it failed.
        UpgradeFailed,
        /// An operator rolled it back.
        RolledBack,
    }

    /// What happens to a removed app's data.
    pub enum RemovedData {
        /// It can still be restored.
        SetAside,
        /// It is deleted.
        Purged,
    }
}

/// When a task counts as ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum ReadyWhen {
    /// After it has run for this many milliseconds.
    After(u64),
    /// When it says so on its app socket.
    Socket,
    /// A value that this release does not know.
    #[default]
    #[serde(other)]
    Other,
}
