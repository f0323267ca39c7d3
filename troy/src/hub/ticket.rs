//! An event that is queued for one sink, and the ticket through which the sink reports the outcome.

use super::BusyGuard;
use super::failures::{DeliveryFailure, FailureKind};
use super::refusals::{Durability, History};
use crate::event::{Event, Outcome, Watchers};
use std::mem::take;
use std::rc::Rc;
use std::time::Instant;

/// An event that is queued for a sink, with the ticket through which the sink reports the outcome.
#[derive(Clone)]
pub(crate) struct Delivery {
    pub(crate) event: Rc<Event>,
    pub(crate) ticket: Ticket,
    /// The event's approximate memory usage in bytes.
    pub(crate) size: usize,
}

/// The handle with which a sink reports the outcome of a delivery. Dropping it unused fails the event.
///
/// | outcome | the sink calls |
/// |---|---|
/// | the peer has accepted the event | [`Ticket::ack`] |
/// | the event is invalid | [`Ticket::reject`] |
/// | the peer has refused it, and might refuse any event | [`Delivery::refuse`] |
/// | the peer seems unavailable, but the event may be the cause | [`Delivery::suspect`] |
/// | the peer is unavailable | [`super::Retry::back_off`], and keeps or requeues the delivery |
#[derive(Clone)]
pub(crate) struct Ticket(Option<Attempt>);

/// The state of one event's delivery to one sink, which persists across retries.
#[derive(Clone)]
pub(super) struct Attempt {
    /// The index of the sink connector in the hub.
    pub(super) sink: usize,
    /// The index of the sink's input queue.
    pub(super) queue: usize,
    pub(super) watchers: Watchers,
    /// The event, retained for retries if its source can replay it or the peer has refused it.
    pub(super) event: Option<Rc<Event>>,
    /// The number of events, which is greater than one for a batch.
    pub(super) event_count: u64,
    /// Orders the attempts at one sink. It is assigned each time that the event is dequeued.
    pub(super) sequence: u64,
    /// `None` until an attempt has failed.
    pub(super) history: Option<Box<History>>,
    /// When the sink dequeued the event. Recorded only if the event has a watcher.
    dequeued_at: Option<Instant>,
    /// Keeps the flow running until the delivery has finished.
    pub(super) busy: BusyGuard,
}

impl Attempt {
    pub(super) fn durability(&self) -> Durability {
        if self.watchers.has_max_age() {
            Durability::Backlog
        } else if self.watchers.is_tracked() {
            Durability::Finite
        } else {
            Durability::Volatile
        }
    }

    /// Whether the event is retried if the peer refuses this attempt. A sender that learns of the failure retries by
    /// itself.
    pub(super) fn has_retries_left(&self) -> bool {
        let has_waiting_sender = !self.watchers.is_tracked() && self.watchers.is_recoverable();
        !has_waiting_sender && !self.history.as_ref().is_some_and(|history| history.is_last_attempt)
    }
}

impl Delivery {
    pub(super) fn new(event: Box<Event>, sink: usize, queue: usize, busy: BusyGuard) -> Self {
        let events = if event.batch.is_some() { event.elements().count() as u64 } else { 1 };
        let watchers = event.watchers.clone();
        let event = Rc::<Event>::from(event);
        let retained = if watchers.is_tracked() { Some(event.clone()) } else { None };
        Self::with_attempt(
            event,
            Attempt {
                sink,
                queue,
                watchers,
                event: retained,
                event_count: events,
                sequence: 0,
                history: None,
                dequeued_at: None,
                busy,
            },
        )
    }

    pub(super) fn with_attempt(event: Rc<Event>, attempt: Attempt) -> Self {
        Self { size: event.size(), event, ticket: Ticket(Some(attempt)) }
    }

    /// Reports that the peer did not accept the event, for a reason that may apply to all events. The hub retries it.
    pub(crate) fn refuse(self, error: &anyhow::Error) {
        self.request_retry(FailureKind::Refused, error);
    }

    /// Like [`Self::refuse`], for a failure that usually is an outage, such as a timeout or a disconnect. The event
    /// fails only if the peer accepts others, even at the end of a finite input.
    pub(crate) fn suspect(self, error: &anyhow::Error) {
        self.request_retry(FailureKind::Suspected, error);
    }

    fn request_retry(mut self, kind: FailureKind, error: &anyhow::Error) {
        if let Some(attempt) = &mut self.ticket.0 {
            attempt.event = Some(self.event);
        }
        self.ticket.report_failure(kind, Some(error));
    }

    /// Splits a batch into one delivery per event, for sinks in which events succeed or fail individually.
    pub(crate) fn unbatch(mut self) -> Vec<Self> {
        if self.event.batch.is_none() {
            return vec![self];
        }
        let Some(batch_attempt) = self.ticket.0.take() else { return vec![self] };
        let deliveries =
            self.event.elements().zip(self.event.watchers_by_element()).map(|((value, meta), watchers)| {
                let data = (value.clone_static(), meta.clone_static()).into();
                let event = Rc::new(Event { watchers, ..Event::new(self.event.id, data, self.event.ingest_ns) });
                let retained = batch_attempt.event.as_ref().map(|_| event.clone());
                Self::with_attempt(event, Attempt { event: retained, event_count: 1, ..batch_attempt.clone() })
            });
        deliveries.collect()
    }
}

impl Ticket {
    /// Reports that the peer has received the event.
    pub(crate) fn ack(mut self) {
        if let Some(Attempt { watchers, dequeued_at, busy, sequence, .. }) = self.0.take() {
            busy.record_progress();
            busy.health.newest_accepted.update(|newest| newest.max(sequence));
            watchers.report(Outcome::Ack(dequeued_at.map(|at| at.elapsed()).unwrap_or_default()));
        }
    }

    /// Reports that the event is invalid. It is not retried.
    pub(crate) fn reject(mut self, error: &anyhow::Error) {
        self.report_failure(FailureKind::Invalid, Some(error));
    }

    /// Reports a failure that the sink has emitted through its own `err` port. The event is not retried, and does not
    /// count as dropped.
    pub(crate) fn divert(mut self) {
        if let Some(Attempt { watchers, busy, .. }) = self.0.take() {
            busy.record_progress();
            watchers.report(Outcome::Fail);
        }
    }

    /// Whether [`Delivery::refuse`] would cause a retry.
    pub(crate) fn has_retries_left(&self) -> bool {
        self.0.as_ref().is_some_and(Attempt::has_retries_left)
    }

    /// Whether an earlier attempt to deliver this event has failed.
    pub(crate) fn is_retry(&self) -> bool {
        self.0.as_ref().is_some_and(|attempt| attempt.history.is_some())
    }

    /// Whether the event's source has moved to another position, so that the event no longer needs to be delivered.
    pub(crate) fn is_skipped(&self) -> bool {
        self.0.as_ref().is_some_and(|attempt| attempt.watchers.is_skipped())
    }

    /// Numbers the attempt, and records the time from which the delivery latency is measured.
    pub(super) fn start_attempt(&mut self) {
        let Some(attempt) = &mut self.0 else { return };
        attempt.sequence = attempt.busy.health.attempts.get() + 1;
        attempt.busy.health.attempts.set(attempt.sequence);
        if !attempt.watchers.is_empty() {
            attempt.dequeued_at = Some(Instant::now());
        }
    }

    pub(super) fn attempt_mut(&mut self) -> Option<&mut Attempt> {
        self.0.as_mut()
    }

    pub(super) fn durability(&self) -> Durability {
        self.0.as_ref().map_or(Durability::Volatile, Attempt::durability)
    }

    /// Wakes the sources that are waiting for queue capacity.
    pub(super) fn wake_sources(&self) {
        if let Some(attempt) = &self.0 {
            attempt.busy.activity.changed.notify_waiters();
        }
    }

    /// Queues the failure for the hub to handle later, because a ticket can be dropped while a pipeline is running.
    fn report_failure(&mut self, kind: FailureKind, error: Option<&anyhow::Error>) {
        if let Some(attempt) = take(&mut self.0) {
            attempt.watchers.report(Outcome::Fail);
            let activity = attempt.busy.activity.clone();
            activity.failures.push(DeliveryFailure { attempt, kind, error: error.map(|error| format!("{error:#}")) });
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.0.is_some() {
            self.report_failure(FailureKind::Abandoned, None);
        }
    }
}
