//! Tracks app data on workers: where it is stored (`locations`, `known`), which tasks wait for it (`pins`), and
//! which apps were removed (`removals`).

mod finder;
mod known;
mod locations;
mod pins;
mod recorder;
mod relabelling;
mod removals;

pub(crate) use known::{KnownData, KnownDataKey};
pub(crate) use locations::Location;
pub use locations::Locations;
pub use relabelling::{DataFate, Relabelling};

use crate::flows::options::{Distribution, InstanceSpec, WhenLost};
use longshore_wire::app::Flow;
use longshore_wire::data::DataPolicy;
use longshore_wire::{Code, Failure};

/// The `when_lost` of a new instance as set by the operator or implied by the data policy; `None` for the default.
pub(crate) fn explicit_when_lost(spec: &InstanceSpec, flow: &Flow) -> Result<Option<WhenLost>, Failure> {
    let option = match (spec.on, spec.when_lost) {
        _ if flow.data != DataPolicy::Pinned => return Ok(spec.when_lost),
        (Distribution::Partitions(_), _) => "--on partitions",
        (_, Some(WhenLost::Replace)) => "--when-lost replace",
        _ => return Ok(Some(WhenLost::Wait)),
    };
    let message = format!("the flow '{}' has data = \"pinned\", but `{option}` moves work between workers", spec.flow);
    Err(Failure::new(Code::Invalid, message))
}
