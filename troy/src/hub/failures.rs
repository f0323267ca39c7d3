//! Decides what happens to an event that was not delivered. Connectors only report what the peer did.
//!
//! ```text
//!   sink is closed ──▶ unfinished: the source replays it if it can; otherwise it is dropped
//!   refused ─────────▶ retried, until it is delivered or `refusals` blames it ──┐
//!   invalid ────────────────────────────────────────────────────────────────────┤
//!   its waiting sender is told, or it leaves through `err`, or it is dropped ◀──┘
//! ```

use super::health::Work;
use super::ticket::Attempt;
use super::{BusyGuard, Context, Delivery, Hub, Phase};
use crate::event::{Event, EventId, Outcome, Watchers};
use crate::log::log_line;
use crate::prelude::*;
use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tremor_common::time::nanotime;

/// The retry limit per event. With backoff the retries take 6.2 s, which is less than the stall timeout of a drain.
pub(super) const MAX_RETRIES: u32 = 5;
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why a delivery failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The event cannot be encoded, or the peer has named it as invalid.
    Invalid,
    /// The peer did not accept the event, and either of them may be at fault.
    Refused,
    /// The peer seems unavailable, but the event may be the cause.
    Suspected,
    /// The sink dropped the ticket, for example because the connection that the event was addressed to has closed.
    Abandoned,
}

/// A failed delivery of an event to a sink, which the hub has yet to handle.
pub(super) struct DeliveryFailure {
    pub(super) attempt: Attempt,
    pub(super) kind: FailureKind,
    pub(super) error: Option<String>,
}

/// The failed deliveries that are waiting to be handled or emitted as dead letters.
#[derive(Default)]
pub(super) struct Failures {
    pending: RefCell<Vec<DeliveryFailure>>,
    /// Events for the `err` port of the connector with the given index.
    dead_letters: RefCell<Vec<(usize, Box<Event>, BusyGuard)>>,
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

/// The delay before a retry. It doubles with each earlier retry, up to 3.2 s.
pub(super) fn retry_delay(earlier_retries: u32) -> Duration {
    INITIAL_RETRY_DELAY * 2_u32.pow(earlier_retries.min(MAX_RETRIES - 1))
}

impl Hub {
    /// Runs forever, and handles delivery failures as they are reported.
    pub(crate) async fn handle_failures(&self) -> ! {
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

    fn handle_failure(&self, DeliveryFailure { mut attempt, kind, error }: DeliveryFailure) {
        let sink = &self.connectors[attempt.sink];
        if attempt.watchers.is_skipped() {
            sink.refusals.forget(attempt.history.as_deref());
            attempt.watchers.report(Outcome::Unfinished);
            return attempt.busy.record_progress();
        }
        let is_closed = sink.queues[attempt.queue].is_closed();
        let should_retry = kind != FailureKind::Invalid && !is_closed && attempt.has_retries_left();
        if should_retry && let Some(event) = attempt.event.clone() {
            let sequence = attempt.sequence;
            let history = attempt.history.get_or_insert_default();
            history.failures += 1;
            history.is_only_suspected = kind == FailureKind::Suspected;
            if matches!(kind, FailureKind::Refused | FailureKind::Suspected) {
                history.first_refused.get_or_insert(sequence);
            }
            let history = history.clone();
            if let Some(error) = error {
                Context::new(self, attempt.sink).report_outage(error, "the event will be retried");
            }
            sink.refusals.hold(Delivery::with_attempt(event, attempt), &history, sink.health.newest_accepted.get());
            return sink.update_throttle(Instant::now());
        }
        if let Some(error) = &error {
            log_line(format_args!("error: connector {}: {error}", sink.name()));
        }
        sink.refusals.forget(attempt.history.as_deref());
        let default_error =
            if is_closed { "the sink closed before the delivery" } else { "the event was not delivered" };
        let error = error.as_deref().unwrap_or(default_error);
        let dropped_events = match &attempt.event {
            Some(event) if attempt.watchers.is_tracked() && is_closed => self.leave_unfinished(&attempt, event),
            Some(event) if attempt.watchers.is_tracked() => {
                let error = format!("connector {}: {error}", sink.name());
                event.elements().filter(|data| !self.send_dead_letter(&attempt.watchers, &error, *data)).count() as u64
            }
            _ if attempt.watchers.is_recoverable() => 0,
            _ => attempt.event_count,
        };
        sink.record_loss(dropped_events, error);
        attempt.busy.record_progress();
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
        let error = crate::log::redact(error);
        let mut meta = meta.clone_static();
        meta.try_insert("error", error.clone());
        let value = literal!({"error": error, "event": value.clone_static(), "source": name});
        let mut event = Box::new(Event::new(EventId::default(), (value, meta).into(), nanotime()));
        event.watchers = watchers.without_operators();
        event.watchers.is_dead_letter = true;
        if let Some(outputs) = watchers.vnode().and_then(|vnode| self.outputs_of(vnode)) {
            outputs.track(self, &mut event.watchers, true);
        }
        self.activity.failures.dead_letters.borrow_mut().push((source, event, self.busy_guard(source, Work::Routing)));
        self.activity.failures.notify.notify_one();
        true
    }
}
