//! Counts the events that have passed each port since the flow started.

use super::{Backlog, Blocked, ConnectorStatus, Hub, Queue, WiredConnector};
use crate::pipeline::PortCounter;
use crate::prelude::*;
use crate::socket::Losses;
use serde_json::{Map, json};
use tremor_common::time::nanotime;

impl WiredConnector {
    /// Returns the number of events at each port: `in`, `out` and `err`.
    fn counts(&self) -> [(&'static str, u64); 3] {
        [("in", self.received_events.get()), ("out", self.out.events.get()), ("err", self.err.events.get())]
    }

    pub(crate) fn queued_events(&self) -> usize {
        self.queues.iter().map(Queue::len).sum()
    }
}

/// Adds the parts of a status that are set to a connector's entry in the `metrics` response.
fn add_status(fields: &mut Map<String, serde_json::Value>, status: ConnectorStatus) {
    if let Some(Blocked { cause, .. }) = status.blocked {
        fields.insert("blocked".to_owned(), cause.into());
    }
    match status.backlog {
        Some(Backlog::Bytes(bytes)) => _ = fields.insert("backlog_bytes".to_owned(), bytes.into()),
        Some(Backlog::Records(records)) => _ = fields.insert("backlog_records".to_owned(), records.into()),
        None => {}
    }
    if let Some(cause) = status.last_loss {
        fields.insert("unread".to_owned(), status.unread.into());
        fields.insert("last_loss".to_owned(), cause.into());
    }
}

impl Hub {
    /// The totals of dropped events, and of invalid events that no `err` port handled.
    pub(crate) fn losses(&self) -> Losses {
        self.collect_counts();
        let unhandled = self.connectors.iter().filter(|connector| connector.err.links.is_empty());
        let failed = self.pipelines.iter().map(|wired| wired.pipeline.borrow().errors);
        Losses {
            dropped: self.connectors.iter().map(|connector| connector.dropped.get()).sum(),
            invalid: unhandled.map(|connector| connector.err.events.get()).chain(failed).sum(),
        }
    }

    /// The number of undelivered events that their sources will replay.
    pub(crate) fn unfinished_events(&self) -> u64 {
        self.activity.failures.unfinished.get()
    }

    /// A counter that increases with each finished delivery.
    pub(crate) fn progress(&self) -> u64 {
        self.activity.progress.get()
    }

    /// All counters, as the response to the `metrics` request.
    pub(crate) fn metrics(&self) -> serde_json::Value {
        let Losses { dropped, invalid } = self.losses();
        let ports = |ports: &[PortCounter]| {
            Map::from_iter(ports.iter().map(|counter| (counter.port.to_string(), counter.events.into())))
        };
        let pipelines = self.pipelines.iter().map(|wired| {
            let pipeline = wired.pipeline.borrow();
            let inputs = ports(&pipeline.inputs);
            let outputs = ports(&pipeline.outputs);
            (pipeline.name.clone(), json!({"inputs": inputs, "outputs": outputs, "errors": pipeline.errors}))
        });
        let connectors = self.connectors.iter().zip(self.status()).map(|(connector, status)| {
            let counters = connector
                .counts()
                .into_iter()
                .chain([("waiting", connector.queued_events() as u64), ("dropped", connector.dropped.get())]);
            let mut fields = Map::from_iter(counters.map(|(name, count)| (name.to_owned(), count.into())));
            add_status(&mut fields, status);
            (connector.name(), fields.into())
        });
        let pipelines = Map::from_iter(pipelines);
        let connectors = Map::from_iter(connectors);
        let vnodes = self.vnodes.borrow().len();
        json!({"pipelines": pipelines, "connectors": connectors, "dropped": dropped, "invalid": invalid, "vnodes": vnodes})
    }

    /// The counters whose `metrics_interval_s` is due at this second, as events in Tremor's format.
    pub(crate) fn measurements(&self, second: u64) -> Vec<Value<'static>> {
        self.collect_counts();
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
                for PortCounter { port, events } in ports {
                    let name = pipeline.name.clone();
                    let port = port.to_string();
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
