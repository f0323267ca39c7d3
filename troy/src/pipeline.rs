//! A pipeline is a graph of operators. Each event runs to completion before the next one starts.
//!
//! The execution order matches Tremor's, because stateful scripts can observe it: of two branches the later one runs
//! first, and results are emitted in statement order.

mod build;

use crate::event::{Event, Outcome, Port, Pressure, Watchers};
use crate::log::log_line;
use crate::operators::{DrainMode, EmittedEvents, Operator, Recoverable};
use crate::prelude::*;
use crate::troy::format_error;
use std::mem::take;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tremor_script::Result;

/// The events that a pipeline has emitted, each with the index of its output.
pub(crate) type PipelineOutputs = Vec<(usize, Box<Event>)>;

/// A graph of operators with named input and output ports.
pub(crate) struct Pipeline {
    pub(crate) name: String,
    pub(crate) inputs: Vec<PortCounter>,
    pub(crate) outputs: Vec<PortCounter>,
    /// The number of events on which the pipeline has failed.
    pub(crate) errors: u64,
    /// Failed events from tracked sources, which the hub collects as dead letters.
    pub(crate) rejected: Vec<RejectedEvent>,
    /// The targets of each input.
    input_targets: Vec<Vec<Target>>,
    /// Each node sends only to nodes before it in this list.
    nodes: Vec<Node>,
    /// The stack of events that still have to be passed to their targets.
    pending: Vec<(Target, Box<Event>)>,
    /// A reusable buffer for the events that the current node emits.
    emitted: EmittedEvents,
}

/// An event on which the pipeline failed, to be emitted through its source's `err` port.
pub(crate) struct RejectedEvent {
    pub(crate) error: String,
    pub(crate) data: EventPayload,
    pub(crate) watchers: Watchers,
}

/// A port and the number of events that have passed it.
pub(crate) struct PortCounter {
    pub(crate) port: Port,
    pub(crate) events: u64,
}

/// An operator in a pipeline's graph, with the targets of each of its output ports.
struct Node {
    operator: Box<dyn Operator>,
    routes: Vec<(Port, Vec<Target>)>,
    /// The node's position in statement order.
    rank: usize,
}

/// The destination of an event within a pipeline.
#[derive(Clone)]
enum Target {
    /// An input port of the node with this index.
    Node(usize, Port),
    /// The pipeline output with this index.
    Output(usize),
}

impl Pipeline {
    /// Runs an event through the graph. An error is logged, and affects only this event.
    pub(crate) fn push(&mut self, input: usize, event: Box<Event>, results: &mut PipelineOutputs) {
        self.inputs[input].events += 1;
        fan_out(&self.input_targets[input], event, |target, event| self.pending.push((target.clone(), event)));
        self.run(results);
    }

    pub(crate) fn tick(&mut self, now: u64, results: &mut PipelineOutputs) {
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        order.sort_by_key(|node| self.nodes[*node].rank);
        for node in order {
            self.call(node, |operator, out| operator.on_tick(now, out));
            self.route(node);
        }
        self.run(results);
    }

    /// Like [`Self::tick`], but each node gets the results of earlier ones before its own tick.
    pub(crate) fn advance(&mut self, now: u64, results: &mut PipelineOutputs) {
        self.call_upstream_first(results, |operator, out| operator.on_tick(now, out));
    }

    /// Emits partial batches, and closes open windows.
    pub(crate) fn drain(&mut self, mode: DrainMode, results: &mut PipelineOutputs) {
        self.call_upstream_first(results, |operator, out| operator.on_drain(mode, out));
    }

    fn call_upstream_first(
        &mut self,
        results: &mut PipelineOutputs,
        call: impl Fn(&mut dyn Operator, &mut EmittedEvents) -> Result<()>,
    ) {
        for node in (0..self.nodes.len()).rev() {
            self.call(node, &call);
            self.route(node);
            self.run(results);
        }
    }

    /// Visits the windows and batches, downstream first, each with a name that is unique in the process.
    pub(crate) fn each_recoverable(&mut self, mut visit: impl FnMut(String, &mut dyn Recoverable)) {
        let named = self.nodes.iter_mut().filter_map(|node| Some((node.rank, node.operator.as_recoverable()?)));
        let (names, operators): (Vec<_>, Vec<_>) = named.map(|(rank, it)| ((it.name(), rank), it)).unzip();
        for ((name, rank), operator) in names.iter().zip(operators) {
            // With the total, an update that adds one like it renames them all, instead of exchanging their names.
            let alike = || names.iter().filter(|(other, _)| other == name);
            let number = alike().filter(|(_, other)| other <= rank).count();
            visit(format!("{}: {name} ({number} of {})", self.name, alike().count()), operator);
        }
    }

    /// Whether no event can affect what the pipeline does with another.
    pub(crate) fn is_stateless(&self) -> bool {
        self.nodes.iter().all(|node| node.operator.is_stateless())
    }

    /// Adds the counters of a vnode's copy to this pipeline, and resets them in the copy.
    pub(crate) fn take_counts(&mut self, copy: &mut Self) {
        let ports = self.inputs.iter_mut().zip(&mut copy.inputs).chain(self.outputs.iter_mut().zip(&mut copy.outputs));
        for (counter, other) in ports {
            counter.events += take(&mut other.events);
        }
        self.errors += take(&mut copy.errors);
    }

    /// Counts, logs and rejects an event that reached an unconnected `err` port.
    pub(crate) fn report_unhandled_error(&mut self, event: &Event) {
        self.errors += 1;
        let error = report_unhandled(&format!("pipeline {}", self.name), event);
        // A failed script wraps the original event in its error record.
        let (value, meta) = event.data.parts();
        self.reject(error, (value.get("event").unwrap_or(value), meta), &event.watchers);
    }

    /// Stores a failed event as a dead letter if its source is tracked.
    fn reject(&mut self, error: String, (value, meta): (&Value, &Value), watchers: &Watchers) {
        if watchers.is_tracked() {
            let data = (value.clone_static(), meta.clone_static()).into();
            self.rejected.push(RejectedEvent { error, data, watchers: watchers.clone() });
        }
    }

    pub(crate) fn needs_tick(&self) -> bool {
        self.nodes.iter().any(|node| node.operator.needs_tick())
    }

    /// Computes the back-pressure at an input from the back-pressure at each output.
    pub(crate) fn pressure(&mut self, input: usize, outputs: &[Pressure]) -> Pressure {
        let pressure_of = |targets: &[Target], nodes: &[Pressure]| {
            let pressures = targets.iter().map(|target| match *target {
                Target::Node(node, _) => nodes[node],
                Target::Output(output) => outputs[output],
            });
            pressures.max().unwrap_or_default()
        };
        let mut nodes = Vec::new();
        for node in &mut self.nodes {
            let ports: Vec<_> =
                node.routes.iter().map(|(port, targets)| (port.clone(), pressure_of(targets, &nodes))).collect();
            nodes.push(node.operator.on_pressure(&ports));
        }
        pressure_of(&self.input_targets[input], &nodes)
    }

    /// Runs all pending events through the graph, and appends the output events to `results`.
    fn run(&mut self, results: &mut PipelineOutputs) {
        let first = results.len();
        while let Some((target, event)) = self.pending.pop() {
            match target {
                Target::Output(output) => {
                    self.outputs[output].events += 1;
                    results.push((output, event));
                }
                Target::Node(node, port) => {
                    let watchers = event.watchers.clone();
                    if let Some(error) = self.call(node, |operator, out| operator.on_event(&port, event, out)) {
                        let failed = self.emitted.pop_if(|(port, _)| *port == Port::Err);
                        let data = failed.as_ref().map_or((&NULL, &NULL), |(_, event)| event.data.parts());
                        self.reject(error, data, &watchers);
                        watchers.report(Outcome::Fail);
                        for (_, event) in self.pending.drain(..) {
                            event.watchers.report(Outcome::Fail);
                        }
                    }
                    self.route(node);
                }
            }
        }
        results[first..].reverse();
    }

    /// Calls a node's operator. Logs and returns the error if it fails or panics.
    fn call(
        &mut self,
        node: usize,
        call: impl FnOnce(&mut dyn Operator, &mut EmittedEvents) -> Result<()>,
    ) -> Option<String> {
        // The interpreter panics on some values, such as `i64::MIN % -1`.
        let error = match catch_unwind(AssertUnwindSafe(|| call(&mut *self.nodes[node].operator, &mut self.emitted))) {
            Ok(Ok(())) => return None,
            Ok(Err(error)) => format_error(error).to_string(),
            Err(_) => "the interpreter panicked on an event".to_owned(),
        };
        self.errors += 1;
        let error = crate::log::redact(format_args!("pipeline {}: {error}", self.name));
        log_line(format_args!("error: {error}"));
        Some(error)
    }

    /// Forwards the events that a node has emitted to their targets.
    fn route(&mut self, node: usize) {
        let mut emitted = take(&mut self.emitted);
        for (port, event) in emitted.drain(..) {
            if let Some((_, targets)) = self.nodes[node].routes.iter().find(|(route_port, _)| *route_port == port) {
                fan_out(targets, event, |target, event| self.pending.push((target.clone(), event)));
            } else if port == Port::Err {
                self.report_unhandled_error(&event);
            }
        }
        self.emitted = emitted;
    }
}

/// Sends the event to each target. The last target gets the original, which saves a clone.
pub(crate) fn fan_out<T>(targets: &[T], event: Box<Event>, mut send: impl FnMut(&T, Box<Event>)) {
    if let [others @ .., last] = targets {
        for target in others {
            send(target, event.clone());
        }
        send(last, event);
    }
}

/// Logs and returns the error of an event that reached an unconnected `err` port.
pub(crate) fn report_unhandled(location: &str, event: &Event) -> String {
    let (value, meta) = event.data.parts();
    let error = value.get_str("error").or(meta.get_str("error"));
    let error =
        error.map_or("an event reached an unconnected `err` port", |message| message.trim_start_matches("Error: "));
    log_line(format_args!("error: {location}: {error}"));
    event.watchers.report(Outcome::Fail);
    format!("{location}: {error}")
}
