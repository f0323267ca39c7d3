//! How many events have passed each port since the start.

use super::{Hub, Queue, WiredConnector};
use crate::pipeline::Counted;
use crate::prelude::*;
use serde_json::{Map, json};
use tremor_common::time::nanotime;

impl WiredConnector {
    fn counts(&self) -> [(&'static str, u64); 3] {
        [("in", self.received.get()), ("out", self.out.events.get()), ("err", self.err.events.get())]
    }

    pub(crate) fn waiting(&self) -> usize {
        self.queues.iter().map(Queue::len).sum()
    }
}

impl Hub {
    /// All figures, for an operator.
    pub(crate) fn metrics(&self) -> serde_json::Value {
        let ports = |ports: &[Counted]| Map::from_iter(ports.iter().map(|it| (it.port.to_string(), it.events.into())));
        let pipelines = self.pipelines.iter().map(|wired| {
            let it = wired.pipeline.borrow();
            (it.name.clone(), json!({"inputs": ports(&it.inputs), "outputs": ports(&it.outputs), "errors": it.errors}))
        });
        let connectors = self.connectors.iter().map(|connector| {
            let figures = connector.counts().into_iter().chain([("waiting", connector.waiting() as u64)]);
            (connector.name(), figures.collect())
        });
        json!({"pipelines": Map::from_iter(pipelines), "connectors": Map::from_iter(connectors)})
    }

    /// The figures whose `metrics_interval_s` ends at this second, as Tremor's events.
    pub(crate) fn measurements(&self, second: u64) -> Vec<Value<'static>> {
        let is_due = |interval: Option<u64>| interval.is_some_and(|interval| second.is_multiple_of(interval.max(1)));
        let mut events = Vec::new();
        let mut add = |name: &'static str, tags: Value<'static>, count: u64| {
            events.push(
                literal!({"measurement": name, "tags": tags, "fields": {"count": count}, "timestamp": nanotime()}),
            );
        };
        for wired in self.pipelines.iter().filter(|wired| is_due(wired.metrics_interval_s)) {
            let pipeline = wired.pipeline.borrow();
            for (direction, ports) in [("input", &pipeline.inputs), ("output", &pipeline.outputs)] {
                for Counted { port, events } in ports {
                    let (name, port) = (pipeline.name.clone(), port.to_string());
                    let tags = literal!({"pipeline": name, "node": port.clone(), "direction": direction, "port": port});
                    add("events", tags, *events);
                }
            }
        }
        for connector in self.connectors.iter().filter(|connector| is_due(connector.metrics_interval_s)) {
            for (port, count) in connector.counts() {
                let tags = literal!({"flow": connector.flow.clone(), "connector": connector.name(), "port": port});
                add("connector_events", tags, count);
            }
        }
        events
    }
}
