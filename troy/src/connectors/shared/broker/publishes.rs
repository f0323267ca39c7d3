//! The messages that a sink has published on one connection, and whose outcome is not yet known.

use crate::connectors::shared::net::WRITE_TIMEOUT;
use crate::hub::{Context, Delivery, InFlight, SentBytes, StallTimer, Traffic};
use anyhow::anyhow;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A message counts as lost between one and two of these intervals after the broker has responded to a later one.
const OVERTAKEN_INTERVAL: Duration = Duration::from_secs(15);
/// A tunnel or proxy can acknowledge a large message long before the broker has it. That part of the transfer is
/// invisible, so it is assumed to reach at least this many bytes per second.
const MIN_HIDDEN_RATE: f64 = 8192.0;
/// A full window takes new messages once this many have left it, or a quarter if that is fewer.
const MAX_REFILL_MESSAGES: usize = 16;
/// How often the socket's send queue is read while unconfirmed messages are in flight.
pub(crate) const SEND_QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The published messages in flight, oldest first. Dropping this returns their events to the front of the queue.
pub(crate) struct Publishes<'a, T> {
    pub(crate) in_flight: InFlight<'a, Published<T>>,
    timer: StallTimer<'a>,
    last_id: Cell<u64>,
    /// The highest id to which the broker has responded.
    newest_answered: Cell<u64>,
    /// The total size of all messages so far.
    pushed_bytes: Cell<u64>,
    /// The part of `pushed_bytes` that the connection has taken.
    written_bytes: Cell<u64>,
    /// When the messages in flight will have arrived at `MIN_HIDDEN_RATE`.
    hidden_until: Cell<Instant>,
}

/// Identifies a message in flight.
#[derive(PartialEq)]
pub(crate) struct Published<T> {
    /// Counts from 1 on each connection.
    pub(crate) id: u64,
    /// The total size of the messages up to and including this one.
    pub(crate) end_offset: u64,
    /// What else the sink needs to know about the message.
    pub(crate) tag: T,
}

impl<'a, T: PartialEq> Publishes<'a, T> {
    /// `traffic` selects the connection.
    pub(crate) fn new(context: Context<'a>, traffic: Traffic) -> Self {
        Self {
            in_flight: InFlight::new(context.input()),
            timer: StallTimer::new(context, WRITE_TIMEOUT).watching(traffic),
            last_id: Cell::new(0),
            newest_answered: Cell::new(0),
            pushed_bytes: Cell::new(0),
            written_bytes: Cell::new(0),
            hidden_until: Cell::new(Instant::now()),
        }
    }

    /// Adds a message of at least `bytes` bytes before it is written, and returns its id.
    pub(crate) fn push(&self, delivery: Delivery, bytes: usize, tag: T) -> u64 {
        let arrival = Instant::now() + Duration::from_secs_f64(bytes as f64 / MIN_HIDDEN_RATE);
        self.hidden_until.update(|until| if self.in_flight.is_empty() { arrival } else { until.max(arrival) });
        self.last_id.update(|id| id + 1);
        self.pushed_bytes.update(|total| total + bytes as u64);
        let published = Published { id: self.last_id.get(), end_offset: self.pushed_bytes.get(), tag };
        self.in_flight.push(published, delivery, bytes);
        self.last_id.get()
    }

    pub(crate) fn last_id(&self) -> u64 {
        self.last_id.get()
    }

    /// Waits until another message fits. A full window first drains by a few messages, because one replacement for each
    /// response would take a TCP segment each.
    pub(crate) async fn wait_for_capacity(&self, max_messages: usize) {
        if !self.in_flight.has_capacity(max_messages) {
            let messages = self.in_flight.len();
            let refill_below = messages - MAX_REFILL_MESSAGES.min(messages / 4);
            self.in_flight.wait_for_capacity(max_messages.min(refill_below)).await;
        }
    }

    /// Runs `write`, which must pass all remaining messages to the connection. Records them as written if it succeeds.
    pub(crate) async fn write<E>(&self, write: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        let pushed_bytes = self.pushed_bytes.get();
        write.await?;
        self.written_bytes.set(pushed_bytes);
        Ok(())
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.get()
    }

    /// Removes the message to which the broker has responded, if it is still in flight.
    pub(crate) fn take(&self, id: u64) -> Option<Delivery> {
        let delivery = self.in_flight.take_first(|published| published.id == id)?;
        self.newest_answered.update(|newest| newest.max(id));
        self.timer.record_progress();
        Some(delivery)
    }

    /// Acknowledges the events of all matching messages. Returns their number.
    pub(crate) fn ack_all(&self, matches: impl Fn(&Published<T>) -> bool) -> u64 {
        self.settle_all(matches, |delivery| delivery.ticket.ack())
    }

    /// Reports the events of all matching messages as refused. Returns their number.
    pub(crate) fn refuse_all(&self, matches: impl Fn(&Published<T>) -> bool, error: &anyhow::Error) -> u64 {
        self.settle_all(matches, |delivery| delivery.refuse(error))
    }

    /// Reports the events of all matching messages as suspected of an error that usually is an outage.
    pub(crate) fn suspect_all(&self, matches: impl Fn(&Published<T>) -> bool, error: &anyhow::Error) {
        self.settle_all(matches, |delivery| delivery.suspect(error));
    }

    /// Removes all matching messages, and has `settle` report the outcome of each. Returns their number.
    pub(crate) fn settle_all(&self, matches: impl Fn(&Published<T>) -> bool, settle: impl Fn(Delivery)) -> u64 {
        let mut count = 0;
        while let Some(delivery) = self.in_flight.take_first(&matches) {
            self.timer.record_progress();
            settle(delivery);
            count += 1;
        }
        count
    }

    /// Returns an error once messages are in flight and nothing moves. Until then, it reports
    /// single messages that the broker ignores as refused.
    pub(crate) async fn wait_for_stall(&self) -> anyhow::Error {
        let stalled = async {
            loop {
                let error = self.timer.stalled_while(|| !self.in_flight.is_empty()).await;
                if Instant::now() >= self.hidden_until.get() {
                    return error;
                }
            }
        };
        tokio::select! {
            error = stalled => error,
            never = self.refuse_overtaken() => match never {},
        }
    }

    async fn refuse_overtaken(&self) -> ! {
        let error = anyhow!("the broker has acknowledged later messages, but not this one");
        loop {
            let answered = self.newest_answered.get();
            sleep(OVERTAKEN_INTERVAL).await;
            self.refuse_all(|published| published.id < answered, &error);
        }
    }
}

/// Measures how much of the data written to a connection has reached the broker's host.
pub(crate) struct SendQueue {
    traffic: Traffic,
    /// Whether any reading has succeeded. Without socket diagnostics, a write counts as a transfer.
    has_diagnostics: Cell<bool>,
}

impl SendQueue {
    /// `traffic` selects the connection, which must be open.
    pub(crate) fn new(traffic: Traffic) -> Self {
        Self { has_diagnostics: Cell::new(traffic.sent_bytes().is_some()), traffic }
    }

    /// Returns the connection's counters, or `None` if it has closed.
    pub(crate) fn read(&self) -> Option<SentBytes> {
        let sent = self.traffic.sent_bytes();
        self.has_diagnostics.update(|has_diagnostics| has_diagnostics || sent.is_some());
        if self.has_diagnostics.get() { sent } else { Some(SentBytes::default()) }
    }
}
