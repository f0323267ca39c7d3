//! Conversions between the API's types and those of the session protocol, which evolve independently.

use longshore_api as api;
use longshore_api::tasks::{self, Container, TaskHealth};
use longshore_wire::task::TaskState;
use longshore_wire::usage::{ContainerHealth, ContainerState, ContainerStatus};
use longshore_wire::{self as wire, kv};

/// Converts an error code of the node-to-node protocol to that of the HTTP API.
pub const fn code(value: wire::Code) -> api::Code {
    match value {
        wire::Code::Invalid => api::Code::Invalid,
        wire::Code::NotFound => api::Code::NotFound,
        wire::Code::Conflict => api::Code::Conflict,
        wire::Code::TooLarge => api::Code::TooLarge,
        wire::Code::Unsupported => api::Code::Unsupported,
        wire::Code::NotReady => api::Code::NotReady,
        wire::Code::NotConnected => api::Code::NotConnected,
        wire::Code::StaleEpoch => api::Code::StaleEpoch,
        wire::Code::NotOwner => api::Code::NotOwner,
        wire::Code::NoQuorum => api::Code::NoQuorum,
        wire::Code::Unavailable => api::Code::Unavailable,
        wire::Code::Busy => api::Code::Busy,
        wire::Code::Timeout => api::Code::Timeout,
        wire::Code::Unauthenticated => api::Code::Unauthenticated,
        wire::Code::Forbidden => api::Code::Forbidden,
        wire::Code::Corrupt => api::Code::Corrupt,
        wire::Code::NoSpace => api::Code::NoSpace,
        wire::Code::Forgotten => api::Code::Forgotten,
        wire::Code::Internal => api::Code::Internal,
        wire::Code::Other => api::Code::Other,
    }
}

/// Converts a request outcome (done, not done or unknown) from the node-to-node protocol to the HTTP API's type.
pub const fn outcome(value: wire::Outcome) -> api::Outcome {
    match value {
        wire::Outcome::Done => api::Outcome::Done,
        wire::Outcome::NotDone => api::Outcome::NotDone,
        wire::Outcome::Unknown => api::Outcome::Unknown,
    }
}

/// Converts the HTTP API's read consistency to that of the node-to-node protocol. `Cached` is handled on the worker,
/// and is linearizable in the cluster.
pub const fn consistency(value: api::Consistency) -> kv::Consistency {
    match value {
        api::Consistency::Linearizable | api::Consistency::Cached => kv::Consistency::Linearizable,
        api::Consistency::Local => kv::Consistency::Local,
    }
}

/// Converts a task's state to that of the HTTP API.
pub const fn task_state(state: TaskState) -> tasks::TaskState {
    match state {
        TaskState::Pending => tasks::TaskState::Pending,
        TaskState::Fetching => tasks::TaskState::Fetching,
        TaskState::Starting => tasks::TaskState::Starting,
        TaskState::Running => tasks::TaskState::Running,
        TaskState::Paused => tasks::TaskState::Paused,
        TaskState::Stopping => tasks::TaskState::Stopping,
        TaskState::Complete => tasks::TaskState::Complete,
        TaskState::Stopped => tasks::TaskState::Stopped,
        TaskState::Failed => tasks::TaskState::Failed,
        TaskState::Unknown => tasks::TaskState::Unknown,
        TaskState::Lost => tasks::TaskState::Lost,
        TaskState::Scheduled => tasks::TaskState::Scheduled,
    }
}

/// Converts the status of a project's container to the HTTP API's type.
pub fn container(container: ContainerStatus) -> Container {
    let ContainerStatus { name, state, health, image, restarts, exit_code } = container;
    let state = match state {
        ContainerState::Created => tasks::ContainerState::Created,
        ContainerState::Running => tasks::ContainerState::Running,
        ContainerState::Paused => tasks::ContainerState::Paused,
        ContainerState::Restarting => tasks::ContainerState::Restarting,
        ContainerState::Exited => tasks::ContainerState::Exited,
        ContainerState::Stopped => tasks::ContainerState::Stopped,
        ContainerState::Missing => tasks::ContainerState::Missing,
        ContainerState::Unknown => tasks::ContainerState::Other,
    };
    let health = health.map(|health| match health {
        ContainerHealth::Starting => TaskHealth::Starting,
        ContainerHealth::Healthy => TaskHealth::Healthy,
        ContainerHealth::Unhealthy => TaskHealth::Unhealthy,
    });
    Container { name, state, health, image, restarts, exit_code }
}

/// Converts a node state of the node-to-node protocol to that of the HTTP API.
pub const fn node_state(state: longshore_wire::task::NodeState) -> longshore_api::nodes::NodeState {
    use longshore_api::nodes::NodeState as Api;
    use longshore_wire::task::NodeState as Wire;
    match state {
        Wire::Launching => Api::Launching,
        Wire::Connecting => Api::Connecting,
        Wire::Ready => Api::Ready,
        Wire::Standby => Api::Standby,
        Wire::Stopping => Api::Stopping,
        Wire::Stopped => Api::Stopped,
        Wire::NotConnected => Api::NotConnected,
    }
}

/// Converts the description of an instance that no other worker can take over to the API's type.
pub fn stranded(stranded: longshore_wire::drain::StrandedInstance) -> longshore_api::nodes::Stranded {
    let longshore_wire::drain::StrandedInstance { instance, remaining, reason } = stranded;
    longshore_api::nodes::Stranded { instance, remaining, reason }
}
