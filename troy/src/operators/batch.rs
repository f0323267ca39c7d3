//! `generic::batch`: combines events into one batch event, which sinks split again.

use super::{DEFAULT_MAX_AGE_NS, DrainMode, EmittedEvents, Operator};
use crate::event::{Event, Port};
use crate::prelude::*;
use serde::Deserialize;
use std::num::NonZeroUsize;
use std::rc::Rc;
use tremor_script::Result;

/// The `generic::batch` operator, which combines up to `count` events into one.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Batch {
    count: NonZeroUsize,
    /// A partial batch is emitted this many nanoseconds after its first event.
    timeout: Option<u64>,
    #[serde(skip)]
    events: Vec<Event>,
    /// Whether a buffered event holds back a source, so that the default maximum age applies.
    #[serde(skip)]
    expires: bool,
}

impl Operator for Batch {
    fn on_event(&mut self, _: &Port, event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        let now = event.ingest_ns;
        self.expires |= event.watchers.has_max_age();
        self.events.push(*event);
        if self.events.len() >= self.count.get() {
            self.on_drain(DrainMode::Flush, out)?;
        }
        self.on_tick(now, out)
    }

    fn on_tick(&mut self, now: u64, out: &mut EmittedEvents) -> Result<()> {
        let Some(first) = self.events.first() else { return Ok(()) };
        let age = now.saturating_sub(first.ingest_ns);
        let timeout = self.timeout.or(self.expires.then_some(DEFAULT_MAX_AGE_NS));
        if timeout.is_some_and(|timeout| age > timeout) {
            self.on_drain(DrainMode::Flush, out)?;
        }
        Ok(())
    }

    fn on_drain(&mut self, _: DrainMode, out: &mut EmittedEvents) -> Result<()> {
        let Some(first) = self.events.first() else { return Ok(()) };
        let elements: Vec<Value> = self.events.iter().map(batch_element).collect();
        let element_watchers = Rc::new(self.events.iter().map(|event| event.watchers.clone()).collect());
        let mut batch = Event {
            batch: Some(element_watchers),
            ..Event::new(first.id, Value::from(elements).into(), first.ingest_ns)
        };
        for event in self.events.drain(..) {
            batch.watchers.merge(&event.watchers);
        }
        out.push((Port::Out, Box::new(batch)));
        self.expires = false;
        Ok(())
    }

    fn needs_tick(&self) -> bool {
        self.timeout.is_some() && !self.events.is_empty()
    }
}

fn batch_element(event: &Event) -> Value<'static> {
    let (value, meta) = event.data.parts();
    literal!({"data": {
        "value": value.clone_static(),
        "meta": meta.clone_static(),
        "ingest_ns": event.ingest_ns,
        "kind": null,
        "is_batch": event.batch.is_some(),
    }})
}
