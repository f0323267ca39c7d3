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
    /// Lists the instances, sorted by name.
    LIST: GET "/v1/instances", Read, (InstanceQuery, ()) -> Json<Vec<Instance>>, site(), paged();
    /// Counts instances by desired state, app or rollout state.
    SUMMARY: GET "/v1/summary/instances", Read, (InstanceSummaryQuery, ()) -> Json<Summary>, site();
    /// Shows an instance and its tasks.
    SHOW: GET "/v1/instances/{instance}", Read, (ReadQuery, ()) -> Json<Instance>, site();
    /// Pauses an instance.
    PAUSE: POST "/v1/instances/{instance}/pause", Operate, ((), Json<Empty>) -> Json<Instance>;
    /// Resumes an instance.
    RESUME: POST "/v1/instances/{instance}/resume", Operate, ((), Json<Empty>) -> Json<Instance>;
    /// Starts the tasks that are held back after a restore.
    RELEASE: POST "/v1/instances/{instance}/release", Operate, ((), Json<Empty>) -> Json<Instance>;
    /// Triggers an immediate run of a scheduled instance.
    RUN: POST "/v1/instances/{instance}/run", Operate, ((), Json<RunFlow>) -> Json<Instance>;
    /// Stops an instance.
    STOP: POST "/v1/instances/{instance}/stop", Operate, ((), Json<Empty>) -> Json<InstanceStopped>;
    /// Rolls out another version in waves.
    UPGRADE: POST "/v1/instances/{instance}/upgrade", Operate, ((), Json<StartRollout>) -> Json<Instance>;
    /// Changes arguments, count, selector or version in waves.
    ///
    /// The change applies on top of the target of a running rollout, or else on top of the current specification.
    UPDATE: POST "/v1/instances/{instance}/update", Operate, ((), Json<UpdateInstance>) -> Json<Instance>;
    /// Rolls back to the specification before the last rollout.
    ROLLBACK: POST "/v1/instances/{instance}/rollback", Operate, ((), Json<StartRollout>) -> Json<Instance>;
}

requests! {
    /// Selects the tasks of a scheduled instance to run immediately.
    pub struct RunFlow {
        /// Only the task on this worker, by name or id.
        pub node: Option<String>,
    }

    /// Options for starting a flow.
    pub struct StartFlow {
        /// The instance's name; by default `APP-FLOW`, or `APP` for the flow `main`.
        pub instance: Option<String>,
        /// The app's version; by default the latest.
        pub version: Option<u32>,
        /// The flow's arguments. An integer that exceeds 64 bits is rejected rather than rounded.
        #[serde(default)]
        #[schema(value_type = BTreeMap<String, Value>)]
        pub args: BTreeMap<String, Box<RawValue>>,
        /// How many workers the instance runs on; by default `all`.
        pub on: Option<Placement>,
        /// Selects the workers that the instance may run on.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// What happens to a task whose worker is lost; by default `wait` for an instance on all workers, and otherwise
        /// `replace`.
        pub when_lost: Option<WhenLost>,
        /// The duration of the tasks' leases in milliseconds, from 5,000 to 30,000 (the default). Valid only with
        /// `replace`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub lease_ms: Option<u64>,
        /// Whether to start the instance paused.
        #[serde(default)]
        pub paused: bool,
        /// Whether to only show the placement, without starting anything.
        #[serde(default)]
        pub dry_run: bool,
        /// The `name` of the `longshore apply` file that manages the instance.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub owner: Option<String>,
    }

    /// An update of an instance. Unset fields are left unchanged.
    pub struct UpdateInstance {
        /// The app version to run.
        pub version: Option<u32>,
        /// Arguments to set.
        #[serde(default)]
        #[schema(value_type = BTreeMap<String, Value>)]
        pub args: BTreeMap<String, Box<RawValue>>,
        /// Arguments to reset to their defaults.
        #[serde(default)]
        pub unset_args: Vec<String>,
        /// How many workers the instance runs on. Partitions cannot be changed.
        pub on: Option<Placement>,
        /// Selects the workers that the instance may run on; empty for all.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// What happens to a task whose worker is lost.
        pub when_lost: Option<WhenLost>,
        /// The `name` of the `longshore apply` file that manages the instance.
        pub owner: Option<String>,
        /// Rejects the update with `conflict` unless this is the instance's current `revision`.
        pub expected_revision: Option<u64>,
        /// The rollout options. `to` must not be set.
        #[serde(default)]
        pub rollout: StartRollout,
        /// Whether to only validate the update and show the instance as it would be in the first wave.
        #[serde(default)]
        pub dry_run: bool,
    }

    /// Options for a rollout. If that rollout is already running, unset options keep their values.
    pub struct StartRollout {
        /// The target version; for an upgrade, by default the latest.
        pub to: Option<u32>,
        /// The number of tasks per wave; by default 10%.
        pub batch: Option<Batch>,
        /// The number of failed tasks to tolerate before the rollout stops; by default 0.
        pub max_failures: Option<usize>,
        /// How long a task may take to become ready, in milliseconds; by default 2 minutes.
        pub deadline_ms: Option<u64>,
        /// Whether the cluster rolls back automatically after a failure; by default false.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub auto_rollback: Option<bool>,
    }

    /// Selects the instances to list.
    pub struct InstanceQuery {
        /// Only the instance with this name.
        pub instance: Option<String>,
        /// Whether to leave `tasks` empty. Use `/v1/tasks` to list the tasks in pages.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub brief: bool,
        /// The maximum number of items in the response; unlimited by default.
        pub limit: Option<u32>,
        /// The pagination cursor: the `X-Longshore-Next` header of the previous page.
        pub after: Option<String>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// Options for counting instances.
    pub struct InstanceSummaryQuery {
        /// The field to group by: `state` (the desired state; the default), `app` or `upgrade`.
        pub by: Option<String>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }
}

responses! {
    /// A started flow.
    pub struct Instance {
        /// The instance's name.
        pub instance: String,
        /// The app's name.
        pub app: String,
        /// The app version that new tasks run.
        pub version: u32,
        /// The name of the flow that the instance runs.
        pub flow: String,
        /// How many workers the instance runs on: `all`, `one`, a number, or `partitions:…`.
        pub on: String,
        /// Selects the workers that the instance may run on; empty for all.
        #[serde(rename = "where")]
        pub selector: String,
        /// The instance's arguments, including defaults.
        pub args: BTreeMap<String, Value>,
        /// What happens to a task whose worker is lost.
        pub when_lost: WhenLost,
        /// The duration of the tasks' leases in milliseconds, if they have leases. Releases before 0.3.0 omit this.
        pub lease_ms: Option<u64>,
        /// The retention policy for unused data. Release 0.1.0 omits this.
        pub data: Option<DataPolicy>,
        /// The version before the last rollout.
        pub previous_version: Option<u32>,
        /// A number that increases with each start and rollout. Releases before 0.3 report 0.
        #[serde(default)]
        pub revision: u64,
        /// The number of the specification that new tasks run.
        pub specification: Option<u32>,
        /// The number of the previous specification.
        pub previous_specification: Option<u32>,
        /// The specifications in use and the most recent unused ones, oldest first.
        #[serde(default)]
        pub specifications: Vec<Specification>,
        /// The `name` of the `longshore apply` file that manages the instance.
        pub owner: Option<String>,
        /// The most recent rollout.
        pub upgrade: Option<Rollout>,
        /// The number of tasks that completed on workers that have since been removed.
        pub completed: usize,
        /// The number of tasks or partitions that have no worker.
        pub pending: usize,
        /// A human-readable explanation of why work is pending.
        pub reason: Option<String>,
        /// The machine-readable reason why work is pending. Releases before 0.5 omit this.
        pub reason_code: Option<PendingReason>,
        /// The runtime that the tasks require.
        pub runtime: Option<String>,
        /// Workers that match the selector but cannot take a task.
        #[serde(default)]
        pub skipped: Vec<SkippedWorkers>,
        /// Set if an earlier rollout of this version failed or was rolled back.
        pub version_warning: Option<VersionWarning>,
        /// The desired state.
        pub wanted: InstanceState,
        /// When the instance was started, in Unix milliseconds.
        pub started: u64,
        /// The instance's tasks, sorted by worker.
        pub tasks: Vec<Task>,
        /// True for a dry run, in which nothing was started or changed.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
    }

    /// The result of stopping an instance.
    pub struct InstanceStopped {
        /// The instance after the stop request.
        #[serde(flatten)]
        pub instance: Instance,
        /// A warning that lists the workers whose release deletes unused data on a timer.
        pub data_warning: Option<String>,
    }

    /// What an instance's tasks run, and where. A rollout moves the tasks from one specification to another.
    pub struct Specification {
        /// The specification's sequence number within the instance.
        pub number: u32,
        /// The app's version.
        pub version: u32,
        /// The arguments that were set explicitly, without defaults.
        pub args: BTreeMap<String, Value>,
        /// How many workers the instance runs on: `all`, `one`, a number, or `partitions:…`.
        pub on: String,
        /// Selects the workers; empty for all.
        #[serde(rename = "where")]
        pub selector: String,
        /// What happens to a task whose worker is lost.
        pub when_lost: WhenLost,
        /// The revision at which the secret values for the tasks are read.
        pub secrets: u64,
    }

    /// A failed rollout that is rolled back automatically.
    pub struct FailedRollout {
        /// The rollout's id.
        pub id: u64,
        /// The target version.
        pub to: u32,
        /// The number of the target specification.
        pub specification: u32,
        /// The wave in which the rollout stopped.
        pub wave: u32,
        /// A description of the last failure.
        pub reason: Option<String>,
    }

    /// The progress of an upgrade, update or rollback.
    pub struct Rollout {
        /// The rollout's id, which is unique within the instance.
        pub id: u64,
        /// The target version.
        pub to: u32,
        /// The number of the target specification.
        pub specification: Option<u32>,
        /// Whether the rollout is running, failed or complete.
        pub state: RolloutState,
        /// The current wave, starting at 1.
        pub wave: u32,
        /// The total number of tasks.
        pub tasks: usize,
        /// The number of tasks that have the target specification and are ready or complete.
        pub ready: usize,
        /// How many of the tasks counted in `ready` are complete.
        #[serde(default)]
        pub complete: usize,
        /// The number of tasks that will be updated when their workers reconnect.
        pub away: usize,
        /// The number of failed tasks.
        pub failures: usize,
        /// A description of the last failure.
        pub reason: Option<String>,
        /// Why the rollout is not making progress.
        pub waits: Option<String>,
        /// The rollout being reverted, if this is an automatic rollback.
        pub undoes: Option<FailedRollout>,
    }

    /// The workers that an instance skips for one reason.
    pub struct SkippedWorkers {
        /// Why the workers cannot take a task.
        pub reason: SkipReason,
        /// The number of skipped workers.
        pub count: usize,
        /// The names of the first ten skipped workers.
        pub nodes: Vec<String>,
    }
}

/// How many workers an instance runs on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(untagged, expecting = "invalid `on`: expected `all`, `one`, a number of workers, or `partitions:N`")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Placement {
    /// A fixed number of workers.
    Count(u32),
    /// `all`, `one`, a number, or `partitions:…`.
    Text(String),
}

enums! {
    /// The desired state of an instance.
    pub enum InstanceState {
        /// The instance's tasks should run.
        Running,
        /// The instance's tasks should be suspended.
        Paused,
        /// The instance should have no tasks.
        Stopped,
    }

    /// What happens to a task whose worker is lost.
    pub enum WhenLost {
        /// The task moves to another worker after its lease has expired.
        Replace,
        /// The task stays assigned to the lost worker and may keep running there.
        Wait,
    }

    /// The state of a rollout.
    pub enum RolloutState {
        /// The rollout is in progress.
        Running,
        /// The rollout has stopped and needs operator action.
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
        /// The worker lacks the app's runtime.
        NoRuntime,
        /// The worker is drained.
        Drained,
        /// The worker is on standby.
        Standby,
        /// The worker is not connected.
        NotConnected,
    }
}

impl Instance {
    /// Whether the instance distributes partitions among its workers.
    pub fn is_partitioned(&self) -> bool {
        self.on.starts_with("partitions")
    }

    /// The specification that an update applies to: the target of a running rollout, or else the current one.
    pub fn base_specification(&self) -> Option<&Specification> {
        let running = self.upgrade.as_ref().filter(|rollout| rollout.state == RolloutState::Running);
        let number = running.map_or(self.specification, |rollout| rollout.specification)?;
        self.specifications.iter().find(|spec| spec.number == number)
    }
}
