//! `generic::batch`: combines events into one batch event, which sinks split again.

use super::{Drain, Emitted, MAX_AGE, Operator};
use crate::event::{Event, Port};
use crate::prelude::*;
use serde::Deserialize;
use std::num::NonZeroUsize;
use std::rc::Rc;
use tremor_script::Result;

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
    fn on_event(&mut self, _: &Port, event: Box<Event>, out: &mut Emitted) -> Result<()> {
        let now = event.ingest_ns;
        self.expires |= event.watchers.expires();
        self.events.push(*event);
        if self.events.len() >= self.count.get() {
            self.on_drain(Drain::Flush, out)?;
        }
        self.on_tick(now, out)
    }

    fn on_tick(&mut self, now: u64, out: &mut Emitted) -> Result<()> {
        let Some(first) = self.events.first() else { return Ok(()) };
        let age = now.saturating_sub(first.ingest_ns);
        let timeout = self.timeout.or(self.expires.then_some(MAX_AGE));
        if timeout.is_some_and(|timeout| age > timeout) {
            self.on_drain(Drain::Flush, out)?;
        }
        Ok(())
    }

    fn on_drain(&mut self, _: Drain, out: &mut Emitted) -> Result<()> {
        let Some(first) = self.events.first() else { return Ok(()) };
        let elements: Vec<Value> = self.events.iter().map(element).collect();
        let each = Rc::new(self.events.iter().map(|event| event.watchers.clone()).collect());
        let mut batch =
            Event { batch: Some(each), ..Event::new(first.id, Value::from(elements).into(), first.ingest_ns) };
        for event in self.events.drain(..) {
            batch.watchers.merge(&event.watchers);
        }
        out.push((Port::Out, Box::new(batch)));
        self.expires = false;
        Ok(())
    }

    fn awaits_tick(&self) -> bool {
        self.timeout.is_some() && !self.events.is_empty()
    }
}

fn element(event: &Event) -> Value<'static> {
    let (value, meta) = event.data.parts();
    literal!({"data": {
        "value": value.clone_static(),
        "meta": meta.clone_static(),
        "ingest_ns": event.ingest_ns,
        "kind": null,
        "is_batch": event.batch.is_some(),
    }})
}
