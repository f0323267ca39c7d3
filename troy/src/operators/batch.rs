//! `generic::batch`: many events as one, which sinks take apart again.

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
    /// Nanoseconds after the first event at which a batch leaves although it is not full.
    timeout: Option<u64>,
    #[serde(skip)]
    events: Vec<Event>,
    /// Whether one of them holds back a source.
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
        let age = self.events.first().map(|first| now.saturating_sub(first.ingest_ns));
        if age.zip(self.timeout.or(self.expires.then_some(MAX_AGE))).is_some_and(|(age, timeout)| age > timeout) {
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
        self.events.drain(..).for_each(|event| batch.watchers.merge(&event.watchers));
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
