//! Apps: deployed archives and their versions.

use crate::ReadQuery;
use crate::services::{ServedPort, Upstream};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

routes! {
    /// Lists the apps.
    LIST: GET "/v1/apps", Read, (ReadQuery, ()) -> Json<Vec<App>>;
    /// Deploys an archive.
    DEPLOY: PUT "/v1/apps", Operate, (DeployQuery, Upload) -> Json<Deployed>, accepts("application/x-tar");
    /// Shows an app's manifest and versions. The header `Prefer: return=minimal` leaves `files` empty.
    SHOW: GET "/v1/apps/{app}", Read, (ReadQuery, ()) -> Json<AppDetails>;
    /// Asks workers for the Compose projects that were started by hand, which a flow of the app could `adopt`.
    PROJECTS: GET "/v1/apps/{app}/projects", Read, (ProjectQuery, ()) -> Json<Vec<WorkerProjects>>;
    /// Removes an app.
    REMOVE: DELETE "/v1/apps/{app}", Operate, (RemoveAppQuery, ()) -> Json<AppRemoved>;
}

requests! {
    /// Describes an archive for a dry run, which then plans as if that had been deployed as the app's next version.
    pub struct PlannedArchive {
        /// The archive's `app.json`. Its list of files may be empty.
        pub manifest: Value,
        /// The SHA-256 of the archive.
        pub sha256: String,
        /// By flow, the SHA-256 of each service's packed image.
        #[serde(default)]
        pub images: BTreeMap<String, BTreeMap<String, String>>,
        /// By flow, the digest of each site directory.
        #[serde(default)]
        pub sites: BTreeMap<String, BTreeMap<String, String>>,
        /// By flow, where its Compose project keeps data, with the `name` of each volume that has one.
        #[serde(default)]
        pub mounts: BTreeMap<String, BTreeMap<String, Option<String>>>,
    }

    /// Selects the workers to ask for their projects.
    pub struct ProjectQuery {
        /// The instance that would adopt. Neither it nor the app has to exist.
        pub instance: String,
        /// Only the workers that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
    }
}

responses! {
    /// The Compose projects on one worker that were started by hand.
    pub struct WorkerProjects {
        /// The worker's node id.
        pub node: String,
        /// The names of the projects.
        pub projects: Vec<String>,
        /// Whether the instance has data on the worker, so that it adopts nothing.
        pub has_data: bool,
        /// Why the worker has not answered.
        pub error: Option<String>,
    }

    /// What is recorded with a new version. It needs feature level 11. Unknown parameters are ignored, as by earlier
    /// releases.
    pub struct DeployQuery {
        /// The git commit from which the app was packed.
        pub commit: Option<String>,
        /// Whether the app's directory differed from that commit.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dirty: bool,
        /// One line of up to 200 characters.
        pub note: Option<String>,
        /// The version's `mounts`, as JSON.
        pub mounts: Option<String>,
        /// The version's `origins`, separated by commas. They need feature level 14.
        pub origins: Option<String>,
    }

    /// Where a version came from.
    pub struct VersionSource {
        /// The git commit from which the app was packed.
        pub commit: Option<String>,
        /// Whether the app's directory differed from that commit.
        pub dirty: bool,
        /// The note with which the version was deployed.
        pub note: Option<String>,
    }

    /// Options for removing an app. Unknown parameters are ignored, for compatibility with release 0.1.0.
    pub struct RemoveAppQuery {
        /// Whether to delete the app's data on the workers instead of setting it aside.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub purge: bool,
    }

    /// An app and its latest version.
    pub struct App {
        /// The app's name.
        pub app: String,
        /// The number of the latest version.
        pub version: u32,
        /// The archive's SHA-256 digest, in hexadecimal.
        pub sha256: String,
        /// The archive's size in bytes.
        pub size: u64,
        /// The names of the app's flows.
        pub flows: Vec<String>,
    }

    /// The result of deploying an archive.
    pub struct Deployed {
        /// The app's name.
        pub app: String,
        /// The version number assigned to the archive.
        pub version: u32,
        /// The archive's SHA-256 digest, in hexadecimal.
        pub sha256: String,
        /// The archive's size in bytes.
        pub size: u64,
    }

    /// An app with the manifest of its latest version.
    pub struct AppDetails {
        /// The app's name.
        pub app: String,
        /// The number of the latest version.
        pub version: u32,
        /// The archive's SHA-256 digest, in hexadecimal.
        pub sha256: String,
        /// The archive's size in bytes.
        pub size: u64,
        /// The app's flows, by name.
        pub flows: BTreeMap<String, Flow>,
        /// The runtime of the flows that name none: `exec`, `docker`, `compose` or `troy`.
        pub runtime: String,
        /// The app's request handlers, by request name.
        pub requests: BTreeMap<String, RequestHandler>,
        /// The files in the archive, in archive order.
        pub files: Vec<AppFile>,
        /// Why `files` is empty, if no control node could read the archive.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub files_error: Option<String>,
        /// All versions, oldest first.
        pub versions: Vec<AppVersion>,
    }

    /// A part of an app that can be started.
    pub struct Flow {
        /// The executable and its arguments.
        pub entry: Vec<String>,
        /// The flow's arguments with their defaults; `null` marks a required argument.
        pub args: BTreeMap<String, Value>,
        /// Whether a task is restarted after it exits.
        pub restart: RestartPolicy,
        /// The resource limits of each task.
        pub limits: TaskLimits,
        /// What each task reserves of its machine.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reserve: Option<Reservation>,
        /// When a task counts as ready.
        pub ready: ReadyWhen,
        /// The health check, if the flow has one.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub health: Option<HealthCheck>,
        /// The cron schedule. Absent if the flow runs continuously.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub schedule: Option<Schedule>,
        /// The Docker image that the tasks run in.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub image: Option<String>,
        /// The Unix user that runs the tasks instead of the app's own user.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub user: Option<String>,
        /// The retention policy for the tasks' data. Absent for `keep`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub data: Option<DataPolicy>,
        /// The topics that the tasks may use.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub topics: Vec<String>,
        /// The rights on those `topics` that list them: some of `append`, `read` and `commit`. The tasks have all three
        /// on the others.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub topic_rights: BTreeMap<String, Vec<String>>,
        /// `site` if the tasks are confined to the keys of their site. Absent if they may use all keys of the app.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub keys: Option<String>,
        /// The secrets that the tasks receive: `NAME` for the app's own, or `APP/NAME`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub secrets: Vec<String>,
        /// The name of the secret that holds the login for the image's registry.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub registry_login: Option<String>,
        /// In place of `registry_login`: the name of the secret for each registry, by host.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub registry_logins: BTreeMap<String, String>,
        /// How long a task may take to exit after the stop signal, in milliseconds.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stop_timeout_ms: Option<u64>,
        /// The signal that stops a task, such as `INT`. Absent for `TERM`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stop_signal: Option<String>,
        /// The templates of environment variables, by variable name.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub env: BTreeMap<String, String>,
        /// The files to render, each mapped to the path of its template.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub files: BTreeMap<String, String>,
        /// The SHA-256 of the files that the flow depends on. Absent unless it declares `watch`. A new version of the app
        /// restarts no task of a flow whose definition, including this digest, is unchanged.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub watch_digest: Option<String>,
        /// The ports that the tasks offer as services, by name.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub serves: BTreeMap<String, ServedPort>,
        /// The services that the tasks connect to, by the name that their templates use.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub uses: BTreeMap<String, Upstream>,
        /// The runtime of the flow's tasks. If absent, it is the app's.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub runtime: Option<String>,
        /// The flow's Compose files. Absent if Compose finds them by their usual names.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub compose: Vec<String>,
        /// The instance of the app, or its flow, whose data the tasks read.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub data_from: Option<String>,
        /// The template of the name of the hand-run Compose project that the tasks take over.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub adopt: Option<String>,
        /// What an adoption may lose. `*` stands for everything.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub adopt_accept: Vec<String>,
        /// The template of each worker's directory in the app, whose files replace the app's own.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub site_dir: Option<String>,
        /// Whether a worker without its site directory runs the plain app.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub site_dir_optional: bool,
        /// The name and the digest of each image that `pack_images` has packed, by service.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub packed_images: BTreeMap<String, String>,
        /// The mode and the owner of mounted files, by path.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub permissions: BTreeMap<String, FilePermissions>,
    }

    /// The mode and the owner of a mounted file. What is not set keeps its default.
    pub struct FilePermissions {
        /// In octal.
        pub mode: Option<String>,
        /// The id of the owner.
        pub uid: Option<u32>,
        /// The id of the group.
        pub gid: Option<u32>,
    }

    /// A health check. Exactly one of `http`, `tcp` and `command` is set.
    pub struct HealthCheck {
        /// The URL that an HTTP check requests with GET.
        pub http: Option<String>,
        /// The address that a TCP check connects to.
        pub tcp: Option<String>,
        /// The executable and arguments that a command check runs.
        pub command: Option<Vec<String>>,
        /// The interval between checks, in milliseconds.
        pub interval_ms: u64,
        /// The timeout of one check, in milliseconds.
        pub timeout_ms: u64,
        /// The number of consecutive failures that make a task unhealthy.
        pub failures: u32,
        /// How long a task may take to pass its first check, in milliseconds, if the flow sets a limit.
        pub start_timeout_ms: Option<u64>,
    }

    /// The schedule on which a flow runs.
    pub struct Schedule {
        /// The cron expression.
        pub cron: String,
        /// The time zone in which the expression is evaluated.
        pub time_zone: String,
        /// The time after which a run is stopped, in milliseconds.
        pub timeout_ms: Option<u64>,
        /// The time without a successful run that counts as a problem, in milliseconds.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub overdue_ms: Option<u64>,
    }

    /// The memory and CPU that placement sets aside for one task.
    pub struct Reservation {
        /// Memory, in bytes.
        pub memory: Option<u64>,
        /// CPU, in thousandths of a CPU.
        pub cpu: Option<u32>,
    }

    /// The resource limits of one task.
    pub struct TaskLimits {
        /// The memory limit, in bytes.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub memory: Option<u64>,
        /// The CPU limit, in thousandths of a CPU.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub cpu: Option<u32>,
        /// The maximum number of open files per process.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub open_files: Option<u64>,
    }

    /// How an app handles a request.
    pub struct RequestHandler {
        /// The executable and its arguments. Empty if a running task handles the request.
        pub entry: Vec<String>,
        /// The timeout that the app sets for this request, in milliseconds.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub timeout_ms: Option<u64>,
        /// How many of these requests a worker runs at a time, if the app sets that.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub slots: Option<u16>,
        /// The flow whose tasks get the request, if the app names one.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub flow: Option<String>,
    }

    /// A file in an archive.
    pub struct AppFile {
        /// The file's path within the archive.
        pub path: String,
        /// The file's size in bytes.
        pub size: u64,
        /// The file's SHA-256 digest, in hexadecimal.
        pub sha256: String,
        /// Whether the file is executable.
        pub executable: bool,
        /// The link target, if the file is a symbolic link.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub link: Option<String>,
    }

    /// One version of an app.
    pub struct AppVersion {
        /// The version number.
        pub version: u32,
        /// The archive's SHA-256 digest, in hexadecimal.
        pub sha256: String,
        /// The archive's size in bytes.
        pub size: u64,
        /// When the version was deployed, in Unix milliseconds.
        pub installed: u64,
        /// The default arguments of each flow.
        #[serde(default)]
        pub args: BTreeMap<String, BTreeMap<String, Value>>,
        /// For each flow that declares `watch`, a digest of its watched files and settings. Changing between two versions
        /// with the same digest restarts no task, unless the arguments change too.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub workloads: BTreeMap<String, String>,
        /// Set if a rollout of this version failed or was rolled back.
        pub warning: Option<VersionWarning>,
        /// The version's commit and note, if it has either.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub source: Option<VersionSource>,
        /// Hashes of the directory and the repository from which the version was packed.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub origins: Vec<String>,
        /// For each Compose flow, the SHA-256 of the file of each built or packed image, by service.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub images: BTreeMap<String, BTreeMap<String, String>>,
        /// For each Compose flow, where its project keeps data, each place with its `name` if it is a volume that has one.
        /// Absent for a version that was deployed as an archive.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub mounts: BTreeMap<String, BTreeMap<String, Option<String>>>,
        /// The site directories of each flow that has `site_dir`.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pub sites: BTreeMap<String, SiteDirs>,
    }

    /// The site directories of one flow in one version.
    pub struct SiteDirs {
        /// The flow's `site_dir`.
        pub site_dir: String,
        /// A hash of the files of each directory, by its path in the app. `workloads` omits these files.
        pub dirs: BTreeMap<String, String>,
    }

    /// The result of removing an app.
    pub struct AppRemoved {
        /// The app's name.
        pub app: String,
        /// Always true.
        pub removed: bool,
        /// What happens to the app's data.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub data: Option<RemovedData>,
        /// After a purge, the number of workers that have not confirmed it yet.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub workers_pending: Option<usize>,
        /// How many days a cluster of 0.9.0 or earlier retains the data. Otherwise `null`: it stays until it is removed.
        pub retention_days: Option<u64>,
        /// A warning that lists the workers whose release deletes unused data on a timer.
        pub data_warning: Option<String>,
        /// A warning for each consumer group of the app that keeps a topic from dropping records.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub group_warnings: Vec<String>,
        /// A warning about undelivered records in the app's outboxes.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub outbox_warning: Option<String>,
        /// The approximate bytes of undelivered events in the app's data, as its tasks last reported.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub backlog_bytes: u64,
    }
}

enums! {
    /// Whether a task is restarted after it exits.
    pub enum RestartPolicy {
        /// The task is restarted regardless of its exit status.
        Always,
        /// The task is restarted if it was killed by a signal or exited with a nonzero code.
        #[serde(rename = "on-failure")]
        OnFailure,
        /// The task is never restarted.
        Never,
    }

    /// What happens to a task's data while no task uses it.
    pub enum DataPolicy {
        /// The data is retained until an operator deletes it.
        Keep,
        /// The worker may delete the data.
        Scratch,
        /// The data is retained, and the task runs only on the worker that has it.
        Pinned,
    }

    /// A problem that occurred with an app version.
    pub enum VersionWarning {
        /// An upgrade to this version failed.
        UpgradeFailed,
        /// An operator rolled this version back.
        RolledBack,
    }

    /// What happens to a removed app's data.
    pub enum RemovedData {
        /// The data is set aside and can still be restored.
        SetAside,
        /// The data is deleted.
        Purged,
    }
}

/// When a task counts as ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum ReadyWhen {
    /// After the task has run for this many milliseconds.
    After(u64),
    /// When the task reports readiness on its app socket.
    Socket,
    /// A value that this release does not recognize.
    #[default]
    #[serde(other)]
    Other,
}
