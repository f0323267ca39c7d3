//! Decides what happens to an event that was not delivered. No other module makes this decision.
//!
//! ```text
//!   sink is closed ──▶ unfinished: the source replays it if it can; otherwise it is dropped
//!   tracked source ──▶ retries at this sink ──▶ the source's `err` port ──▶ dropped, if that is not connected
//!   other source   ──▶ the failure is reported to its sender if possible; otherwise it is dropped
//! ```

use super::ticket::Attempt;
use super::{BusyGuard, Delivery, Hub, Phase};
use crate::event::{Event, EventId, Outcome, Watchers};
use crate::log::log_line;
use crate::prelude::*;
use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tremor_common::time::nanotime;

/// The retry limit per event. With backoff the retries take 6.2 s, which is less than the stall timeout of a drain.
const MAX_RETRIES: u32 = 5;
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(200);
/// After this many consecutive events get a server error, the errors are treated as an outage of the server.
const OUTAGE_THRESHOLD_EVENTS: u64 = 3;
const OUTAGE_RETRY_DELAY: Duration = Duration::from_secs(3);
/// Sources wait while a sink has this many bytes scheduled for a retry.
pub(super) const MAX_RETRY_BYTES: usize = 1 << 20;

/// A failed delivery of an event to a sink, which the hub has yet to handle.
pub(super) struct DeliveryFailure {
    pub(super) attempt: Attempt,
    pub(super) error: Option<String>,
    /// Whether a retry cannot succeed.
    pub(super) is_permanent: bool,
}

/// A delivery that waits to be retried: its due time, the indexes of its sink and queue, and the delivery itself.
type ScheduledRetry = (Instant, (usize, usize), Delivery);

/// The failed deliveries that are waiting to be handled, retried or emitted as dead letters.
#[derive(Default)]
pub(super) struct Failures {
    pending: RefCell<Vec<DeliveryFailure>>,
    /// Events for the `err` port of the connector with the given index.
    dead_letters: RefCell<Vec<(usize, Box<Event>, BusyGuard)>>,
    retries: RefCell<Vec<ScheduledRetry>>,
    notify: Notify,
    /// The number of events that their sources must replay.
    pub(super) unfinished: Cell<u64>,
}

impl Failures {
    pub(super) fn push(&self, failure: DeliveryFailure) {
        self.pending.borrow_mut().push(failure);
        self.notify.notify_one();
    }
}

impl Attempt {
    pub(super) fn has_retries_left(&self) -> bool {
        self.event.is_some() && self.retries < MAX_RETRIES
    }
}

impl Hub {
    /// Runs forever, and handles delivery failures as they are reported.
    pub(crate) async fn handle_failures(&self) -> Infallible {
        loop {
            self.activity.failures.notify.notified().await;
            self.process_failures();
            tokio::task::yield_now().await;
        }
    }

    /// Handles all pending failures.
    pub(crate) fn process_failures(&self) {
        let failures = &self.activity.failures;
        for failure in failures.pending.take() {
            self.handle_failure(failure);
        }
        for (source, event, _busy) in failures.dead_letters.take() {
            let err = &self.connectors[source].err;
            err.events.update(|events| events + 1);
            match self.phase() {
                Phase::Closing => event.watchers.report(Outcome::Unfinished),
                _ => self.send(&err.links, event.watchers.vnode(), event),
            }
        }
    }

    /// Requeues the retries that are due. When the flow is closing, all are due.
    pub(super) fn requeue_due_retries(&self) {
        let now = Instant::now();
        let mut retries = self.activity.failures.retries.borrow_mut();
        let is_closing = self.phase() == Phase::Closing;
        for (_, (sink, queue), delivery) in retries.extract_if(.., |(due, ..)| is_closing || *due <= now) {
            self.connectors[sink].retry_bytes.update(|bytes| bytes - delivery.size);
            // If the queue rejects the delivery, dropping its ticket reports another failure.
            let _ = self.connectors[sink].queues[queue].push(delivery);
        }
    }

    fn handle_failure(&self, DeliveryFailure { mut attempt, error, is_permanent }: DeliveryFailure) {
        let sink = &self.connectors[attempt.sink];
        let is_outage = self.is_outage(&attempt);
        let is_last = is_permanent || !(is_outage || attempt.has_retries_left());
        if let Some(error) = &error
            && (is_last || attempt.retries == 0)
        {
            let suffix = if is_last { "" } else { "; the event will be retried" };
            log_line(format_args!("error: connector {}: {error}{suffix}", sink.name()));
        }
        let error = error.as_deref().unwrap_or("the event was not delivered");
        let dropped_events = match attempt.event.clone() {
            Some(event) if sink.queues[attempt.queue].is_closed() => self.leave_unfinished(&attempt, &event),
            Some(event) if !is_last => {
                let delay =
                    if is_outage { OUTAGE_RETRY_DELAY } else { INITIAL_RETRY_DELAY * 2_u32.pow(attempt.retries) };
                let due = Instant::now() + delay;
                attempt.retries = if is_outage { 1 } else { attempt.retries + 1 };
                let target = (attempt.sink, attempt.queue);
                let delivery = Delivery::with_attempt(event, attempt);
                sink.retry_bytes.update(|bytes| bytes + delivery.size);
                return self.activity.failures.retries.borrow_mut().push((due, target, delivery));
            }
            Some(event) => {
                let error = format!("connector {}: {error}", sink.name());
                event.elements().filter(|data| !self.send_dead_letter(&attempt.watchers, &error, *data)).count() as u64
            }
            None if attempt.watchers.is_recoverable() => 0,
            None => attempt.event_count,
        };
        sink.dropped.update(|dropped| dropped + dropped_events);
        self.activity.record_progress();
    }

    /// Whether the server is failing all events and giving up would lose this event's only copy. The event is then
    /// retried without limit. The sink is not marked as down, so that a later event can detect the server's recovery.
    fn is_outage(&self, Attempt { sink, watchers, .. }: &Attempt) -> bool {
        let has_err = |connector: usize| !self.connectors[connector].err.links.is_empty();
        self.connectors[*sink].server_errors.get() >= OUTAGE_THRESHOLD_EVENTS
            && !has_err(*sink)
            && (watchers.is_dead_letter || !watchers.positions().any(|position| has_err(position.ledger.source)))
            // A file in `read` mode still has its lines, and its flow must terminate.
            && watchers.positions().any(|position| position.expires)
    }

    /// Reports the event as unfinished. Returns the number of its elements that no source will replay.
    fn leave_unfinished(&self, attempt: &Attempt, event: &Event) -> u64 {
        attempt.watchers.report(Outcome::Unfinished);
        let elements = event.elements().zip(event.watchers_by_element());
        let dropped_events = elements
            .filter(|(_, watchers)| !watchers.is_recoverable() && !attempt.watchers.is_recoverable())
            .count() as u64;
        self.activity.failures.unfinished.update(|events| events + attempt.event_count - dropped_events);
        dropped_events
    }

    /// Emits a failed event through the `err` port of its tracked source. Returns false if no such port is connected,
    /// or if the event already is a dead letter.
    pub(super) fn send_dead_letter(&self, watchers: &Watchers, error: &str, (value, meta): (&Value, &Value)) -> bool {
        if watchers.is_dead_letter {
            return false;
        }
        let mut sources = watchers.positions().map(|position| position.ledger.source);
        let source = sources.find(|source| !self.connectors[*source].err.links.is_empty());
        let Some(source) = source else { return false };
        let name = self.connectors[source].name();
        let mut meta = meta.clone_static();
        meta.try_insert("error", error.to_owned());
        let value = literal!({"error": error.to_owned(), "event": value.clone_static(), "source": name});
        let mut event = Box::new(Event::new(EventId::default(), (value, meta).into(), nanotime()));
        event.watchers = watchers.without_operators();
        event.watchers.is_dead_letter = true;
        self.activity.failures.dead_letters.borrow_mut().push((source, event, self.busy_guard()));
        self.activity.failures.notify.notify_one();
        true
    }
}
