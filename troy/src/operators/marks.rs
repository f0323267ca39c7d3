//! Operators that annotate each event: `generic::counter` and `debug::history`.

use super::{EmittedEvents, Operator};
use crate::event::{Event, Port};
use crate::prelude::*;
use serde::Deserialize;
use std::mem::take;
use tremor_script::Result;

/// Wraps each event as `{"count": N, "event": …}`.
#[derive(Deserialize)]
pub(super) struct Counter {
    #[serde(skip)]
    count: u64,
}

impl Operator for Counter {
    fn on_event(&mut self, _: &Port, mut event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        self.count += 1;
        event.data.rent_mut(|data| {
            let value = data.value_mut();
            *value = literal!({"count": self.count, "event": take(value)});
        });
        out.push((Port::Out, event));
        Ok(())
    }
}

/// Appends `op` and the event's id to the list `name` in the metadata.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct History {
    /// The label that is recorded with each event's id.
    op: String,
    /// The metadata field that holds the history list.
    name: String,
}

impl Operator for History {
    fn on_event(&mut self, _: &Port, mut event: Box<Event>, out: &mut EmittedEvents) -> Result<()> {
        let step = format!("evt: {}({})", self.op, event.id);
        event.data.rent_mut(|data| {
            let meta = data.parts_mut().1;
            let mut steps = meta.get_array(self.name.as_str()).cloned().unwrap_or_default();
            steps.push(step.into());
            meta.try_insert(self.name.clone(), steps);
        });
        out.push((Port::Out, event));
        Ok(())
    }
}
