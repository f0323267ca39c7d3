//! An event on its way to one sink, and the ticket with which the sink says what became of it.

use super::Busy;
use super::failures::Failure;
use crate::event::{Event, Outcome, Watchers};
use std::mem::take;
use std::rc::Rc;
use std::time::Instant;

#[derive(Clone)]
pub(crate) struct Delivery {
    pub(crate) event: Rc<Event>,
    pub(crate) ticket: Ticket,
    pub(super) size: usize,
}

/// If it is dropped without a verdict, the event has failed.
#[derive(Clone)]
pub(crate) struct Ticket(Option<Attempt>);

#[derive(Clone)]
pub(super) struct Attempt {
    pub(super) sink: usize,
    pub(super) queue: usize,
    pub(super) watchers: Watchers,
    /// Kept for repeats, if its source is tracked.
    pub(super) event: Option<Rc<Event>>,
    /// More than one for a batch.
    pub(super) events: u64,
    pub(super) repeats: u32,
    /// When the sink took the event; measured only if there is a watcher.
    taken: Option<Instant>,
    busy: Busy,
}

impl Delivery {
    pub(super) fn new(event: Box<Event>, sink: usize, queue: usize, busy: Busy) -> Self {
        let events = if event.batch.is_some() { event.elements().count() as u64 } else { 1 };
        let (watchers, event) = (event.watchers.clone(), Rc::<Event>::from(event));
        let kept = watchers.is_tracked().then(|| event.clone());
        Self::of(event, Attempt { sink, queue, watchers, event: kept, events, repeats: 0, taken: None, busy })
    }

    pub(super) fn of(event: Rc<Event>, attempt: Attempt) -> Self {
        Self { size: event.size(), event, ticket: Ticket(Some(attempt)) }
    }

    /// One delivery for each event in a batch, for a sink in which they succeed or fail one by one.
    pub(crate) fn unbatch(mut self) -> Vec<Self> {
        let Some(whole) = self.ticket.0.take_if(|_| self.event.batch.is_some()) else { return vec![self] };
        let each = self.event.elements().zip(self.event.watchers_by_element()).map(|((value, meta), watchers)| {
            let data = (value.clone_static(), meta.clone_static()).into();
            let event = Rc::new(Event { watchers, ..Event::new(self.event.id, data, self.event.ingest_ns) });
            let kept = whole.event.as_ref().map(|_| event.clone());
            Self::of(event, Attempt { event: kept, events: 1, ..whole.clone() })
        });
        each.collect()
    }
}

impl Ticket {
    /// The peer has the event.
    pub(crate) fn ack(mut self) {
        if let Some(Attempt { watchers, taken, busy, .. }) = self.0.take() {
            busy.0.advance();
            watchers.report(Outcome::Ack(taken.map(|at| at.elapsed()).unwrap_or_default()));
        }
    }

    /// The peer has failed on this event. It is repeated if its source is tracked.
    pub(crate) fn fail(mut self, error: &anyhow::Error) {
        self.hand_back(|attempt| Failure { attempt, error: Some(format!("{error:#}")), is_final: false });
    }

    /// The event can never be delivered, so it is not repeated.
    pub(crate) fn refuse(mut self, error: &anyhow::Error) {
        self.hand_back(|attempt| Failure { attempt, error: Some(format!("{error:#}")), is_final: true });
    }

    /// The event has failed, and the sink has said so through its own `err`. It is neither repeated nor lost.
    pub(crate) fn divert(mut self) {
        if let Some(Attempt { watchers, busy, .. }) = self.0.take() {
            busy.0.advance();
            watchers.report(Outcome::Fail);
        }
    }

    /// Whether [`Self::fail`] would lead to a repeat.
    pub(crate) fn has_repeats_left(&self) -> bool {
        self.0.as_ref().is_some_and(Attempt::has_repeats_left)
    }

    pub(crate) fn is_repeat(&self) -> bool {
        self.0.as_ref().is_some_and(|attempt| attempt.repeats > 0)
    }

    pub(super) fn start_clock(&mut self) {
        if let Some(attempt) = self.0.as_mut().filter(|attempt| !attempt.watchers.is_empty()) {
            attempt.taken = Some(Instant::now());
        }
    }

    pub(super) fn wake_sources(&self) {
        self.0.iter().for_each(|attempt| attempt.busy.0.changed.notify_waiters());
    }

    /// A ticket can be dropped while a pipeline runs, so the hub deals with it later.
    fn hand_back(&mut self, failure: impl FnOnce(Attempt) -> Failure) {
        if let Some(attempt) = take(&mut self.0) {
            attempt.watchers.report(Outcome::Fail);
            attempt.busy.0.clone().failures.push(failure(attempt));
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.0.is_some() {
            self.hand_back(|attempt| Failure { attempt, error: None, is_final: false });
        }
    }
}
