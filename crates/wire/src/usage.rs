//! The resource usage of tasks, which a worker measures on request. It is never stored.

use crate::TaskId;
use crate::data::is_default;
use crate::task::Limits;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Asks a worker to measure some of its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRequest {
    pub tasks: Vec<TaskId>,
    /// Asks only for [`UsageSample::pid`] and the containers, which need no sampling interval.
    pub pid_only: bool,
}

/// The usage of all processes of one task. A value is `None` if it was not measured.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageSample {
    /// The task's main process, in the worker's pid namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub processes: Option<u32>,
    /// The average over the sampling interval, in thousandths of a CPU.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<u32>,
    /// Resident anonymous and shared memory, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<u64>,
    /// The limits with which the run was started.
    #[serde(skip_serializing_if = "is_default")]
    pub limits: Limits,
    /// Why the task could not be measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The containers of a Compose project, if the request is for the pid only.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerStatus>,
}

/// One container of a Compose project, or a service that has none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerStatus {
    /// The name of the service.
    pub name: String,
    pub state: ContainerState,
    /// Set while a container with a health check runs.
    pub health: Option<ContainerHealth>,
    /// The image's name in the Compose file.
    pub image: String,
    pub restarts: u32,
    /// Set while the container does not run, if it has run.
    pub exit_code: Option<i32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerState {
    Created,
    Running,
    Paused,
    Restarting,
    Exited,
    /// Someone has stopped it through the engine.
    Stopped,
    Missing,
    /// A state from a later release.
    #[serde(other)]
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerHealth {
    Starting,
    Healthy,
    Unhealthy,
}

/// The reply to a [`UsageRequest`]. It omits the tasks that have no process.
pub type UsageReply = BTreeMap<TaskId, UsageSample>;
