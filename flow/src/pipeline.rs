//! A pipeline: a graph of operators through which one event runs to its end before the next one begins.
//!
//! The order is Tremor's, since scripts with state can see it: of two branches the later one runs first, and the
//! results leave in the order of the statements.

mod build;

use crate::event::{Event, Outcome, Port, Pressure};
use crate::log::say;
use crate::operators::{Emitted, Operator};
use crate::prelude::*;
use crate::troy::explain;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tremor_script::Result;

/// Events with the number of the output through which they have left.
pub(crate) type Results = Vec<(usize, Event)>;

pub(crate) struct Pipeline {
    pub(crate) name: String,
    pub(crate) inputs: Vec<Counted>,
    pub(crate) outputs: Vec<Counted>,
    /// Events on which it has failed.
    pub(crate) errors: u64,
    /// For each input, where its events go.
    entries: Vec<Vec<Target>>,
    /// Each node sends only to nodes before it in this list.
    nodes: Vec<Node>,
    waiting: Vec<(Target, Event)>,
    emitted: Emitted,
}

/// A port, and how many events have passed it.
pub(crate) struct Counted {
    pub(crate) port: Port,
    pub(crate) events: u64,
}

struct Node {
    operator: Box<dyn Operator>,
    routes: Vec<(Port, Vec<Target>)>,
    /// Its place in the order of the statements.
    rank: usize,
}

#[derive(Clone)]
enum Target {
    Node(usize, Port),
    Output(usize),
}

impl Pipeline {
    /// Runs an event through the graph. An error ends only this event, and goes to the log.
    pub(crate) fn push(&mut self, input: usize, event: Event, results: &mut Results) {
        self.inputs[input].events += 1;
        fan_out(&self.entries[input], event, |target, event| self.waiting.push((target.clone(), event)));
        self.run(results);
    }

    pub(crate) fn tick(&mut self, now: u64, results: &mut Results) {
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        order.sort_by_key(|node| self.nodes[*node].rank);
        for node in order {
            self.call(node, |operator, out| operator.on_tick(now, out));
            self.route(node);
        }
        self.run(results);
    }

    /// Sends on the batches that are not full.
    pub(crate) fn drain(&mut self, results: &mut Results) {
        // A batch may go into another one.
        for node in (0..self.nodes.len()).rev() {
            self.nodes[node].operator.on_drain(&mut self.emitted);
            self.route(node);
            self.run(results);
        }
    }

    pub(crate) fn awaits_tick(&self) -> bool {
        self.nodes.iter().any(|node| node.operator.awaits_tick())
    }

    /// The pressure at an input, given that at each output.
    pub(crate) fn pressure(&mut self, input: usize, outputs: &[Pressure]) -> Pressure {
        let at = |targets: &[Target], nodes: &[Pressure]| {
            let each = targets.iter().map(|target| match *target {
                Target::Node(node, _) => nodes[node],
                Target::Output(output) => outputs[output],
            });
            each.max().unwrap_or_default()
        };
        let mut nodes = Vec::new();
        for node in &mut self.nodes {
            let ports: Vec<_> = node.routes.iter().map(|(port, targets)| (port.clone(), at(targets, &nodes))).collect();
            nodes.push(node.operator.on_pressure(&ports));
        }
        at(&self.entries[input], &nodes)
    }

    fn run(&mut self, results: &mut Results) {
        let first = results.len();
        while let Some((target, event)) = self.waiting.pop() {
            match target {
                Target::Output(output) => {
                    self.outputs[output].events += 1;
                    results.push((output, event));
                }
                Target::Node(node, port) => {
                    let watchers = event.watchers.clone();
                    if !self.call(node, |operator, out| operator.on_event(&port, event, out)) {
                        watchers.report(Outcome::Fail);
                        self.waiting.drain(..).for_each(|(_, event)| event.watchers.report(Outcome::Fail));
                    }
                    self.route(node);
                }
            }
        }
        results[first..].reverse();
    }

    /// Says whether it went well.
    fn call(&mut self, node: usize, call: impl FnOnce(&mut dyn Operator, &mut Emitted) -> Result<()>) -> bool {
        // The interpreter panics on some values, such as the remainder of the lowest integer by -1.
        let error = match catch_unwind(AssertUnwindSafe(|| call(&mut *self.nodes[node].operator, &mut self.emitted))) {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => explain(error).to_string(),
            Err(_) => "the interpreter has failed on an event".to_owned(),
        };
        self.errors += 1;
        say(format_args!("error: pipeline {}: {error}", self.name));
        false
    }

    /// Passes on what a node has emitted.
    fn route(&mut self, node: usize) {
        for (port, event) in self.emitted.drain(..) {
            if let Some((_, targets)) = self.nodes[node].routes.iter().find(|(known, _)| *known == port) {
                fan_out(targets, event, |target, event| self.waiting.push((target.clone(), event)));
            } else if port == Port::Err {
                self.errors += 1;
                report_unhandled(&format!("pipeline {}", self.name), &event);
            }
        }
    }
}

/// Gives each target the event. The last one gets it without a copy.
pub(crate) fn fan_out<T>(targets: &[T], event: Event, mut send: impl FnMut(&T, Event)) {
    if let [others @ .., last] = targets {
        others.iter().for_each(|target| send(target, event.clone()));
        send(last, event);
    }
}

/// For an event at a port `err` that leads nowhere.
pub(crate) fn report_unhandled(place: &str, event: &Event) {
    let (value, meta) = event.data.parts();
    let error = value.get_str("error").or(meta.get_str("error"));
    let error =
        error.map_or("an event went to a port `err` that is not connected", |it| it.trim_start_matches("Error: "));
    say(format_args!("error: {place}: {error}"));
    event.watchers.report(Outcome::Fail);
}
