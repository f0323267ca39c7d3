//! The nodes of a pipeline: selects, scripts, and the operators of `define operator`. They do no IO.

mod batch;
mod bucket;
mod marks;
mod qos;
mod script;
mod select;
mod window;

pub(crate) use script::Script;
pub(crate) use select::select;

use crate::event::{Event, Port, Pressure};
use crate::log::no_effect;
use crate::prelude::*;
use crate::troy::{error_at, from_value};
use serde::de::DeserializeOwned;
use tremor_script::Result;
use tremor_script::ast::{Helper, OperatorDefinition};

/// Events with the ports through which they leave a node.
pub(crate) type Emitted = Vec<(Port, Box<Event>)>;

/// Nanoseconds for which a window or batch that time does not close may hold back a tracked source. Without a limit,
/// one idle key would do so for good.
const MAX_AGE: u64 = 300_000_000_000;

/// What happens to open windows when no more events will come.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Drain {
    /// They emit what they have.
    Flush,
    /// They have no result, as in Tremor.
    Discard,
    /// The next holder of the vnode builds them again.
    Replay,
}

pub(crate) trait Operator {
    /// With an error it may hand the event back, as the last one in `out`, at the port `err`.
    fn on_event(&mut self, port: &Port, event: Box<Event>, out: &mut Emitted) -> Result<()>;

    /// Time has passed.
    fn on_tick(&mut self, _now: u64, _out: &mut Emitted) -> Result<()> {
        Ok(())
    }

    /// The flow stops, and no more events will come.
    fn on_drain(&mut self, _how: Drain, _out: &mut Emitted) -> Result<()> {
        Ok(())
    }

    /// Whether it holds events that a later tick can release.
    fn awaits_tick(&self) -> bool {
        false
    }

    /// Learns the pressure at its connected ports, and gives the pressure that the nodes before it see.
    fn on_pressure(&mut self, ports: &[(Port, Pressure)]) -> Pressure {
        highest(ports.iter())
    }
}

fn highest<'a>(ports: impl Iterator<Item = &'a (Port, Pressure)>) -> Pressure {
    ports.map(|(_, pressure)| *pressure).max().unwrap_or_default()
}

type Make = fn(&Value) -> serde_json::Result<Box<dyn Operator>>;

const KINDS: &[(&str, Make)] = &[
    ("debug::history", make::<marks::History>),
    ("generic::batch", make::<batch::Batch>),
    ("generic::counter", make::<marks::Counter>),
    ("grouper::bucket", make::<bucket::Buckets>),
    ("qos::backpressure", make::<qos::Backpressure>),
    ("qos::percentile", make::<qos::Percentile>),
    ("qos::roundrobin", make::<qos::RoundRobin>),
];

fn make<T: Operator + DeserializeOwned + 'static>(settings: &Value) -> serde_json::Result<Box<dyn Operator>> {
    Ok(Box::new(from_value::<T>(settings)?))
}

/// Makes the operator of a definition that has all its arguments.
pub(crate) fn create(
    definition: &OperatorDefinition<'static>,
    helper: &mut Helper<'static, '_>,
) -> Result<Box<dyn Operator>> {
    let kind = format!("{}::{}", definition.kind.module, definition.kind.operation);
    let Some((_, make)) = KINDS.iter().find(|(name, _)| *name == kind) else {
        let known: Vec<&str> = KINDS.iter().map(|(name, _)| *name).collect();
        return Err(error_at(&definition.kind, format!("Unknown operator: {kind}. There are: {}", known.join(", "))));
    };
    let settings = definition.params.generate_config(helper)?;
    if kind == "generic::counter" && settings.as_object().is_some_and(|settings| !settings.is_empty()) {
        no_effect("a setting of generic::counter").map_err(|error| error_at(definition, error))?;
    }
    make(&settings).map_err(|error| error_at(definition, format!("{kind}: {error}")))
}
