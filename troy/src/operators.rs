//! The nodes of a pipeline: selects, scripts, and the operators of `define operator`. They do no IO.

mod batch;
mod bucket;
mod marks;
mod qos;
mod recovery;
mod script;
mod select;
mod window;

pub(crate) use recovery::{Mark, Recoverable, Recovery};
pub(crate) use script::Script;
pub(crate) use select::build_select;

use crate::event::{Event, Port, Pressure};
use crate::log::reject_unused_setting;
use crate::prelude::*;
use crate::troy::{error_at, from_value};
use serde::de::DeserializeOwned;
use tremor_script::Result;
use tremor_script::ast::{Helper, OperatorDefinition};

/// The events that a node has emitted, each with its output port.
pub(crate) type EmittedEvents = Vec<(Port, Box<Event>)>;

/// How often timeouts are checked. Tremor uses the same interval.
pub(crate) const TICK_INTERVAL_NS: u64 = 100_000_000;
/// How long a window or batch that does not close on time may hold back a tracked source. Without a limit, one idle
/// key would block the source's position forever.
const DEFAULT_MAX_AGE_NS: u64 = 300_000_000_000;

/// What happens to open windows when no more events will come.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DrainMode {
    /// Open windows emit their partial results.
    Flush,
    /// Open windows emit nothing, as in Tremor.
    Discard,
    /// Windows stay open, because the task that reads the topic partition next rebuilds them from its records.
    Replay,
    /// A replay has ended, so the windows and batches that only repeat earlier ones emit.
    Repeats,
}

/// A node of a pipeline, which receives events and emits events through its ports.
pub(crate) trait Operator {
    /// Processes one event.
    /// On error, an operator may return the event by pushing it last to `out`, with the `err` port.
    fn on_event(&mut self, port: &Port, event: Box<Event>, out: &mut EmittedEvents) -> Result<()>;

    /// Called periodically, so that timeouts can fire without events.
    fn on_tick(&mut self, _now: u64, _out: &mut EmittedEvents) -> Result<()> {
        Ok(())
    }

    /// Called when the flow stops and no more events will arrive.
    fn on_drain(&mut self, _mode: DrainMode, _out: &mut EmittedEvents) -> Result<()> {
        Ok(())
    }

    /// Whether the operator holds events that a later tick can release.
    fn needs_tick(&self) -> bool {
        false
    }

    /// Whether no event can affect what the operator does with another.
    fn is_stateless(&self) -> bool {
        false
    }

    fn as_recoverable(&mut self) -> Option<&mut dyn Recoverable> {
        None
    }

    /// Receives the back-pressure at the connected output ports, and returns the back-pressure for upstream nodes.
    fn on_pressure(&mut self, ports: &[(Port, Pressure)]) -> Pressure {
        max_pressure(ports.iter())
    }
}

fn max_pressure<'a>(ports: impl Iterator<Item = &'a (Port, Pressure)>) -> Pressure {
    ports.map(|(_, pressure)| *pressure).max().unwrap_or_default()
}

/// Constructs an operator from its settings.
type OperatorFactory = fn(&Value) -> serde_json::Result<Box<dyn Operator>>;

const OPERATOR_KINDS: &[(&str, OperatorFactory)] = &[
    ("debug::history", deserialize_operator::<marks::History>),
    ("generic::batch", deserialize_operator::<batch::Batch>),
    ("generic::counter", deserialize_operator::<marks::Counter>),
    ("grouper::bucket", deserialize_operator::<bucket::Buckets>),
    ("qos::backpressure", deserialize_operator::<qos::Backpressure>),
    ("qos::percentile", deserialize_operator::<qos::Percentile>),
    ("qos::roundrobin", deserialize_operator::<qos::RoundRobin>),
];

fn deserialize_operator<T: Operator + DeserializeOwned + 'static>(
    settings: &Value,
) -> serde_json::Result<Box<dyn Operator>> {
    Ok(Box::new(from_value::<T>(settings)?))
}

/// Creates the operator for a definition whose arguments are all bound.
pub(crate) fn create(
    definition: &OperatorDefinition<'static>,
    helper: &mut Helper<'static, '_>,
) -> Result<Box<dyn Operator>> {
    let kind = format!("{}::{}", definition.kind.module, definition.kind.operation);
    let Some((_, factory)) = OPERATOR_KINDS.iter().find(|(name, _)| *name == kind) else {
        let known: Vec<&str> = OPERATOR_KINDS.iter().map(|(name, _)| *name).collect();
        return Err(error_at(
            &definition.kind,
            format!("Unknown operator: {kind}. Available operators: {}", known.join(", ")),
        ));
    };
    let settings = definition.params.generate_config(helper)?;
    if kind == "generic::counter" && settings.as_object().is_some_and(|settings| !settings.is_empty()) {
        reject_unused_setting("any setting of `generic::counter`").map_err(|error| error_at(definition, error))?;
    }
    factory(&settings).map_err(|error| error_at(definition, format!("{kind}: {error}")))
}
