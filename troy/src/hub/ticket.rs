//! An event that is queued for one sink, and the ticket through which the sink reports the outcome.

use super::BusyGuard;
use super::failures::DeliveryFailure;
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
    pub(super) size: usize,
}

/// The handle with which a sink acknowledges or fails an event. Dropping it unused fails the event.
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
    /// The event, retained for retries if its source can replay it.
    pub(super) event: Option<Rc<Event>>,
    /// The number of events, which is greater than one for a batch.
    pub(super) event_count: u64,
    pub(super) retries: u32,
    /// When the sink dequeued the event. Recorded only if the event has a watcher.
    dequeued_at: Option<Instant>,
    /// Keeps the flow running until the delivery has finished.
    busy: BusyGuard,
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
                retries: 0,
                dequeued_at: None,
                busy,
            },
        )
    }

    pub(super) fn with_attempt(event: Rc<Event>, attempt: Attempt) -> Self {
        Self { size: event.size(), event, ticket: Ticket(Some(attempt)) }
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
        if let Some(Attempt { watchers, dequeued_at, busy, .. }) = self.0.take() {
            busy.0.record_progress();
            watchers.report(Outcome::Ack(dequeued_at.map(|at| at.elapsed()).unwrap_or_default()));
        }
    }

    /// Reports that the delivery failed. The event is retried if its source is tracked.
    pub(crate) fn fail(mut self, error: &anyhow::Error) {
        self.report_failure(|attempt| DeliveryFailure {
            attempt,
            error: Some(format!("{error:#}")),
            is_permanent: false,
        });
    }

    /// Reports a permanent failure. The event is not retried.
    pub(crate) fn reject(mut self, error: &anyhow::Error) {
        self.report_failure(|attempt| DeliveryFailure {
            attempt,
            error: Some(format!("{error:#}")),
            is_permanent: true,
        });
    }

    /// Reports a failure that the sink has emitted through its own `err` port. The event is not retried, and does not
    /// count as dropped.
    pub(crate) fn divert(mut self) {
        if let Some(Attempt { watchers, busy, .. }) = self.0.take() {
            busy.0.record_progress();
            watchers.report(Outcome::Fail);
        }
    }

    /// Whether [`Self::fail`] would cause a retry.
    pub(crate) fn has_retries_left(&self) -> bool {
        self.0.as_ref().is_some_and(Attempt::has_retries_left)
    }

    /// Whether an earlier attempt to deliver this event has failed.
    pub(crate) fn is_retry(&self) -> bool {
        self.0.as_ref().is_some_and(|attempt| attempt.retries > 0)
    }

    /// Records the dequeue time, from which the delivery latency is measured.
    pub(super) fn record_dequeue_time(&mut self) {
        if let Some(attempt) = self.0.as_mut().filter(|attempt| !attempt.watchers.is_empty()) {
            attempt.dequeued_at = Some(Instant::now());
        }
    }

    /// Wakes the sources that are waiting for queue capacity.
    pub(super) fn wake_sources(&self) {
        if let Some(attempt) = &self.0 {
            attempt.busy.0.changed.notify_waiters();
        }
    }

    /// Queues the failure for the hub to handle later, because a ticket can be dropped while a pipeline is running.
    fn report_failure(&mut self, failure: impl FnOnce(Attempt) -> DeliveryFailure) {
        if let Some(attempt) = take(&mut self.0) {
            attempt.watchers.report(Outcome::Fail);
            attempt.busy.0.clone().failures.push(failure(attempt));
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.0.is_some() {
            self.report_failure(|attempt| DeliveryFailure { attempt, error: None, is_permanent: false });
        }
    }
}
