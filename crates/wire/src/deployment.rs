//! Deployments: how an owner changes a task without stopping it for a version that cannot start.
//!
//! A worker keeps up to three specifications of a task: the **active** one, which it starts after a crash or reboot,
//! a **staged** one, and the **last good** one.
//!
//! ```text
//! deploy ─▶ downloading ─▶ preparing ─▶ staged ─▶ switching ─▶ on trial ─▶ last good
//!                              │ error       (wave, window)        │ fails
//!                              ▼                                   ▼
//!                   the active one stays                 the last good one returns
//! ```
//!
//! The worker acknowledges a deployment by reporting its revision at once. The task's state always describes the
//! active specification, and [`DeploymentStatus`] the progress of the change.

use crate::StatusMessage;
use crate::adoption::AdoptionStage;
use crate::codec::deserialize_known_variant;
use crate::data::{DataContents, DataNote, is_default};
use crate::task::TaskSpec;
use crate::verdict::Verdict;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The version of a secret that has no value for this worker. A specification that refers to it starts no process.
pub const NO_SECRET_VALUE: u64 = 0;
/// The default of [`Deployment::min_ready_ms`], and the only value that workers before 0.7.0 use.
pub const MIN_READY_TIME_MS: u64 = 10_000;
/// A worker counts as offline for `WaveWait::WhileConnected` after this long without a session. A restart or a move to
/// another control node takes less, and must not let a worker switch ahead of its rollout wave.
pub const OFFLINE_AFTER_MS: u64 = 30_000;
/// A worker reports the progress of a download at most this often, because each report is a Raft command.
pub const PROGRESS_INTERVAL_MS: u64 = 5000;
/// The [`Window::time_zone`] that stands for each worker's own time zone.
pub const LOCAL_TIME_ZONE: &str = "local";
/// The impairment of a task that needs [`LOCAL_TIME_ZONE`] on a worker that has none.
pub const UNKNOWN_TIME_ZONE_REASON: &str =
    "the worker's time zone is unknown, so `local` means UTC; set `TZ` or /etc/localtime";

/// The desired specification of a task, and the conditions under which the worker switches to it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Deployment {
    /// The desired specification. Its revision, update, pause flag, partitions and run request apply to the active
    /// specification immediately. Its archive may not be on the worker yet.
    pub spec: TaskSpec,
    /// The revision at which this specification was last requested. A worker that has rolled it back tries again only
    /// when this number increases.
    pub attempt: u64,
    /// The task must be restarted if it was last started for an earlier revision, even if nothing else has changed.
    pub restart_revision: u64,
    /// Whether that restart is a rollout's, which leaves the containers of a Compose project in place.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keeps_containers: bool,
    /// The version, by name, of every secret that the task's active (running), staged (next) or last good (fallback)
    /// specification may declare. It replaces the version in all three.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, u64>,
    /// Whether the worker, having prepared the specification, must wait for its rollout wave before it switches.
    #[serde(rename = "hold", default, skip_serializing_if = "is_default")]
    pub wave_wait: WaveWait,
    /// Whether the terms were chosen without knowledge of a hand-run project. A worker that finds one reports it, and
    /// leaves it running until a deployment without this flag arrives.
    #[serde(default, skip_serializing_if = "is_default")]
    pub holds_adoption: bool,
    /// If set, the worker switches only while this window is open, or the task is failing anyway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<Window>,
    /// If set, the worker returns to the last good specification when the new one fails this trial.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Trial>,
    /// A new process counts as working once it has been ready for this long without a restart; by default
    /// [`MIN_READY_TIME_MS`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_ready_ms: Option<u64>,
    /// For a new task with a trial: earlier specifications, newest first. The one that last worked on the task's data
    /// becomes its last good one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallbacks: Vec<TaskSpec>,
    /// Whether the labels with which the task runs differ from the desired ones, but select the same secret values. If
    /// the desired labels fail, the task then takes new values without them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub secrets_fit_previous_labels: bool,
}

impl From<TaskSpec> for Deployment {
    /// A deployment that waits for nothing.
    fn from(spec: TaskSpec) -> Self {
        Self {
            attempt: spec.revision,
            restart_revision: 0,
            keeps_containers: false,
            secrets: spec.secrets.clone(),
            holds_adoption: false,
            wave_wait: WaveWait::Never,
            window: None,
            trial: None,
            min_ready_ms: None,
            fallbacks: Vec::new(),
            secrets_fit_previous_labels: false,
            spec,
        }
    }
}

/// Whether a worker that has prepared a task's new specification must wait for its rollout wave (its turn in the
/// rollout) before it switches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaveWait {
    /// The worker need not wait for a rollout wave, and switches as soon as the maintenance window, if any, is open.
    #[default]
    #[serde(rename = "released")]
    Never,
    /// The worker waits for its wave, unless it has been offline for [`OFFLINE_AFTER_MS`].
    WhileConnected,
    /// The worker does not switch to the new specification before its turn in the rollout, even while it is offline.
    Always,
}

/// A recurring maintenance window, during which a worker may switch a task to a new specification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// A cron expression for the times at which the window opens.
    pub cron: String,
    /// How long the window stays open.
    pub length_ms: u64,
    /// An IANA time zone name, or [`LOCAL_TIME_ZONE`].
    pub time_zone: String,
}

/// The test that a new specification must pass on its worker: to become ready in time, and to stay ready for
/// [`Deployment::min_ready_ms`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// How long the new process may take to become ready, including the flow's readiness delay and start timeout.
    pub deadline_ms: u64,
    /// Whether it allows only the return to a hand-run project. An earlier attempt may have adopted that meanwhile.
    #[serde(default, skip_serializing_if = "crate::data::is_default")]
    pub only_adoption: bool,
}

/// What a task actually runs, and how far its latest deployment has progressed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeploymentStatus {
    /// The app version of the active specification, or of the process that it is replacing.
    pub version: u32,
    /// The app version of the last good specification, to which the worker returns if a new one fails. `None` if it
    /// equals `version`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_good_version: Option<u32>,
    /// The revision for which the task was last started anew. The status's restart count and exit code begin there.
    pub started_revision: u64,
    /// The version of each secret that the current process has, or else that the next one gets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, u64>,
    /// The labels of the active specification, if the cluster has sent any. Workers before 0.9.0 send none.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "crate::labels::deserialize_merged")]
    pub labels: Option<crate::Labels>,
    /// Set while the task has older secret values or labels than the deployment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets_change: Option<Change>,
    /// The version of each stored secret that [`Deployment::secrets`] has omitted, because the cluster no longer knows
    /// the app version that declares it. Workers before 0.8.0 send none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unlisted_secrets: BTreeMap<String, u64>,
    /// The verdict on the active specification. Workers before 0.6.0 send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verdict: Option<Verdict>,
    /// Why the task does not start. Workers before 0.7.0 send none.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "deserialize_known_variant")]
    pub waiting: Option<Waiting>,
    /// How the task differs from its specification without having failed, for example by a limit that is not enforced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub impairment: Option<StatusMessage>,
    /// Why the worker could not prepare another run of a task that is running. Workers before 0.9.0 send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_obstacle: Option<StatusMessage>,
    /// The bytes that this worker process has received for the desired archive. Workers before 0.9.0 send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downloaded_bytes: Option<u64>,
    /// The services of a Compose project that are failing, or were stopped through the engine over a minute ago.
    /// Workers before 0.8.0 send none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub down_services: Vec<String>,
    /// The latest failure of such a service in this attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_failure: Option<ServiceFailure>,
    /// Whether the task has completed after it had kept running, although its flow does not declare itself a job.
    /// Workers before 0.10.0 send none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_exited_unexpectedly: bool,
    /// Whether the worker lacks a time zone. It learns of a window only with a change, which is too late to warn.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lacks_time_zone: bool,
    /// Set once the worker has looked into the task's data directory. Workers before 0.6.0 send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<DataContents>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_note: Option<DataNote>,
    /// Set once the task has found a project to adopt. Workers before 0.8.0 send none.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "deserialize_known_variant")]
    pub adoption: Option<AdoptionStage>,
    /// The whole [`Change::reason`] of an adoption that has been refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// [`Verdict::is_persistent`], for control nodes below feature level 10.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_failing: bool,
    /// Set while the task does not run the desired specification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<Change>,
}

/// A failure of one service of a Compose project. The task's verdict has its message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceFailure {
    pub service: String,
    /// Set if its container has exited.
    pub exit_code: Option<i32>,
    /// The task's restart count, including this failure. A higher count means that the whole task has restarted since.
    pub restarts: u32,
}

/// The one reason for which a task has no process, although it has not ended. Its worker decides on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Waiting {
    /// A newer version has run on its data.
    NewerData,
    /// A secret has no value for this worker.
    Secret,
    /// Its archive is being downloaded.
    Archive,
    /// The worker is checking that a new scheduled task can run, or a hand-run project still serves in its place.
    Preparation,
    /// A file of the task is corrupt, and the owner must send the task again.
    Resend,
    Paused,
    /// No run of its schedule is due.
    Schedule,
    /// It is exclusive, and has no recent lease.
    Lease,
    /// The delay before a restart has not passed.
    Backoff,
    /// The worker is being drained, or is shutting down.
    WorkerStopping,
    /// The worker has just started, and its container engine or another runtime has not.
    Runtime,
    /// The worker cannot provide the addresses of the services that it uses.
    Services,
    /// Another task still uses its data directory.
    DataInUse,
    /// The cluster has yet to confirm that no other worker has had the due run.
    Claim,
}

/// The progress of a task's switch to a new specification or new secret values, until the switch takes effect.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Change {
    #[serde(deserialize_with = "Phase::or_preparing")]
    pub phase: Phase,
    /// Set in [`Phase::Downloading`] once the download has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub download: Option<Download>,
    /// In [`Phase::Preparing`]: a number that increases while a pull or an adoption makes progress.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pull_progress: u64,
    /// In [`Phase::Staged`] and [`Phase::Due`]: when the window next opens, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub opens_ms: Option<u64>,
    /// In [`Phase::Staged`]: whether the worker has been off or offline throughout two windows in a row.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_missed_windows: bool,
    /// The cause of [`Phase::PrepareFailed`] or [`Phase::RolledBack`], or the current step of [`Phase::Preparing`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<StatusMessage>,
    /// In [`Phase::RolledBack`]: the exit code of the run that failed, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
}

/// A step on the way from a deployment to a process that runs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The archive is not on the worker yet.
    Downloading,
    /// The worker is verifying the archive, pulling the image or rendering the templates.
    #[default]
    Preparing,
    /// The specification cannot start on this worker. The worker retries with backoff.
    PrepareFailed,
    /// The new specification is ready to start, but its maintenance window is closed.
    Staged,
    /// The new specification is ready to start, and waits only for this worker's turn in the rollout.
    Due,
    /// The specification is prepared, and takes effect when the current run of the job has finished.
    AfterRun,
    /// The previous process is stopping.
    Switching,
    /// The new specification did not become and stay ready, and the task has returned to the last one that worked.
    RolledBack,
}

/// The progress of an archive's download to a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Download {
    /// The bytes received so far.
    pub bytes: u64,
    /// The archive's size in bytes.
    pub size: u64,
    /// The rate since the previous report.
    pub bytes_per_second: u64,
}

impl Phase {
    /// Whether the change has failed on this worker.
    pub const fn is_failure(self) -> bool {
        matches!(self, Self::PrepareFailed | Self::RolledBack)
    }

    /// Deserializes a phase from a later release as `Preparing`, which makes a rollout wait.
    fn or_preparing<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(deserialize_known_variant(deserializer)?.unwrap_or(Self::Preparing))
    }
}

impl From<Phase> for Change {
    fn from(phase: Phase) -> Self {
        Self { phase, ..Self::default() }
    }
}

impl fmt::Display for Download {
    /// Formats the progress as `1.5 of 16.0 MiB at 64 KiB/s`. Omits a rate of 0, which every first report has.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        let rate = self.bytes_per_second.div_ceil(1024);
        write!(f, "{:.1} of {:.1} MiB", mebibytes(self.bytes), mebibytes(self.size))?;
        if rate > 0 {
            write!(f, " at {rate} KiB/s")?;
        }
        Ok(())
    }
}
