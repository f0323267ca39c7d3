//! The sink for core NATS, which has no acknowledgements. A message counts as delivered when the server's host has it.
//!
//! The server reports a forbidden subject asynchronously. So the first messages to each subject stay in flight a little
//! longer, until a denial would have arrived.

use super::flushes::Flushes;
use super::mark_connected;
use crate::connectors::nats::Nats;
use crate::connectors::nats::connection::{Connection, MAX_DENIALS_PER_BURST, denial_error};
use crate::connectors::shared::broker::{Published, Publishes, SEND_QUEUE_POLL_INTERVAL, SendQueue};
use crate::event::{Event, Watchers};
use crate::hub::{Context, Retry};
use anyhow::Result;
use async_nats::Subject;
use std::cell::RefCell;
use std::collections::{HashSet, VecDeque};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const MAX_IN_FLIGHT: usize = 4096;
/// How long the server gets to deny a message that its host has received. A busy server needs several 100 ms.
const DENIAL_WAIT: Duration = Duration::from_secs(1);
/// Limits the memory for subjects that are known to be allowed.
const MAX_ALLOWED_SUBJECTS: usize = 4096;
/// Limits the memory for acknowledged events that the server may still deny.
const MAX_HISTORY_BYTES: usize = 1 << 20;
/// Limits the duplicates after a denial.
const MAX_HISTORY_AGE: Duration = Duration::from_secs(10);

/// Publishes on one connection.
pub(super) struct Sink<'a> {
    nats: &'a Nats,
    context: Context<'a>,
    connection: &'a Connection,
    publishes: Publishes<'a, Destination>,
    /// The subjects to which a message was published without a denial.
    allowed: RefCell<HashSet<String>>,
    history: RefCell<History>,
}

#[derive(PartialEq)]
struct Destination {
    subject: Subject,
    /// Whether the subject was known to be allowed when the message was published.
    is_allowed: bool,
}

impl<'a> Sink<'a> {
    pub(super) fn new(nats: &'a Nats, context: Context<'a>, connection: &'a Connection) -> Self {
        let publishes = Publishes::new(context, connection.traffic());
        Self { nats, context, connection, publishes, allowed: RefCell::default(), history: RefCell::default() }
    }

    /// Publishes input events until the input queue closes.
    pub(super) async fn run(&self, retry: &mut Retry<'_>) -> Result<()> {
        mark_connected(self.context, retry);
        tokio::select! {
            biased;
            never = self.refuse_denied() => match never {},
            Err(error) = self.ack_transferred(retry) => Err(error),
            result = self.send() => result,
            error = self.publishes.wait_for_stall() => Err(error),
        }
    }

    async fn send(&self) -> Result<()> {
        let client = &self.connection.client;
        while let Some((delivery, message)) = self.nats.next_outgoing(self.context, client).await {
            let is_allowed = self.allowed.borrow().contains(message.subject.as_str());
            self.publishes.push(delivery, message.bytes, Destination { subject: message.subject.clone(), is_allowed });
            self.publishes
                .write(client.publish_with_headers(message.subject, message.headers, message.payload))
                .await?;
            self.publishes.wait_for_capacity(MAX_IN_FLIGHT).await;
        }
        Ok(())
    }

    /// Acknowledges the events whose messages have reached the server's host, and were not denied.
    async fn ack_transferred(&self, retry: &mut Retry<'_>) -> Result<!> {
        let send_queue = SendQueue::new(self.connection.traffic());
        let mut flushes = Flushes::default();
        // The server would have denied the messages up to `undenied` by now. `next_undenied` follows at `next_at`.
        let mut undenied = 0;
        let mut next_undenied = 0;
        let mut next_at = Instant::now();
        loop {
            self.publishes.in_flight.wait_until_busy().await;
            sleep(SEND_QUEUE_POLL_INTERVAL).await;
            let written = self.publishes.written_bytes();
            self.connection.client.flush().await?;
            let Some(sent) = send_queue.read() else { continue };
            let transferred = sent.transferred(flushes.record(written, sent));
            if Instant::now() >= next_at {
                undenied = next_undenied;
                next_undenied = transferred;
                next_at = Instant::now() + DENIAL_WAIT;
            }
            let has_arrived = |published: &Published<Destination>| {
                if published.tag.is_allowed {
                    return published.end_offset <= transferred;
                }
                let is_delivered = published.end_offset <= undenied;
                if is_delivered {
                    self.allow(&published.tag.subject);
                }
                is_delivered
            };
            let delivered = self.publishes.settle_all(has_arrived, |delivery| {
                delivery.ticket.ack();
                self.history.borrow_mut().push(Rc::unwrap_or_clone(delivery.event));
            });
            if delivered > 0 {
                retry.reset();
            }
        }
    }

    fn allow(&self, subject: &Subject) {
        let mut allowed = self.allowed.borrow_mut();
        if allowed.len() >= MAX_ALLOWED_SUBJECTS {
            allowed.clear();
        }
        allowed.insert(subject.to_string());
    }

    /// Reports the messages to denied subjects as refused. If a permission is revoked while the sink runs, some events
    /// may have been acknowledged already. They are retried from the history, or else counted as dropped.
    async fn refuse_denied(&self) -> ! {
        // The number of refused messages whose own denial has not arrived yet.
        let mut expected_denials: u64 = 0;
        loop {
            let subjects = self.connection.next_denials().await;
            let mut error = None;
            for subject in HashSet::<&String>::from_iter(&subjects) {
                let error = error.insert(denial_error(subject));
                self.allowed.borrow_mut().remove(subject);
                expected_denials += self.publishes.refuse_all(|other| other.tag.subject.as_str() == subject, error);
                expected_denials += self.refuse_acknowledged(subject, error);
            }
            let Some(error) = error else { continue };
            if subjects.len() >= MAX_DENIALS_PER_BURST {
                // Further denials may be lost, so any new subject may be forbidden.
                expected_denials += self.publishes.refuse_all(|other| !other.tag.is_allowed, &error);
            }
            let denials = subjects.len() as u64;
            if denials > expected_denials {
                self.context.count_dropped(denials - expected_denials, &error);
            }
            expected_denials = expected_denials.saturating_sub(denials);
        }
    }

    /// Retries all recently acknowledged events with this subject, because a denial does not name its message. Returns
    /// their number.
    fn refuse_acknowledged(&self, subject: &str, error: &anyhow::Error) -> u64 {
        let events = self.history.borrow_mut().take_recent(|event| self.nats.subject_of(event) == Some(subject));
        let count = events.len() as u64;
        for event in events {
            self.context.refuse_acknowledged(event, error);
        }
        count
    }
}

/// The most recently acknowledged events with the times of their acknowledgements, oldest first.
#[derive(Default)]
struct History {
    events: VecDeque<(Instant, Event)>,
    bytes: usize,
}

impl History {
    fn push(&mut self, mut event: Event) {
        // The watchers would keep the source from advancing.
        event.watchers = Watchers::default();
        while self.bytes >= MAX_HISTORY_BYTES
            && let Some((_, oldest)) = self.events.pop_front()
        {
            self.bytes -= oldest.size();
        }
        self.bytes += event.size();
        self.events.push_back((Instant::now(), event));
    }

    fn take_recent(&mut self, matches: impl Fn(&Event) -> bool) -> Vec<Event> {
        let mut taken = Vec::new();
        for (acknowledged_at, event) in std::mem::take(&mut self.events) {
            if matches(&event) && acknowledged_at.elapsed() < MAX_HISTORY_AGE {
                self.bytes -= event.size();
                taken.push(event);
            } else {
                self.events.push_back((acknowledged_at, event));
            }
        }
        taken
    }
}
