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
    /// Asks only for [`UsageSample::pid`], which needs no sampling interval.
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
}

/// The reply to a [`UsageRequest`]. It omits the tasks that have no process.
pub type UsageReply = BTreeMap<TaskId, UsageSample>;
