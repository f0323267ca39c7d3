//! `generic::batch`: combines events into one batch event, which sinks split again.

use super::recovery::{Admission, Contents, Recoverable, Recovery};
use super::window::next_multiple;
use super::{DEFAULT_MAX_AGE_NS, DrainMode, EmittedEvents, Operator, TICK_INTERVAL_NS};
use crate::event::{Event, Port, Trace};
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
    /// Only in a vnode.
    #[serde(skip)]
    recovery: Option<Recovery>,
    #[serde(skip)]
    contents: Option<Contents>,
    /// Whether the batch was delivered before the last checkpoint.
    #[serde(skip)]
    is_repeat: bool,
    /// The time of the last event or tick.
    #[serde(skip)]
    now_ns: u64,
}

impl Batch {
    fn flush_if_expired(&mut self, now: u64, out: &mut EmittedEvents) {
        let timeout = self.timeout.or(self.expires.then_some(DEFAULT_MAX_AGE_NS));
        if self
            .events
            .first()
            .zip(timeout)
            .is_some_and(|(first, timeout)| now.saturating_sub(first.time_ns()) > timeout)
        {
            self.flush(out);
        }
    }

    fn flush(&mut self, out: &mut EmittedEvents) {
        let Some(first) = self.events.first() else { return };
        let elements: Vec<Value> = self.events.iter().map(batch_element).collect();
        let mut batch = Event::new(first.id, Value::from(elements).into(), first.ingest_ns);
        let closed = self.recovery.as_mut().zip(self.contents.take());
        let trace = closed.map(|(recovery, contents)| recovery.close(contents, None, self.now_ns, self.is_repeat));
        let element_watchers = self.events.drain(..).map(|Event { mut watchers, .. }| {
            batch.watchers.merge(&watchers);
            // A sink replies to each element.
            watchers.trace = trace.zip(watchers.trace).map(|(batch, own)| Trace { id: own.id, ..batch });
            watchers
        });
        batch.batch = Some(Rc::new(element_watchers.collect()));
        batch.watchers.trace = trace;
        out.push((Port::Out, Box::new(batch)));
        self.expires = false;
    }
}

impl Operator for Batch {
    fn on_event(&mut self, _: &Port, event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        self.now_ns = event.time_ns();
        if let Some((recovery, trace)) = self.recovery.as_mut().zip(event.watchers.trace) {
            let id = recovery.next_step(&trace);
            match recovery.admit(&trace, id, self.contents.map(|_| self.is_repeat)) {
                Admission::Skip => return Ok(()),
                Admission::Join => {}
                Admission::Begin { is_repeat } => {
                    self.flush(out);
                    self.is_repeat = is_repeat;
                }
            }
            Contents::extend(&mut self.contents, Contents::of(id, trace.time_ns));
        }
        self.expires |= event.watchers.has_max_age();
        self.events.push(*event);
        if self.events.len() >= self.count.get() {
            self.flush(out);
        }
        self.flush_if_expired(self.now_ns, out);
        Ok(())
    }

    fn on_tick(&mut self, now: u64, out: &mut EmittedEvents) -> Result<()> {
        // A later window must count the batch before the tick.
        self.now_ns = now.saturating_sub(1);
        self.flush_if_expired(now, out);
        Ok(())
    }

    fn on_drain(&mut self, mode: DrainMode, out: &mut EmittedEvents) -> Result<()> {
        if mode != DrainMode::Repeats || self.is_repeat {
            self.flush(out);
        }
        Ok(())
    }

    fn needs_tick(&self) -> bool {
        self.timeout.is_some() && !self.events.is_empty()
    }

    fn as_recoverable(&mut self) -> Option<&mut dyn Recoverable> {
        Some(self)
    }
}

impl Recoverable for Batch {
    fn kind(&self) -> String {
        "generic::batch".to_owned()
    }

    fn attach(&mut self, recovery: Recovery) {
        self.recovery = Some(recovery);
    }

    fn recovery(&mut self) -> &mut Recovery {
        self.recovery.get_or_insert_default()
    }

    fn deadline(&self, now: u64) -> u64 {
        let opened_ns = self.contents.map_or(now, |contents| contents.opened_ns);
        next_multiple(now.max(opened_ns.saturating_add(self.timeout.unwrap_or(DEFAULT_MAX_AGE_NS))), TICK_INTERVAL_NS)
    }

    fn is_open(&self) -> bool {
        self.contents.is_some()
    }

    fn open_groups(&self) -> Vec<Contents> {
        self.contents.into_iter().collect()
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
