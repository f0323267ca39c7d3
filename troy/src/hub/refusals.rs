//! Holds the events that a peer has refused, and decides whether the events or the peer are at fault.
//!
//! A refusal such as HTTP 404 or a disconnect is ambiguous. It is *explained* once the peer has accepted an event that
//! was sent later. Only an event with an explained refusal uses up its retries.
//!
//! ```text
//!   unexplained refusals   diagnosis   action
//!   0 or 1                 bad events  each event is retried on its own timer, and fails after `MAX_RETRIES`
//!   2 or more              outage      the same retries, but they do not count
//!   `THROTTLE_EVENTS`      outage      the sink's queue releases only probes: a few held events, and a few new ones
//! ```
//!
//! Probes include new events, because a run of bad events would otherwise look like an outage forever.

use super::failures::{MAX_RETRIES, retry_delay};
use super::health::Work;
use super::{Delivery, Hub, Phase, Queue, WiredConnector};
use crate::event::Pressure;
use anyhow::anyhow;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// This many unexplained refusals indicate an outage.
const OUTAGE_EVENTS: usize = 2;
/// This many throttle the sink. It is high enough that a stream with many bad events is rarely slowed down.
const THROTTLE_EVENTS: usize = 32;
/// The number of new events per round of probes doubles up to this limit.
const MAX_PROBE_EVENTS: usize = 64;
/// Sources wait while a sink that is not throttled holds this much.
const MAX_HELD_BYTES: usize = 1 << 20;
/// A throttled sink takes no new events once it holds this much, and at least `THROTTLE_EVENTS / 8` events.
const MAX_THROTTLED_BYTES: usize = 16 << 20;
/// How long a flow with finite input waits for a peer that refuses everything.
const FINITE_INPUT_TIMEOUT: Duration = Duration::from_secs(60);

/// The failed attempts to deliver one event to one sink.
#[derive(Clone, Default)]
pub(super) struct History {
    pub(super) failures: u32,
    /// The sequence number of the first attempt that the peer refused. `None` if it has refused none.
    pub(super) first_refused: Option<u64>,
    /// Whether the last failure looked like an unavailable peer, for which even a finite input waits indefinitely.
    pub(super) is_only_suspected: bool,
    /// The number of retries that count towards `MAX_RETRIES`.
    counted_retries: u32,
    /// Whether the event fails if the current attempt does.
    pub(super) is_last_attempt: bool,
}

/// The events that wait to be retried at one sink.
#[derive(Default)]
pub(crate) struct Refusals {
    /// Ordered by the time of their last failure.
    held: RefCell<Vec<Held>>,
    held_bytes: Cell<usize>,
    /// The `first_refused` of each event whose refusal is unexplained, whether it is held or being retried.
    unexplained: RefCell<BTreeSet<u64>>,
    /// Since when the peer has accepted nothing, if a refusal is unexplained.
    refusing_since: Cell<Option<Instant>>,
    /// While the sink is throttled, the number of probe rounds so far and the time of the next one.
    throttle: Cell<Option<(u32, Instant)>>,
}

struct Held {
    delivery: Delivery,
    /// A copy of the history's `first_refused`.
    first_refused: Option<u64>,
    /// A copy of the history's `is_only_suspected`.
    is_only_suspected: bool,
    due: Instant,
}

/// What the hub knows about a sink at the moment of a retry.
#[derive(Clone, Copy)]
struct Evidence {
    /// The highest sequence number that the peer has accepted, or 0.
    newest_accepted: u64,
    /// The number of unexplained refusals.
    unexplained: usize,
    /// Whether the flow will produce no further event that could explain a refusal.
    has_input_ended: bool,
    /// Whether the peer has accepted nothing for `FINITE_INPUT_TIMEOUT`.
    has_timed_out: bool,
}

/// What becomes of an event that stays undelivered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Durability {
    /// It is lost when the process exits.
    Volatile,
    /// It stays in a file that is read once, by a flow that is expected to terminate.
    Finite,
    /// It stays in a `wal`, topic, broker or followed log.
    Backlog,
}

impl History {
    /// Starts a retry. `last_sequence` is the sequence number of the attempt that has failed.
    fn start_retry(&mut self, last_sequence: u64, durability: Durability, evidence: Evidence) {
        let Evidence { newest_accepted, unexplained, has_input_ended, has_timed_out } = evidence;
        let is_outage = unexplained >= OUTAGE_EVENTS;
        let counts = match self.first_refused {
            Some(first) => newest_accepted > if is_outage { last_sequence } else { first },
            None => true,
        };
        self.counted_retries += u32::from(counts);
        // Without further input no evidence can arrive, and the flow must still terminate.
        let is_plausibly_bad = !self.is_only_suspected && (newest_accepted > 0 || durability == Durability::Volatile);
        let has_waited = if is_outage {
            has_timed_out && unexplained < THROTTLE_EVENTS && durability != Durability::Backlog
        } else {
            self.failures >= MAX_RETRIES
        };
        self.is_last_attempt =
            (counts && self.counted_retries >= MAX_RETRIES) || (has_input_ended && is_plausibly_bad && has_waited);
    }
}

impl Refusals {
    /// Whether the peer has refused an event, and accepted none since.
    pub(super) fn is_refusing(&self) -> bool {
        self.refusing_since.get().is_some()
    }

    /// The back-pressure that the held events cause, given the number of events in the sink's queue.
    pub(super) fn pressure(&self, queued_events: usize) -> Pressure {
        match self.throttle.get() {
            Some(_) if queued_events > 0 || self.is_at_capacity() => Pressure::Down,
            None if self.held_bytes.get() >= MAX_HELD_BYTES => Pressure::Full,
            _ => Pressure::Open,
        }
    }

    /// Forgets the refusal of an event that will not be retried.
    pub(super) fn forget(&self, history: Option<&History>) {
        if let Some(first) = history.and_then(|history| history.first_refused) {
            self.unexplained.borrow_mut().remove(&first);
        }
    }

    /// Holds a failed delivery for a retry.
    pub(super) fn hold(&self, delivery: Delivery, history: &History, newest_accepted: u64) {
        let mut earlier_retries = history.counted_retries;
        if let Some(first) = history.first_refused.filter(|first| *first > newest_accepted) {
            self.unexplained.borrow_mut().insert(first);
            self.refusing_since.update(|since| since.or(Some(Instant::now())));
            earlier_retries = history.failures - 1;
        }
        self.held_bytes.update(|bytes| bytes + delivery.size);
        let due = Instant::now() + retry_delay(earlier_retries);
        let History { first_refused, is_only_suspected, .. } = *history;
        self.held.borrow_mut().push(Held { delivery, first_refused, is_only_suspected, due });
    }

    fn is_at_capacity(&self) -> bool {
        self.held_bytes.get() >= MAX_THROTTLED_BYTES && self.held.borrow().len() >= THROTTLE_EVENTS / 8
    }

    /// Removes the refusals that the peer has explained. If that ends an outage, their events are due at once.
    fn explain(&self, newest_accepted: u64, now: Instant) {
        let mut unexplained = self.unexplained.borrow_mut();
        let remaining = unexplained.split_off(&newest_accepted);
        let explained = std::mem::replace(&mut *unexplained, remaining);
        if unexplained.is_empty() {
            self.refusing_since.set(None);
        } else if !explained.is_empty() {
            self.refusing_since.set(Some(now));
        }
        if explained.len() >= OUTAGE_EVENTS {
            for held in self.held.borrow_mut().iter_mut() {
                if held.first_refused.is_some_and(|first| explained.contains(&first)) {
                    held.due = now;
                }
            }
        }
    }

    /// Removes and returns the events that `is_selected` matches, in the order in which they were first refused.
    fn take(&self, mut is_selected: impl FnMut(&Held) -> bool) -> Vec<Delivery> {
        let mut taken = Vec::from_iter(self.held.borrow_mut().extract_if(.., |held| is_selected(held)));
        taken.sort_by_key(|held| held.first_refused);
        self.held_bytes.update(|bytes| bytes - taken.iter().map(|held| held.delivery.size).sum::<usize>());
        taken.into_iter().map(|held| held.delivery).collect()
    }
}

impl WiredConnector {
    /// Starts or ends the throttling of the sink, according to the refusals and acknowledgements so far.
    pub(super) fn update_throttle(&self, now: Instant) {
        let refusals = &self.refusals;
        refusals.explain(self.health.newest_accepted.get(), now);
        let unexplained = refusals.unexplained.borrow().len();
        let should_throttle =
            unexplained >= THROTTLE_EVENTS || (unexplained > 0 && refusals.held_bytes.get() >= MAX_HELD_BYTES);
        if should_throttle && refusals.throttle.get().is_none() {
            refusals.throttle.set(Some((0, now + retry_delay(0))));
            self.limit_queues(Some(0));
        } else if unexplained < OUTAGE_EVENTS && !should_throttle && refusals.throttle.take().is_some() {
            self.limit_queues(None);
        }
    }

    fn limit_queues(&self, allowance: Option<usize>) {
        for queue in &self.queues {
            queue.set_allowance(allowance);
        }
    }

    /// Returns the events that are due to the front of their queues. If the sink is throttled, starts a round of probes.
    fn retry_due(&self, now: Instant, evidence: Evidence) {
        let refusals = &self.refusals;
        let Some((round, due)) = refusals.throttle.get() else {
            if self.queues.iter().all(Queue::accepts_retries) {
                self.requeue(refusals.take(|held| held.due <= now), evidence);
            }
            return;
        };
        let is_round_unfinished = self.queues.iter().any(|queue| queue.len() > 0 && queue.has_allowance());
        if now < due || is_round_unfinished {
            return;
        }
        let round_size = 2_usize.saturating_pow(round).min(MAX_PROBE_EVENTS);
        let new_events = if refusals.is_at_capacity() { 0 } else { round_size };
        // Taking the events that have waited longest rotates through all of them.
        let mut slots = 0..round_size.div_ceil(8);
        let probes = refusals.take(|_| slots.next().is_some());
        let allowance = probes.len() + new_events;
        self.requeue(probes, evidence);
        self.limit_queues(Some(allowance));
        refusals.throttle.set(Some((round.saturating_add(1), now + retry_delay(round.saturating_add(1)))));
    }

    fn requeue(&self, deliveries: Vec<Delivery>, evidence: Evidence) {
        for mut delivery in deliveries.into_iter().rev() {
            let Some(attempt) = delivery.ticket.attempt_mut() else { continue };
            let sequence = attempt.sequence;
            let durability = attempt.durability();
            attempt.history.get_or_insert_default().start_retry(sequence, durability, evidence);
            self.queues[attempt.queue].retry(delivery);
        }
    }

    /// Whether the flow should fail instead of waiting longer. Its input is finite, and no event can be blamed.
    fn should_give_up(&self, evidence: Evidence) -> bool {
        if !evidence.has_timed_out {
            return false;
        }
        let is_short_tail = evidence.has_input_ended && evidence.unexplained < THROTTLE_EVENTS;
        self.refusals.held.borrow().iter().any(|held| match held.delivery.ticket.durability() {
            _ if held.is_only_suspected => false,
            Durability::Volatile => evidence.has_input_ended && !is_short_tail,
            Durability::Finite => !(is_short_tail && evidence.newest_accepted > 0),
            Durability::Backlog => false,
        })
    }
}

impl Hub {
    /// Retries the held events that are due. Those of a closed sink fail.
    pub(super) fn retry_held_events(&self, now: Instant) {
        for sink in &self.connectors {
            let refusals = &sink.refusals;
            if refusals.held_bytes.get() == 0 && !refusals.is_refusing() {
                continue;
            }
            if sink.queues.iter().all(Queue::is_closed) {
                refusals.throttle.set(None);
                drop(refusals.take(|_| true));
                continue;
            }
            sink.update_throttle(now);
            let evidence = Evidence {
                newest_accepted: sink.health.newest_accepted.get(),
                unexplained: refusals.unexplained.borrow().len(),
                has_input_ended: self.has_input_ended(),
                has_timed_out: refusals.refusing_since.get().is_some_and(|since| now >= since + FINITE_INPUT_TIMEOUT),
            };
            if sink.should_give_up(evidence) {
                let error = anyhow!(
                    "connector {}: the peer has refused every event for {} s: {}",
                    sink.name(),
                    FINITE_INPUT_TIMEOUT.as_secs(),
                    sink.health.stall_cause()
                );
                self.fatal_error.set(Some(error));
                sink.abort();
            } else {
                sink.retry_due(now, evidence);
            }
        }
    }

    /// Discards the queued and held events that their source has skipped.
    pub(super) fn discard_skipped_events(&self) {
        for sink in &self.connectors {
            // Dropping a ticket reports a failure, which is then recognized as a skipped event.
            drop(sink.refusals.take(|held| held.delivery.ticket.is_skipped()));
            for queue in &sink.queues {
                drop(queue.take_skipped());
            }
        }
        self.activity.changed.notify_waiters();
    }

    /// Whether all sources are exhausted, and the only remaining events are at sinks that hold failed events.
    fn has_input_ended(&self) -> bool {
        let failing = self.connectors.iter().filter(|sink| sink.refusals.held_bytes.get() > 0);
        let remaining: usize = failing.map(|sink| sink.health.pending_events()).sum();
        // A stop also ends the sources, but their events can then wait for the next run.
        let can_wait = self.phase() != Phase::Running
            && self.connectors.iter().any(|sink| sink.health.count(Work::ReplayableEvent) > 0);
        self.activity.busy_count.get() == remaining && !can_wait
    }
}

#[cfg(test)]
mod tests;
