//! The records of apps and instances.

use crate::flows::delivery::InstanceDelivery;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::{Distribution, Failover, RolloutOptions, WhenLost};
use crate::flows::rollout::{Rollout, VersionWarning};
use crate::flows::schedules::TickClaims;
use crate::flows::secrets::SecretRollout;
use crate::flows::stops::StoppedTask;
use longshore_wire::app::Manifest;
use longshore_wire::data::is_default;
use longshore_wire::deployment::Window;
use longshore_wire::lease::LeaseLength;
use longshore_wire::{Digest, NodeId};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// An app with all its versions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct App {
    pub name: String,
    /// The versions by number. Never empty.
    pub versions: BTreeMap<u32, AppVersion>,
}

impl App {
    /// The version with the highest number.
    pub fn newest(&self) -> Option<&AppVersion> {
        self.versions.values().next_back()
    }
}

/// One version of an app.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AppVersion {
    /// The version number, starting at 1.
    pub version: u32,
    pub manifest: Arc<Manifest>,
    /// SHA-256 of the archive.
    pub digest: Digest,
    /// The archive's size in bytes.
    pub size: u64,
    /// Deployment time in Unix milliseconds.
    pub installed_ms: u64,
    /// Set if an upgrade to this version failed or was rolled back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<VersionWarning>,
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub details: longshore_wire::version::VersionDetails,
    /// Recorded from feature level 13.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub last_use: LastUse,
}

/// When an instance, a task or a rollback last needed a version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LastUse {
    #[default]
    Never,
    /// In Unix milliseconds.
    At(u64),
    Now,
}

/// The desired state of an instance, as set by an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DesiredInstanceState {
    Running,
    /// The tasks stay assigned, but do not run.
    Paused,
    /// All tasks are stopped and removed.
    Stopped,
}

impl DesiredInstanceState {
    /// The name used in the API and in command output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
        }
    }
}

/// A flow that was started with a set of arguments.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Instance {
    pub name: String,
    /// The revision at which the instance was started. A later start under the same name gets a higher one.
    pub revision: u64,
    pub app: String,
    /// The app version that new tasks get. It changes when an upgrade succeeds.
    pub version: u32,
    /// The app version of the previous specification.
    pub previous: Option<u32>,
    /// The most recent rollout of a specification.
    pub rollout: Option<Rollout>,
    /// While that one is unfinished, the last rollout to the current specification, with which tasks still catch up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) previous_rollout: Option<Box<Rollout>>,
    pub flow: String,
    /// The explicitly provided arguments, without defaults.
    pub args: BTreeMap<String, Value>,
    /// What happens to a task whose worker is lost.
    pub when_lost: WhenLost,
    #[serde(default, skip_serializing_if = "is_default")]
    pub failover: Failover,
    /// The length of the tasks' leases, if they use leases.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lease: LeaseLength,
    /// The number of tasks that had completed when their workers were removed. They are not run again.
    pub completed: usize,
    /// `completed` by value of the label `per`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) completed_by_group: BTreeMap<String, usize>,
    /// Partitions whose work is complete, and that no task holds any more.
    pub completed_partitions: BTreeSet<u32>,
    /// The number of tasks or partitions.
    pub on: Distribution,
    /// The label for each of whose values `on` applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<String>,
    /// The topic whose partitions the tasks share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// The selector of eligible workers, in text form.
    pub selector: String,
    #[serde(rename = "wanted")]
    pub desired_state: DesiredInstanceState,
    /// Start time in Unix milliseconds.
    pub started_ms: u64,
    /// The newest scheduled run that has been claimed, and the workers that have claimed it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) claims: TickClaims,
    /// The last success of removed tasks whose successors are not placed yet, by their label under `per`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) vacant_success_ms: BTreeMap<String, u64>,
    /// The last revision in the restored snapshot. Set after a restore, while the instance's tasks may be running on
    /// workers that have not reported yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopt_after: Option<u64>,
    /// The values of the label `per` whose tasks have all been reported since the restore.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) adopted_groups: BTreeSet<String>,
    /// The specifications by number; empty until the instance is started or changed at feature level 6.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) specs: BTreeMap<u32, Specification>,
    /// The number of the current specification; `None` if none is stored, in which case `version` identifies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) spec: Option<u32>,
    /// The number of the previous specification; `None` if it is not stored, in which case `previous` identifies it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) previous_spec: Option<u32>,
    /// The `name` field of the `longshore apply` file that manages the instance, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "owner")]
    pub managed_by: Option<String>,
    /// The options for rollouts that do not set their own.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rollout_defaults: RolloutOptions,
    /// The `min_ready` of the command that has started the instance. It replaces the stored one until the first rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_min_ready_ms: Option<u64>,
    /// The selector that a command has frozen until the next change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change_freeze: Option<String>,
    /// The maintenance window in which tasks switch to a new specification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<Window>,
    /// The most recent rollout of secret values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_rollout: Option<SecretRollout>,
    /// The secret versions that a rollback has withdrawn. The instance's tasks get the values before them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) withdrawn_secrets: BTreeSet<u64>,
    /// For each worker whose task has ended during the unfinished rollout, the newer specification that it had started.
    /// The next task there starts with it, because it may have migrated the data. Older ones are recorded for a freeze
    /// or a halted catch-up.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) started_specs: BTreeMap<NodeId, u32>,
    /// What each worker ran when the instance was stopped, until that worker has its next task.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) stopped_tasks: Arc<BTreeMap<NodeId, StoppedTask>>,
    /// A rollout plan that was made from a state before this revision is stale.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) plan_revision: u64,
    /// The losses of removed tasks, and the budgets of the events about blocked tasks and dropped events.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) delivery: InstanceDelivery,
}
