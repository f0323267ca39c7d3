//! What becomes of an event that was not delivered. This is the only place that decides it.
//!
//! ```text
//!   sink is closed ──▶ unfinished: the source reads it again, or else it is dropped
//!   tracked source ──▶ repeats at this sink ──▶ the source's `err` ──▶ dropped, if that is not connected
//!   other source   ──▶ its sender is told, or else it is dropped
//! ```

use super::ticket::Attempt;
use super::{Busy, Delivery, Hub, Phase};
use crate::event::{Event, EventId, Outcome, Watchers};
use crate::log::say;
use crate::prelude::*;
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tremor_common::time::nanotime;

/// With doubling pauses these take 6.2 s: less than a stop waits for progress.
const REPEATS: u32 = 5;
const FIRST_PAUSE: Duration = Duration::from_millis(200);
/// After so many events in a row have met a server error, the server is to blame and not the events.
const OUTAGE_EVENTS: u64 = 3;
const OUTAGE_PAUSE: Duration = Duration::from_secs(3);
/// Sources wait while so many bytes wait for a repeat at their sink.
pub(super) const REPEAT_BYTES: usize = 1 << 20;

pub(super) struct Failure {
    pub(super) attempt: Attempt,
    pub(super) error: Option<String>,
    pub(super) is_final: bool,
}

/// When it is due, and at which queue of which sink.
type DueRepeat = (Instant, (usize, usize), Delivery);

#[derive(Default)]
pub(super) struct Failures {
    new: RefCell<Vec<Failure>>,
    /// For the `err` of the connector with this index.
    dead_letters: RefCell<Vec<(usize, Box<Event>, Busy)>>,
    repeats: RefCell<Vec<DueRepeat>>,
    arrived: Notify,
    /// Events that their sources must read again.
    pub(super) unfinished: Cell<u64>,
}

impl Failures {
    pub(super) fn push(&self, failure: Failure) {
        self.new.borrow_mut().push(failure);
        self.arrived.notify_one();
    }
}

impl Attempt {
    pub(super) fn has_repeats_left(&self) -> bool {
        self.event.is_some() && self.repeats < REPEATS
    }
}

impl Hub {
    pub(crate) async fn handle_failures(&self) -> Infallible {
        loop {
            self.activity.failures.arrived.notified().await;
            self.settle();
            tokio::task::yield_now().await;
        }
    }

    /// Decides on all failures so far.
    pub(crate) fn settle(&self) {
        let failures = &self.activity.failures;
        failures.new.take().into_iter().for_each(|failure| self.decide(failure));
        for (source, event, _busy) in failures.dead_letters.take() {
            let err = &self.connectors[source].err;
            err.events.update(|events| events + 1);
            match self.phase() {
                Phase::Closing => event.watchers.report(Outcome::Unfinished),
                _ => self.send(&err.links, event.watchers.vnode(), event),
            }
        }
    }

    /// Queues the repeats that are due. When the flow closes, all are.
    pub(super) fn repeat(&self) {
        let (now, mut repeats) = (Instant::now(), self.activity.failures.repeats.borrow_mut());
        let is_closing = self.phase() == Phase::Closing;
        for (_, (sink, queue), delivery) in repeats.extract_if(.., |(due, ..)| is_closing || *due <= now) {
            self.connectors[sink].repeat_bytes.update(|bytes| bytes - delivery.size);
            // A queue that refuses it drops its ticket, which brings it back here.
            let _ = self.connectors[sink].queues[queue].push(delivery);
        }
    }

    fn decide(&self, Failure { mut attempt, error, is_final }: Failure) {
        let sink = &self.connectors[attempt.sink];
        let is_outage = self.waits_out_errors(&attempt);
        let is_last = is_final || !(is_outage || attempt.has_repeats_left());
        if let Some(error) = error.as_ref().filter(|_| is_last || attempt.repeats == 0) {
            let next = if is_last { "" } else { "; the event will be repeated" };
            say(format_args!("error: connector {}: {error}{next}", sink.name()));
        }
        let error = error.as_deref().unwrap_or("the event was not delivered");
        let lost = match attempt.event.clone() {
            Some(event) if sink.queues[attempt.queue].is_closed() => self.leave_unfinished(&attempt, &event),
            Some(event) if !is_last => {
                let pause = if is_outage { OUTAGE_PAUSE } else { FIRST_PAUSE * 2_u32.pow(attempt.repeats) };
                let due = Instant::now() + pause;
                attempt.repeats = if is_outage { 1 } else { attempt.repeats + 1 };
                let (place, delivery) = ((attempt.sink, attempt.queue), Delivery::of(event, attempt));
                sink.repeat_bytes.update(|bytes| bytes + delivery.size);
                return self.activity.failures.repeats.borrow_mut().push((due, place, delivery));
            }
            Some(event) => {
                let error = format!("connector {}: {error}", sink.name());
                event.elements().filter(|data| !self.dead_letter(&attempt.watchers, &error, *data)).count() as u64
            }
            None if attempt.watchers.is_protected() => 0,
            None => attempt.events,
        };
        sink.dropped.update(|dropped| dropped + lost);
        self.activity.advance();
    }

    /// Whether a server that fails everything would cost this event's only copy. It then keeps its repeats. The sink
    /// is not marked as down, so that a later event can show that the server works.
    fn waits_out_errors(&self, Attempt { sink, watchers, .. }: &Attempt) -> bool {
        let has_err = |connector: usize| !self.connectors[connector].err.links.is_empty();
        self.connectors[*sink].server_errors.get() >= OUTAGE_EVENTS
            && !has_err(*sink)
            && (watchers.is_dead_letter || !watchers.positions().any(|position| has_err(position.ledger.source)))
            // A file that is read to its end keeps its lines, and its flow must end.
            && watchers.positions().any(|position| position.expires)
    }

    /// Returns how many of its events no source will read again.
    fn leave_unfinished(&self, attempt: &Attempt, event: &Event) -> u64 {
        attempt.watchers.report(Outcome::Unfinished);
        let each = event.elements().zip(event.watchers_by_element());
        let lost = each.filter(|(_, own)| !own.is_protected() && !attempt.watchers.is_protected()).count() as u64;
        self.activity.failures.unfinished.update(|events| events + attempt.events - lost);
        lost
    }

    /// Sends a failed event through the `err` of its tracked source. False if there is no such way.
    pub(super) fn dead_letter(&self, watchers: &Watchers, error: &str, (value, meta): (&Value, &Value)) -> bool {
        let mut sources = watchers.positions().map(|position| position.ledger.source);
        let source = sources.find(|source| !self.connectors[*source].err.links.is_empty());
        let Some(source) = source.filter(|_| !watchers.is_dead_letter) else { return false };
        let (name, mut meta) = (self.connectors[source].name(), meta.clone_static());
        meta.try_insert("error", error.to_owned());
        let value = literal!({"error": error.to_owned(), "event": value.clone_static(), "source": name});
        let mut event = Box::new(Event::new(EventId::default(), (value, meta).into(), nanotime()));
        event.watchers = watchers.of_sources();
        event.watchers.is_dead_letter = true;
        self.activity.failures.dead_letters.borrow_mut().push((source, event, self.busy()));
        self.activity.failures.arrived.notify_one();
        true
    }
}
