//! Converts what workers reply about their tasks' usage to the API's types.

use super::tasks::effective_state;
use crate::api::Context;
use longshore_api::usage::{TaskUsage, UnansweredCause};
use longshore_state::{State, Task};
use longshore_wire::usage::UsageSample;
use longshore_wire::{Code, Failure};

/// Classifies and describes a worker's failure. The usual texts omit its name, so that clients can group by them.
pub(crate) fn explain(failure: &Failure) -> (UnansweredCause, String) {
    let (cause, detail) = match failure.code {
        Code::NotConnected => (UnansweredCause::Offline, "the worker is not connected"),
        Code::Timeout => (UnansweredCause::Timeout, "the worker did not respond in time"),
        Code::Unsupported => (UnansweredCause::Unsupported, "the worker must be upgraded first"),
        _ => (UnansweredCause::Failed, failure.message.as_str()),
    };
    (cause, format!("{detail:.200}"))
}

pub(crate) fn describe(api: &Context, state: &State, task: &Task, sample: UsageSample) -> TaskUsage {
    let cpus = |millicores: u32| f64::from(millicores) / 1000.0;
    TaskUsage {
        task: task.id.to_string(),
        instance: task.instance.clone(),
        node: task.node.to_string(),
        node_name: state.nodes().node_name(task.node),
        state: longshore_http::convert::task_state(effective_state(api, state, task)),
        restarts: task.current_status().map_or(0, |status| status.restarts),
        pid: sample.pid,
        processes: sample.processes,
        cpu: sample.cpu.map(cpus),
        cpu_limit: sample.limits.cpu.map(cpus),
        memory_bytes: sample.memory,
        memory_limit_bytes: sample.limits.memory,
        error: sample.error,
    }
}
