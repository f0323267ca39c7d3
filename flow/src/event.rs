//! Events, their ids, and the way back of their acknowledgements.
//!
//! A source or an operator that wants to know what became of an event adds a [`Watcher`] to it. Copies, batches and
//! results of windows carry the watchers of all events in them, and each sink reports to all of these.

use crate::prelude::*;
use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

pub(crate) type Port = tremor_common::ports::Port<'static>;

#[derive(Clone)]
pub(crate) struct Event {
    pub(crate) id: EventId,
    /// The value and its metadata, `$`. Boxed, since an event is moved at each step.
    pub(crate) data: Box<EventPayload>,
    pub(crate) ingest_ns: u64,
    pub(crate) origin: Option<Rc<EventOriginUri>>,
    /// For a batch: the watchers of each event in it. Its value is a list of `{"data": {"value", "meta", …}}`.
    pub(crate) batch: Option<Rc<Vec<Watchers>>>,
    pub(crate) watchers: Watchers,
}

impl Event {
    pub(crate) fn new(id: EventId, data: EventPayload, ingest_ns: u64) -> Self {
        Self { id, data: Box::new(data), ingest_ns, origin: None, batch: None, watchers: Watchers::default() }
    }

    /// Value and metadata of this event, or of each event in a batch.
    pub(crate) fn elements(&self) -> impl Iterator<Item = (&Value<'_>, &Value<'_>)> {
        let list = self.list();
        list.is_none().then(|| self.data.parts()).into_iter().chain(list.into_iter().flatten().filter_map(unwrap))
    }

    /// The watchers of each of [`Self::elements`], so that no client gets the answer for another one. Never ends.
    pub(crate) fn watchers_by_element(&self) -> impl Iterator<Item = Watchers> {
        let known = match self.list().zip(self.batch.as_deref()) {
            Some((list, watchers)) if list.len() == watchers.len() => watchers.as_slice(),
            Some(_) => &[],
            None => std::slice::from_ref(&self.watchers),
        };
        known.iter().cloned().chain(std::iter::repeat_with(Watchers::default))
    }

    /// The events of a batch. A script may have made something else of it; that is one event then.
    fn list(&self) -> Option<&Vec<Value<'_>>> {
        self.batch.as_ref()?;
        self.data.parts().0.as_array().filter(|list| list.iter().all(|one| unwrap(one).is_some()))
    }

    /// About how many bytes of memory it takes.
    pub(crate) fn size(&self) -> usize {
        let (value, meta) = self.data.parts();
        size_of::<Self>() + size(value) + size(meta)
    }
}

fn unwrap<'a>(element: &'a Value<'a>) -> Option<(&'a Value<'a>, &'a Value<'a>)> {
    let data = element.get("data")?;
    data.get("value").zip(data.get("meta"))
}

fn size(value: &Value) -> usize {
    let content = match value {
        Value::Static(_) => 0,
        Value::String(text) => text.len(),
        Value::Bytes(bytes) => bytes.len(),
        Value::Array(items) => items.iter().map(size).sum(),
        Value::Object(fields) => fields.iter().map(|(key, value)| key.len() + size(value)).sum(),
    };
    size_of::<Value>() + content
}

/// A file, connection or request of one connector.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct StreamId {
    pub(crate) source: usize,
    pub(crate) number: u64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EventId {
    pub(crate) stream: StreamId,
    /// Counts the events of the stream.
    pub(crate) event: u64,
    /// Counts the reads of the stream. One read can bring many events.
    pub(crate) pull: u64,
}

impl fmt::Display for EventId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}:{}:{}", self.stream.source, self.stream.number, self.event, self.pull)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// A sink has delivered the event, and needed this time for it.
    Ack(Duration),
    Fail,
}

pub(crate) trait Watcher {
    fn report(&self, outcome: Outcome);

    /// The stream that waits, if the watcher belongs to a source.
    fn stream(&self) -> Option<StreamId> {
        None
    }

    /// False when reports are of no use any more.
    fn is_waiting(&self) -> bool {
        true
    }
}

#[derive(Clone, Default)]
pub(crate) struct Watchers(Vec<Rc<dyn Watcher>>);

impl Watchers {
    pub(crate) fn add(&mut self, watcher: Rc<dyn Watcher>) {
        // Keeps the list of a long window short.
        self.0.retain(|known| known.is_waiting() && !Rc::ptr_eq(known, &watcher));
        self.0.push(watcher);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        other.0.iter().for_each(|watcher| self.add(watcher.clone()));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn report(&self, outcome: Outcome) {
        self.0.iter().for_each(|watcher| watcher.report(outcome));
    }

    /// The streams that the event has come from and that wait for it.
    pub(crate) fn streams(&self) -> impl Iterator<Item = StreamId> {
        self.0.iter().filter_map(|watcher| watcher.stream())
    }

    /// Without the watchers of operators.
    pub(crate) fn of_sources(&self) -> Self {
        Self(self.0.iter().filter(|watcher| watcher.stream().is_some()).cloned().collect())
    }
}

/// The watcher of a source. When the last event that carries it is gone, it says whether all went well.
pub(crate) struct Receipt {
    stream: StreamId,
    is_good: Cell<bool>,
    done: Option<oneshot::Sender<bool>>,
}

impl Receipt {
    pub(crate) fn new(stream: StreamId) -> (Rc<Self>, oneshot::Receiver<bool>) {
        let (done, result) = oneshot::channel();
        (Rc::new(Self { stream, is_good: Cell::new(true), done: Some(done) }), result)
    }
}

impl Watcher for Receipt {
    fn report(&self, outcome: Outcome) {
        self.is_good.set(self.is_good.get() && outcome != Outcome::Fail);
    }

    fn stream(&self) -> Option<StreamId> {
        Some(self.stream)
    }

    fn is_waiting(&self) -> bool {
        self.done.as_ref().is_some_and(|done| !done.is_closed())
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            let _ = done.send(self.is_good.get());
        }
    }
}

/// Whether the sinks after some point take events. Tremor calls this the circuit breaker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    #[default]
    Open,
    /// A sink works, but its queue is full.
    Full,
    /// A sink has no connection.
    Down,
}
