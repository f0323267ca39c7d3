//! Instances: started flows, and their rollouts.

use crate::apps::{DataPolicy, VersionWarning};
use crate::requests::Batch;
use crate::tasks::Task;
use crate::{Consistency, Empty, ReadQuery, Summary};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

routes! {
    /// Starts a flow.
    START: POST "/v1/apps/{app}/flows/{flow}", Operate, ((), Json<StartFlow>) -> Json<Instance>, status(201), also_status(200);
    /// Lists the instances, by name.
    LIST: GET "/v1/instances", Read, (InstanceQuery, ()) -> Json<Vec<Instance>>, site(), paged();
    /// Counts instances by wanted state, app or rollout state.
    SUMMARY: GET "/v1/summary/instances", Read, (InstanceSummaryQuery, ()) -> Json<Summary>, site();
    /// Shows an instance and its tasks.
    SHOW: GET "/v1/instances/{instance}", Read, (ReadQuery, ()) -> Json<Instance>, site();
    /// Pauses an instance.
    PAUSE: POST "/v1/instances/{instance}/pause", Operate, ((), Json<Empty>) -> Json<Instance>;
    /// Resumes an instance.
    RESUME: POST "/v1/instances/{instance}/resume", Operate, ((), Json<Empty>) -> Json<Instance>;
    /// Starts the tasks that are held back after a restore.
    RELEASE: POST "/v1/instances/{instance}/release", Operate, ((), Json<Empty>) -> Json<Instance>;
    /// Asks the tasks of a scheduled instance for a run now.
    RUN: POST "/v1/instances/{instance}/run", Operate, ((), Json<RunFlow>) -> Json<Instance>;
    /// Stops an instance.
    STOP: POST "/v1/instances/{instance}/stop", Operate, ((), Json<Empty>) -> Json<InstanceStopped>;
    /// Rolls out another version in waves.
    UPGRADE: POST "/v1/instances/{instance}/upgrade", Operate, ((), Json<StartRollout>) -> Json<Instance>;
    /// Changes arguments, count, selector or version in waves.
    ///
    /// It builds on the target of a running rollout, and otherwise on the current specification.
    UPDATE: POST "/v1/instances/{instance}/update", Operate, ((), Json<UpdateInstance>) -> Json<Instance>;
    /// Returns to the specification before the last rollout.
    ROLLBACK: POST "/v1/instances/{instance}/rollback", Operate, ((), Json<StartRollout>) -> Json<Instance>;
}

requests! {
    /// Which tasks shall run now.
    pub struct RunFlow {
        /// Only the one on this worker, by name or id.
        pub node: Option<String>,
    }

    /// How to start a flow.
    pub struct StartFlow {
        /// The instance's name; by default `APP-FLOW`, or `APP` for the flow `main`.
        pub instance: Option<String>,
        /// The app's version; by default the newest.
        pub version: Option<u32>,
        /// The arguments. An integer beyond 64 bits is refused rather than rounded.
        #[serde(default)]
        #[schema(value_type = BTreeMap<String, Value>)]
        pub args: BTreeMap<String, Box<RawValue>>,
        /// On how many workers; by default `all`.
        pub on: Option<Placement>,
        /// On which workers.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// By default `wait` for an instance on all workers, else `replace`.
        pub when_lost: Option<WhenLost>,
        /// The length of its tasks' leases, from 5,000 to 30,000, which is the default. Only with `replace`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub lease_ms: Option<u64>,
        /// Starts it paused.
        #[serde(default)]
        pub paused: bool,
        /// Only shows the placement.
        #[serde(default)]
        pub dry_run: bool,
        /// The `name` of the file that applies it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub owner: Option<String>,
    }

    /// A change of an instance. What is unset stays as it is.
    pub struct UpdateInstance {
        /// The app's version.
        pub version: Option<u32>,
        /// Arguments to set.
        #[serde(default)]
        #[schema(value_type = BTreeMap<String, Value>)]
        pub args: BTreeMap<String, Box<RawValue>>,
        /// Arguments that return to their defaults.
        #[serde(default)]
        pub unset_args: Vec<String>,
        /// On how many workers. Partitions cannot change.
        pub on: Option<Placement>,
        /// On which workers; empty for all.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// What happens to a task whose worker is lost.
        pub when_lost: Option<WhenLost>,
        /// The `name` of the file that applies it.
        pub owner: Option<String>,
        /// Refuses the change with `conflict` unless this is the instance's `revision`.
        pub expected_revision: Option<u64>,
        /// The options of the waves, without `to`.
        #[serde(default)]
        pub rollout: StartRollout,
        /// Only checks the change, and shows the instance as it would be in the first wave.
        #[serde(default)]
        pub dry_run: bool,
    }

    /// How to roll out a version. Unset options keep their values if that rollout is already running.
    pub struct StartRollout {
        /// The version; for an upgrade, by default the newest.
        pub to: Option<u32>,
        /// Tasks per wave; by default 10%.
        pub batch: Option<Batch>,
        /// The rollout stops when more tasks have failed; by default 0.
        pub max_failures: Option<usize>,
        /// The time for a task to become ready; by default 2 minutes.
        pub deadline_ms: Option<u64>,
        /// Whether the cluster rolls back after a failure; by default not.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub auto_rollback: Option<bool>,
    }

    /// Which instances to list.
    pub struct InstanceQuery {
        /// Only the instance with this name.
        pub instance: Option<String>,
        /// Leaves `tasks` empty. `/v1/tasks` has them in pages.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub brief: bool,
        /// The most items in the response; by default all.
        pub limit: Option<u32>,
        /// The header `X-Longshore-Next` of the previous page.
        pub after: Option<String>,
        /// How fresh the answer must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// How to count instances.
    pub struct InstanceSummaryQuery {
        /// `state` (the wanted one; the default), `app` or `upgrade`.
        pub by: Option<String>,
        /// How fresh the answer must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }
}

responses! {
    /// A started flow.
    pub struct Instance {
        /// Its name.
        pub instance: String,
        /// Its app.
        pub app: String,
        /// The version that new tasks get.
        pub version: u32,
        /// Its flow.
        pub flow: String,
        /// `all`, `one`, a number of workers, or `partitions:…`.
        pub on: String,
        /// Selects its workers; empty for all.
        #[serde(rename = "where")]
        pub selector: String,
        /// Its arguments, including defaults.
        pub args: BTreeMap<String, Value>,
        /// What happens to a task whose worker is lost.
        pub when_lost: WhenLost,
        /// The length of its tasks' leases, if they have any. Releases before 0.3.0 omit this.
        pub lease_ms: Option<u64>,
        /// What happens to unused data. Release 0.1.0 omits this.
        pub data: Option<DataPolicy>,
        /// The version before the last rollout.
        pub previous_version: Option<u32>,
        /// Rises with each start and rollout; 0 from releases before 0.3.
        #[serde(default)]
        pub revision: u64,
        /// The number of the specification that new tasks get.
        pub specification: Option<u32>,
        /// The number of the one before.
        pub previous_specification: Option<u32>,
        /// Those in use and the last few others, oldest first.
        #[serde(default)]
        pub specifications: Vec<Specification>,
        /// The `name` of the file that has applied it.
        pub owner: Option<String>,
        /// The last rollout.
        pub upgrade: Option<Rollout>,
        /// How many tasks completed on workers that were removed since.
        pub completed: usize,
        /// How many tasks or partitions have no worker.
        pub pending: usize,
        /// Why they have no worker, as a message for people.
        pub reason: Option<String>,
        /// Why they have no worker, for programs. Releases before 0.5 do not send it.
        pub reason_code: Option<PendingReason>,
        /// The runtime that its tasks need.
        pub runtime: Option<String>,
        /// Matching workers that cannot take a task.
        #[serde(default)]
        pub skipped: Vec<SkippedWorkers>,
        /// What went wrong with this version before.
        pub version_warning: Option<VersionWarning>,
        /// The wanted state.
        pub wanted: InstanceState,
        /// When it was started, in Unix milliseconds.
        pub started: u64,
        /// Its tasks, by worker.
        pub tasks: Vec<Task>,
        /// Set if nothing was started or changed.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
    }

    /// An instance that was told to stop.
    pub struct InstanceStopped {
        /// The instance.
        #[serde(flatten)]
        pub instance: Instance,
        /// Names the workers whose release deletes unused data by a timer.
        pub data_warning: Option<String>,
    }

    /// What an instance's tasks run, and where. Rollouts go from one to another.
    pub struct Specification {
        /// Its number within the instance.
        pub number: u32,
        /// The app's version.
        pub version: u32,
        /// The arguments that were given, without defaults.
        pub args: BTreeMap<String, Value>,
        /// On how many workers.
        pub on: String,
        /// Selects the workers; empty for all.
        #[serde(rename = "where")]
        pub selector: String,
        /// What happens to a task whose worker is lost.
        pub when_lost: WhenLost,
        /// Tasks get the secrets as they were at this revision.
        pub secrets: u64,
    }

    /// A rollout that has failed and is rolled back automatically.
    pub struct FailedRollout {
        /// Its id.
        pub id: u64,
        /// Its target version.
        pub to: u32,
        /// Its target specification.
        pub specification: u32,
        /// The wave in which it stopped.
        pub wave: u32,
        /// The last failure.
        pub reason: Option<String>,
    }

    /// The progress of an upgrade, update or rollback.
    pub struct Rollout {
        /// Tells it from the instance's other rollouts.
        pub id: u64,
        /// The target version.
        pub to: u32,
        /// The number of the target specification.
        pub specification: Option<u32>,
        /// Its state.
        pub state: RolloutState,
        /// The current wave, from 1.
        pub wave: u32,
        /// The number of tasks.
        pub tasks: usize,
        /// How many have the target and are ready or complete.
        pub ready: usize,
        /// How many of those are complete.
        #[serde(default)]
        pub complete: usize,
        /// How many follow when their workers connect.
        pub away: usize,
        /// How many have failed.
        pub failures: usize,
        /// The last failure.
        pub reason: Option<String>,
        /// Why it makes no progress.
        pub waits: Option<String>,
        /// Set if this is an automatic rollback.
        pub undoes: Option<FailedRollout>,
    }

    /// The workers that an instance skips for one reason.
    pub struct SkippedWorkers {
        /// The reason.
        pub reason: SkipReason,
        /// How many they are.
        pub count: usize,
        /// The names of the first ten.
        pub nodes: Vec<String>,
    }
}

/// On how many workers an instance runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(untagged, expecting = "on: an instance runs on `all`, `one`, a number of workers, or `partitions:N`")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Placement {
    /// On this many.
    Count(u32),
    /// `all`, `one`, a number, or `partitions:…`.
    Text(String),
}

enums! {
    /// What an operator wants of an instance.
    pub enum InstanceState {
        /// Its tasks run.
        Running,
        /// Its tasks are suspended.
        Paused,
        /// It has no tasks.
        Stopped,
    }

    /// What happens to a task whose worker is lost.
    pub enum WhenLost {
        /// It moves when its lease has expired.
        Replace,
        /// It keeps running there.
        Wait,
    }

    /// The state of a rollout.
    pub enum RolloutState {
        /// Waves are under way.
        Running,
        /// It has stopped, and an operator must decide.
        Failed,
        /// The instance has the new specification.
        Complete,
    }

    /// Why tasks or partitions have no worker.
    pub enum PendingReason {
        /// An eligible worker exists, and the work is about to be assigned.
        Placing,
        /// No worker is eligible.
        NoWorker,
        /// The eligible workers run a release that is too old.
        WorkerTooOld,
        /// A previous task must first exit or release its partitions.
        PreviousTask,
        /// The data is pinned to a worker that is unavailable.
        PinnedData,
        /// After a restore, the work may still run on a worker that has not reconnected.
        Restored,
    }

    /// Why a matching worker cannot take a task.
    pub enum SkipReason {
        /// It lacks the app's runtime.
        NoRuntime,
        /// It is drained.
        Drained,
        /// It is on standby.
        Standby,
        /// It is offline.
        NotConnected,
    }
}

impl Instance {
    /// Whether its workers share partitions.
    pub fn is_partitioned(&self) -> bool {
        self.on.starts_with("partitions")
    }

    /// The specification that an update builds on: the target of a running rollout, or else the current one.
    pub fn base_specification(&self) -> Option<&Specification> {
        let running = self.upgrade.as_ref().filter(|rollout| rollout.state == RolloutState::Running);
        let number = running.map_or(self.specification, |rollout| rollout.specification)?;
        self.specifications.iter().find(|each| each.number == number)
    }
}
