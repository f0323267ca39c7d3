//! Instances: started flows, and their rollouts.

mod changes;
mod convergence;
mod rollouts;

pub use changes::{FailedChange, FailedChanges, InstancePlan, OutdatedSecret, RollbackPreview, SecretPlan};
pub use convergence::{Convergence, GateReason, Unsettled, UnsettledReason, Wait};
pub use rollouts::{
    FailedRollout, PromoteRollout, Rollout, RolloutKind, RolloutOptions, RolloutState, SecretOperation, StartRollout,
    Undo, Window,
};

use crate::apps::{DataPolicy, Reservation, VersionSource, VersionWarning};
use crate::tasks::{Blockage, Task};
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
    /// Starts the tasks that are suspended after a restore, or else those that wait for their data.
    RELEASE: POST "/v1/instances/{instance}/release", Operate, (ReleaseQuery, Json<Empty>) -> Json<Instance>;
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
    /// Restarts the tasks in waves.
    RESTART: POST "/v1/instances/{instance}/restart", Operate, ((), Json<StartRollout>) -> Json<Instance>;
    /// Reverts the last rollout. The instance's `rollback` field shows what that changes.
    ROLLBACK: POST "/v1/instances/{instance}/rollback", Operate, ((), Json<StartRollout>) -> Json<Instance>;
    /// Continues a rollout that waits for promotion after its canaries.
    PROMOTE: POST "/v1/instances/{instance}/promote", Operate, ((), Json<PromoteRollout>) -> Json<Instance>;
}

requests! {
    /// Selects the tasks of a scheduled instance to run immediately.
    pub struct RunFlow {
        /// Only the task on this worker, by name or id.
        pub node: Option<String>,
    }

    /// Selects the waiting tasks to start.
    pub struct ReleaseQuery {
        /// Only the task that waits for its data on this worker, by name or id.
        #[serde(skip_serializing_if = "Option::is_none")]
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
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = BTreeMap<String, Value>))]
        pub args: BTreeMap<String, Box<RawValue>>,
        /// How many workers the instance runs on; by default `all`.
        pub on: Option<Placement>,
        /// The label for each of whose values `on` applies. Only labels that the cluster has set count.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub per: Option<String>,
        /// Selects the workers that the instance may run on.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// What happens to a task whose worker is lost; by default `auto`.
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
        /// For a dry run, the archive to start in place of a `version`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub archive: Option<crate::apps::PlannedArchive>,
        /// The `name` of the `longshore apply` file that manages the instance.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub owner: Option<String>,
        /// The rollout options to store with the instance.
        #[serde(default, deserialize_with = "rollouts::deny_unknown_fields", skip_serializing_if = "Option::is_none")]
        pub rollout: Option<RolloutOptions>,
        /// Options that are not stored. All apply to a rollout that continues after a stop, and `min_ready_ms` to any start.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub flags: Option<StartRollout>,
        /// Whether a stopped instance loses the stored options and the window that this request does not set.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub replace_options: bool,
        /// The maintenance window. Not valid for tasks with leases.
        #[serde(default, deserialize_with = "rollouts::deny_unknown_fields", skip_serializing_if = "Option::is_none")]
        pub window: Option<Window>,
    }

    /// An update of an instance. Unset fields are left unchanged.
    pub struct UpdateInstance {
        /// The app version to run.
        pub version: Option<u32>,
        /// Arguments to set.
        #[serde(default)]
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = BTreeMap<String, Value>))]
        pub args: BTreeMap<String, Box<RawValue>>,
        /// Arguments to reset to their defaults.
        #[serde(default)]
        pub unset_args: Vec<String>,
        /// How many workers the instance runs on. Partitions cannot be changed.
        pub on: Option<Placement>,
        /// The label for each of whose values `on` applies. An empty string removes it, as does `on: all`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub per: Option<String>,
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
        /// Replaces the rollout options that are stored with the instance. They also apply to this update.
        #[serde(default, deserialize_with = "rollouts::deny_unknown_fields", skip_serializing_if = "Option::is_none")]
        pub rollout_options: Option<RolloutOptions>,
        /// Sets the maintenance window. Not valid for tasks with leases.
        #[serde(default, deserialize_with = "rollouts::deny_unknown_fields", skip_serializing_if = "Option::is_none")]
        pub window: Option<Window>,
        /// Whether to remove the maintenance window.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub no_window: bool,
        /// Whether to only validate the update and show the instance as it would be in the first wave.
        #[serde(default)]
        pub dry_run: bool,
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
        /// The commit and the note of that version, if it has either.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub source: Option<VersionSource>,
        /// The name of the flow that the instance runs.
        pub flow: String,
        /// How many workers the instance runs on: `all`, `one`, a number, or `partitions:…`.
        pub on: String,
        /// The label for each of whose values `on` applies.
        pub per: Option<String>,
        /// What each task reserves of its machine.
        pub reserve: Option<Reservation>,
        /// Selects the workers that the instance may run on; empty for all.
        #[serde(rename = "where")]
        pub selector: String,
        /// The instance's arguments, including defaults.
        pub args: BTreeMap<String, Value>,
        /// What happens to a task whose worker is lost.
        pub when_lost: WhenLost,
        /// Whether `replace` also applies to a task that has data. Omitted below feature level 14.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub failover: Option<Failover>,
        /// The names of the first ten workers to whose data tasks are pinned.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub pinned_to: Vec<String>,
        /// The duration of the tasks' leases in milliseconds, if they have leases.
        pub lease_ms: Option<u64>,
        /// The retention policy for unused data.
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
        /// The unfinished rollout of a specification, or else the most recent rollout of any kind.
        pub upgrade: Option<Rollout>,
        /// The most recent rollout of secrets. It can run alongside a rollout of a specification.
        pub secret_rollout: Option<Rollout>,
        /// Why the tasks that have missed the last rollout do not catch up. An upgrade or an update tries again.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub halted: Option<String>,
        /// Set while the next wave waits because its tasks may not be interrupted.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub waiting: Option<Wait>,
        /// The `freeze` of the request that has started the last change.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub freeze: Option<String>,
        /// The stored rollout options, if there are any.
        pub rollout_options: Option<RolloutOptions>,
        /// The maintenance window.
        pub window: Option<Window>,
        /// What a rollback would change; `null` if there is nothing to roll back. Releases before 0.5 omit this.
        pub rollback: Option<RollbackPreview>,
        /// The secrets whose newest value some tasks lack.
        #[serde(default)]
        pub outdated_secrets: Vec<OutdatedSecret>,
        /// The secrets whose app-wide value any worker could get, by describing itself so that it matches the selector.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub claimable_secrets: Vec<String>,
        /// The tasks on which the latest change failed, if there are any.
        pub failed_changes: Option<FailedChanges>,
        /// Set if a task is blocked or has a backlog, or if the instance has lost events.
        pub delivery: Option<InstanceDelivery>,
        /// What the request changes. Present in the response to an upgrade, update, rollback or promotion.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub plan: Option<InstancePlan>,
        /// The number of tasks that completed on workers that have since been removed.
        pub completed: usize,
        /// The number of tasks or partitions that have no worker.
        pub pending: usize,
        /// A human-readable explanation of why work is pending.
        pub reason: Option<String>,
        /// The machine-readable reason why work is pending. Releases before 0.5 omit this.
        pub reason_code: Option<PendingReason>,
        /// The first 100 values of the label `per` that lack tasks; those that need an operator come first.
        #[serde(default)]
        pub pending_groups: Vec<PendingGroup>,
        /// The runtime that the tasks require.
        pub runtime: Option<String>,
        /// Workers that match the selector but cannot take a task.
        #[serde(default)]
        pub skipped: Vec<SkippedWorkers>,
        /// Set if an earlier rollout of this version failed or was rolled back.
        pub version_warning: Option<VersionWarning>,
        /// The desired state.
        pub wanted: InstanceState,
        /// Whether the instance has reached its desired state. Brief lists, site tokens and releases before 0.8 omit this.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub convergence: Option<Convergence>,
        /// When the instance was started, in Unix milliseconds.
        pub started: u64,
        /// The instance's tasks, sorted by worker.
        pub tasks: Vec<Task>,
        /// True for a dry run, in which nothing was started or changed.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
    }

    /// How well the tasks of an instance deliver their events. Tasks on disconnected workers count only with their
    /// losses.
    pub struct InstanceDelivery {
        /// The number of blocked tasks.
        pub blocked: usize,
        /// The task that has been blocked for the longest time.
        pub longest_blocked: Option<BlockedTask>,
        /// The sum of the tasks' `backlog_bytes`.
        pub backlog_bytes: u64,
        /// The sum of the tasks' `lag`.
        pub lag: u64,
        /// The number of events dropped since the instance was started, also by tasks that no longer exist.
        pub dropped: u64,
        /// The number of events that could not be decoded or processed, counted like `dropped`.
        pub invalid: u64,
        /// When the cluster last learned of a dropped event, in Unix milliseconds.
        pub last_dropped: Option<u64>,
        /// Why that event was dropped.
        pub drop_cause: Option<String>,
    }

    /// A task that is blocked.
    pub struct BlockedTask {
        /// The task's id.
        pub task: String,
        /// The worker's name.
        pub node: String,
        /// Why and since when the task is blocked.
        pub blocked: Blockage,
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
        /// The label for each of whose values `on` applies.
        pub per: Option<String>,
        /// Selects the workers; empty for all.
        #[serde(rename = "where")]
        pub selector: String,
        /// What happens to a task whose worker is lost.
        pub when_lost: WhenLost,
        /// The revision at which the secret values for the tasks are read.
        pub secrets: u64,
        /// Whether its last rollout has failed, is halted or was rolled back.
        #[serde(default)]
        pub failed: bool,
    }

    /// A value of an instance's label `per` that lacks tasks.
    pub struct PendingGroup {
        /// The label's value.
        pub value: String,
        /// The number of missing tasks.
        pub pending: usize,
        /// The machine-readable reason.
        pub reason_code: PendingReason,
        /// A human-readable explanation.
        pub reason: String,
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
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
        /// Only in requests: `wait` for an instance on all workers, with `per` or of a Compose project, and otherwise
        /// `replace` while the task has no data.
        Auto,
    }

    /// Whether a task that has a lease starts on another worker without its data.
    pub enum Failover {
        /// It is pinned once it has data, unless that is `scratch` or the task holds partitions.
        WithoutData,
        /// It does, because `replace` was stated.
        Always,
        /// It does, because the instance is from a release without default pins, and nobody has chosen since.
        Unchosen,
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
        /// The task's reservation does not fit on the eligible workers.
        InsufficientResources,
        /// The cluster has set the label `per` on none of the matching workers.
        MissingLabel,
        /// With `per`: the workers that would take the tasks are not connected.
        NotConnected,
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
        /// The worker runs a release before 0.9.0.
        Outdated,
        /// Only the worker itself reports the label `per`.
        MissingLabel,
        /// For an instance on all workers: the task's reservation does not fit.
        InsufficientResources,
    }
}

impl Instance {
    /// Whether the instance distributes partitions among its workers.
    pub fn is_partitioned(&self) -> bool {
        self.on.starts_with("partitions")
    }

    /// The specification that an update applies to: the target of an unfinished rollout, or else the current one.
    pub fn base_specification(&self) -> Option<&Specification> {
        let rollout = self.upgrade.as_ref().filter(|rollout| rollout.kind != Some(RolloutKind::Secrets));
        let running = rollout.filter(|rollout| rollout.state.is_in_progress());
        let number = running.map_or(self.specification, |rollout| rollout.specification)?;
        self.specifications.iter().find(|spec| spec.number == number)
    }
}
