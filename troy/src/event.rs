//! Events and their ids.

mod trace;
mod watchers;

pub(crate) use trace::{RecordId, Trace};
pub(crate) use watchers::{Outcome, Position, Receipt, Watcher, Watchers};

use crate::prelude::*;
use std::fmt;
use std::rc::Rc;

pub(crate) type Port = tremor_common::ports::Port<'static>;

/// A value that passes through a flow, with its metadata and acknowledgement state. Pipelines pass it in a `Box`.
#[derive(Clone)]
pub(crate) struct Event {
    pub(crate) id: EventId,
    /// The value and its metadata, `$`.
    pub(crate) data: EventPayload,
    /// When the source received the event, in nanoseconds since the Unix epoch.
    pub(crate) ingest_ns: u64,
    /// The URI of the file, connection or other source that the event came from.
    pub(crate) origin: Option<Rc<EventOriginUri>>,
    /// For a batch, the watchers of each element. A batch's value is a list of `{"data": {"value", "meta", …}}`.
    pub(crate) batch: Option<Rc<Vec<Watchers>>>,
    /// The listeners that are notified when the event is acknowledged or fails.
    pub(crate) watchers: Watchers,
}

impl Event {
    pub(crate) fn new(id: EventId, data: EventPayload, ingest_ns: u64) -> Self {
        Self { id, data, ingest_ns, origin: None, batch: None, watchers: Watchers::default() }
    }

    /// The time at which windows and batches count the event.
    pub(crate) fn time_ns(&self) -> u64 {
        self.watchers.trace.map_or(self.ingest_ns, |trace| trace.time_ns)
    }

    /// Value and metadata of this event, or of each event in a batch.
    pub(crate) fn elements(&self) -> impl Iterator<Item = (&Value<'_>, &Value<'_>)> {
        let list = self.batch_elements();
        let single = if list.is_none() { Some(self.data.parts()) } else { None };
        single.into_iter().chain(list.into_iter().flatten().filter_map(element_parts))
    }

    /// The watchers of each of [`Self::elements`], so that no client receives another's response. The iterator is
    /// infinite.
    pub(crate) fn watchers_by_element(&self) -> impl Iterator<Item = Watchers> {
        let known = match self.batch_elements().zip(self.batch.as_deref()) {
            Some((list, watchers)) if list.len() == watchers.len() => watchers.as_slice(),
            Some(_) => &[],
            None => std::slice::from_ref(&self.watchers),
        };
        let elements = known.iter().cloned().chain(std::iter::repeat_with(Watchers::default));
        elements.map(|mut watchers| {
            watchers.flight.clone_from(&self.watchers.flight);
            watchers
        })
    }

    /// The elements of a batch. `None` if a script has changed the batch's structure; it then counts as one event.
    fn batch_elements(&self) -> Option<&Vec<Value<'_>>> {
        self.batch.as_ref()?;
        self.data.parts().0.as_array().filter(|list| list.iter().all(|element| element_parts(element).is_some()))
    }

    /// The approximate memory usage in bytes.
    pub(crate) fn size(&self) -> usize {
        let (value, meta) = self.data.parts();
        size_of::<Self>() + value_size(value) + value_size(meta)
    }
}

/// Returns the value and the metadata of one element of a batch, or `None` if it lacks either.
fn element_parts<'a>(element: &'a Value<'a>) -> Option<(&'a Value<'a>, &'a Value<'a>)> {
    let data = element.get("data")?;
    data.get("value").zip(data.get("meta"))
}

/// The approximate memory usage of a value in bytes. Inlined, so that only lists and records cost a call.
#[inline(always)]
fn value_size(value: &Value) -> usize {
    let content = match value {
        Value::Static(_) => 0,
        Value::String(text) => text.len(),
        Value::Bytes(bytes) => bytes.len(),
        Value::Array(items) => size_of_items(items),
        Value::Object(fields) => size_of_fields(fields),
    };
    size_of::<Value>() + content
}

fn size_of_items(items: &[Value]) -> usize {
    items.iter().map(value_size).sum()
}

fn size_of_fields(fields: &tremor_value::Object) -> usize {
    fields.iter().map(|(key, value)| key.len() + value_size(value)).sum()
}

/// Identifies a file, connection or request of one connector.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct StreamId {
    /// The index of the connector in the hub.
    pub(crate) source: usize,
    /// Distinguishes the streams of one connector.
    pub(crate) number: u64,
}

/// Identifies an event by its source stream and its position in that stream.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EventId {
    pub(crate) stream: StreamId,
    /// The event's sequence number within the stream.
    pub(crate) event: u64,
    /// The sequence number of the read that produced the event. One read can produce many events.
    pub(crate) pull: u64,
}

impl fmt::Display for EventId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}:{}:{}", self.stream.source, self.stream.number, self.event, self.pull)
    }
}

/// Identifies one assignment of a partition to this task. A partition that is assigned again gets a new id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VnodeId(pub(crate) u64);

/// The back-pressure from downstream sinks. Tremor calls this the circuit breaker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    /// All sinks accept events.
    #[default]
    Open,
    /// A sink is connected, but its queue is full.
    Full,
    /// A sink is disconnected.
    Down,
}
