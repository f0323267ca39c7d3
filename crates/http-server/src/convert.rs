//! Conversions between the API's types and those of the session protocol, which evolve independently.

use longshore_api as api;
use longshore_api::tasks::{self, Container, TaskHealth};
use longshore_wire::usage::{ContainerHealth, ContainerState, ContainerStatus};
use longshore_wire::{self as wire, kv};

/// Defines functions that convert an enum to one with the same variants. Those after `;` are renamed, and the fields of
/// a variant are dropped. The match is exhaustive, so a new variant does not compile until it is listed.
#[macro_export]
macro_rules! mirror_enums {
    ($($vis:vis fn $name:ident($from:ty) -> $to:ty { $($same:ident),+ $(; $($old:ident => $new:ident),+)? })*) => {$(
        $vis fn $name(value: $from) -> $to {
            type Source = $from;
            match value {
                $(Source::$same { .. } => <$to>::$same,)+
                $($(Source::$old { .. } => <$to>::$new,)+)?
            }
        }
    )*};
}

mirror_enums! {
    pub fn code(wire::Code) -> api::Code {
        Invalid, NotFound, Conflict, TooLarge, Unsupported, NotReady, NotConnected, StaleEpoch, NotOwner, NoQuorum,
        Unavailable, Busy, Timeout, Unauthenticated, Forbidden, Corrupt, NoSpace, Forgotten, Internal, Other
    }
    pub fn outcome(wire::Outcome) -> api::Outcome { Done, NotDone, Unknown }
    pub fn task_state(wire::task::TaskState) -> tasks::TaskState {
        Pending, Fetching, Starting, Running, Paused, Stopping, Complete, Stopped, Failed, Unknown, Lost, Scheduled
    }
    pub fn node_state(wire::task::NodeState) -> api::nodes::NodeState {
        Launching, Connecting, Ready, Standby, Stopping, Stopped, NotConnected
    }
    pub fn credential_role(wire::Role) -> api::credentials::CredentialRole { Control, Worker, Client; Joiner => Other }
    fn container_state(ContainerState) -> tasks::ContainerState {
        Created, Running, Paused, Restarting, Exited, Stopped, Missing; Unknown => Other
    }
    fn container_health(ContainerHealth) -> TaskHealth { Starting, Healthy, Unhealthy }
}

/// Converts the HTTP API's read consistency to that of the node-to-node protocol. `Cached` is handled on the worker,
/// and is linearizable in the cluster.
pub const fn consistency(value: api::Consistency) -> kv::Consistency {
    match value {
        api::Consistency::Linearizable | api::Consistency::Cached => kv::Consistency::Linearizable,
        api::Consistency::Local => kv::Consistency::Local,
    }
}

/// Converts the status of a project's container to the HTTP API's type.
pub fn container(container: ContainerStatus) -> Container {
    let ContainerStatus { name, state, health, image, restarts, exit_code } = container;
    Container { name, state: container_state(state), health: health.map(container_health), image, restarts, exit_code }
}

/// Converts the description of an instance that no other worker can take over to the API's type.
pub fn stranded(stranded: longshore_wire::drain::StrandedInstance) -> longshore_api::nodes::Stranded {
    let longshore_wire::drain::StrandedInstance { instance, remaining, reason } = stranded;
    longshore_api::nodes::Stranded { instance, remaining, reason }
}
