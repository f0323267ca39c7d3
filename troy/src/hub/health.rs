//! Tracks each connector's progress, backlog and losses, and reports them as a [`ConnectorStatus`].

use super::{Context, Hub, WiredConnector};
use crate::event::Pressure;
use crate::log::{log_line, redact};
use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Notify;

/// A connector is blocked after it has had work and made no progress for this long.
const BLOCKED_AFTER: Duration = Duration::from_secs(10);
/// A connector counts as waiting for this long after its peer was last down, which bridges the attempts to reconnect.
const RECONNECT_GAP: Duration = Duration::from_secs(2);
/// If the flow loses input while it is not running, a stop waits only this long for a silent peer.
const URGENT_STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// After this many transfers in a row have failed, moving bytes no longer count as progress.
const MAX_FAILED_TRANSFERS: u32 = 2;
/// Limits the texts in a status, which the cluster stores.
const MAX_TEXT_BYTES: usize = 300;

/// The state of one connector, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConnectorStatus {
    pub(crate) name: String,
    pub(crate) blocked: Option<Blocked>,
    pub(crate) backlog: Option<Backlog>,
    /// The number of events that this process has dropped here, including `unread`.
    pub(crate) dropped: u64,
    /// The number of records, datagrams or log files that were lost before they could be read.
    pub(crate) unread: u64,
    /// The cause of the most recent loss.
    pub(crate) last_loss: Option<String>,
}

/// A connector has had something to deliver or to read, and has made no progress for [`BLOCKED_AFTER`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Blocked {
    /// The time of the last progress. It does not change while the connector stays blocked.
    pub(crate) since: SystemTime,
    pub(crate) cause: String,
    /// Whether the connector only waits for another one downstream, which has the root cause.
    pub(crate) is_back_pressure: bool,
}

/// The amount of data that a source has yet to deliver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Backlog {
    Bytes(u64),
    Records(u64),
}

/// What a [`super::BusyGuard`] stands for.
#[derive(Clone, Copy)]
pub(super) enum Work {
    /// A source that may still emit events.
    Source,
    /// An undelivered event that the next run would read again from a backlog.
    ReplayableEvent,
    /// Any other undelivered event.
    Event,
    /// Acknowledged events that a broken connection may have discarded.
    Resend,
    /// An event on its way to a sink's queue.
    Routing,
}

/// The counters that a connector shares with its tickets and busy guards.
#[derive(Default)]
pub(crate) struct Health {
    /// The number of live busy guards for each kind of [`Work`].
    pub(super) guards: [Cell<usize>; 5],
    /// The number of delivery attempts, which is also the sequence number of the latest.
    pub(super) attempts: Cell<u64>,
    /// The highest sequence number of an attempt that the peer has accepted, or 0.
    pub(super) newest_accepted: Cell<u64>,
    /// Whether the connector is a source with a backlog, which the next run continues to read.
    pub(super) has_backlog: Cell<bool>,
    /// Whether there was progress since the last tick.
    pub(super) has_progressed: Cell<bool>,
    /// Whether bytes have moved since the last finished delivery or failed attempt.
    is_transferring: Cell<bool>,
    /// The number of attempts since the last finished delivery that moved bytes and then failed.
    failed_transfers: Cell<u32>,
    /// The number of emitted events at the last tick.
    emitted_events: Cell<u64>,
    stall: Cell<Option<Stall>>,
    /// The latest error since the last progress.
    cause: RefCell<Option<String>>,
    /// Whether `cause` was set since the last tick, and may therefore be newer than the progress.
    is_cause_new: Cell<bool>,
    /// The cause to show if the connector is blocked without an error. `None` blames the peer.
    silence_cause: Cell<Option<&'static str>>,
    backlog: Cell<Option<Backlog>>,
    unread: Cell<u64>,
    last_loss: RefCell<Option<String>>,
    /// Signals that a stopping flow no longer waits for the connector.
    abandoned: Notify,
}

/// A period in which a connector has work but makes no progress.
#[derive(Clone, Copy)]
struct Stall {
    started_at: Instant,
    wall_time: SystemTime,
    last_waiting_at: Instant,
    is_blocked: bool,
}

impl Health {
    pub(super) fn count(&self, work: Work) -> usize {
        self.guards[work as usize].get()
    }

    /// The number of deliveries that are queued, in flight or waiting for a retry.
    pub(super) fn pending_events(&self) -> usize {
        self.count(Work::Event) + self.count(Work::ReplayableEvent)
    }

    pub(super) fn record_finished_delivery(&self) {
        self.has_progressed.set(true);
        self.is_transferring.set(false);
        self.failed_transfers.set(0);
    }

    /// Records that an attempt has failed because the peer is unavailable.
    pub(super) fn record_failed_attempt(&self) {
        if self.is_transferring.take() && self.pending_events() > 0 {
            self.failed_transfers.update(|transfers| transfers.saturating_add(1));
        }
    }

    pub(super) fn set_stall_cause(&self, cause: String) {
        self.cause.replace(Some(cause));
        self.is_cause_new.set(true);
    }

    pub(super) fn stall_cause(&self) -> String {
        let silence_cause = self.silence_cause.get().unwrap_or("the peer does not respond or read");
        self.cause.borrow().clone().unwrap_or_else(|| silence_cause.to_owned())
    }

    fn is_blocked(&self) -> bool {
        self.stall.get().is_some_and(|stall| stall.is_blocked)
    }
}

impl WiredConnector {
    /// Counts dropped events, and records the cause.
    pub(super) fn record_loss(&self, events: u64, cause: &str) {
        if events > 0 {
            self.dropped.update(|dropped| dropped + events);
            self.health.last_loss.replace(Some(cause.to_owned()));
        }
    }

    /// Whether the peer is unavailable, or has accepted nothing since it refused an event.
    fn has_peer_error(&self) -> bool {
        self.down_count.get() > 0 || self.refusals.is_refusing()
    }

    /// Starts, continues or ends the connector's stall.
    fn update_stall(&self, now: Instant) {
        let health = &self.health;
        let has_events = health.pending_events() > 0;
        // Emitting says nothing about the events that the connector has to deliver.
        let has_emitted = health.emitted_events.replace(self.out.events.get()) != self.out.events.get();
        let has_progressed = health.has_progressed.take() || (has_emitted && !has_events);
        let is_cause_new = health.is_cause_new.take();
        if has_progressed && !is_cause_new && !self.has_peer_error() {
            health.cause.take();
        }
        // The sources of a sink that is down wait, so it may have work although its queue is empty.
        let is_waiting = has_events || self.down_count.get() > 0;
        let Some(mut stall) = health.stall.get() else {
            if is_waiting {
                let stall =
                    Stall { started_at: now, wall_time: SystemTime::now(), last_waiting_at: now, is_blocked: false };
                health.stall.set(Some(stall));
            }
            return;
        };
        if has_progressed || (!is_waiting && now >= stall.last_waiting_at + RECONNECT_GAP) {
            health.stall.set(None);

            if stall.is_blocked {
                log_line(format_args!("connector {}: no longer blocked", self.name()));
            }
            return;
        }
        if is_waiting {
            stall.last_waiting_at = now;
            stall.is_blocked = now >= stall.started_at + BLOCKED_AFTER;
        }
        health.stall.set(Some(stall));
    }
}

impl Hub {
    /// The current state of each connector.
    pub(crate) fn status(&self) -> Vec<ConnectorStatus> {
        let statuses = self.connectors.iter().enumerate().map(|(index, connector)| ConnectorStatus {
            name: connector.name(),
            blocked: self.blocked(index),
            backlog: connector.health.backlog.get(),
            dropped: connector.dropped.get(),
            unread: connector.health.unread.get(),
            last_loss: connector.health.last_loss.borrow().as_deref().map(publishable),
        });
        statuses.collect()
    }

    fn blocked(&self, index: usize) -> Option<Blocked> {
        let health = &self.connectors[index].health;
        let stall = health.stall.get().filter(|stall| stall.is_blocked)?;
        let is_back_pressure = self.is_back_pressured(index);
        let cause = match &*health.cause.borrow() {
            None if is_back_pressure => "waiting for a downstream sink".to_owned(),
            _ => publishable(&health.stall_cause()),
        };
        Some(Blocked { since: stall.wall_time, cause, is_back_pressure })
    }

    /// Whether the connector has no error of its own, and cannot emit because of a downstream sink.
    fn is_back_pressured(&self, index: usize) -> bool {
        let connector = &self.connectors[index];
        let depends_on_output = connector.emits_replies || connector.health.has_backlog.get();
        !connector.has_peer_error() && depends_on_output && self.pressure(&[index], None) != Pressure::Open
    }

    /// Updates which connectors are blocked, and logs the changes.
    pub(super) fn update_stalls(&self, now: Instant) {
        for (index, connector) in self.connectors.iter().enumerate() {
            let was_blocked = connector.health.is_blocked();
            connector.update_stall(now);
            if !was_blocked && let Some(Blocked { cause, .. }) = self.blocked(index) {
                log_line(format_args!("warning: connector {} is blocked: {cause}", connector.name()));
            }
        }
    }

    /// Whether a stop gains nothing by waiting: a sink is stuck, no other sink has events, and the next run will read
    /// all undelivered events again.
    pub(crate) fn can_abandon_sinks(&self) -> bool {
        let mut expendable_guards = 0;
        let mut has_stuck_sink = false;
        for (index, connector) in self.connectors.iter().enumerate() {
            let health = &connector.health;
            if self.is_stuck(index) {
                has_stuck_sink = true;
                expendable_guards += health.count(Work::ReplayableEvent);
            }
            if health.has_backlog.get() {
                expendable_guards += health.count(Work::Source);
            }
            if health.is_blocked() {
                expendable_guards += health.count(Work::Resend);
            }
        }
        has_stuck_sink && self.activity.busy_count.get() == expendable_guards
    }

    /// Cancels the sinks that are stuck. A connector with a backlog keeps running, to store its position.
    pub(crate) fn abandon_stuck_sinks(&self) {
        for (index, connector) in self.connectors.iter().enumerate() {
            if self.is_stuck(index) && !connector.health.has_backlog.get() {
                connector.health.abandoned.notify_one();
            }
        }
    }

    /// Whether the connector is a sink that is unlikely to deliver anything soon.
    fn is_stuck(&self, index: usize) -> bool {
        let connector = &self.connectors[index];
        let timeout = if self.loses_input_while_stopped.get() { URGENT_STOP_TIMEOUT } else { BLOCKED_AFTER };
        let is_silent = connector.health.stall.get().is_some_and(|stall| stall.started_at.elapsed() >= timeout);

        Context::new(self, index).has_input() && (connector.has_peer_error() || is_silent)
    }
}

impl Context<'_> {
    /// Records that bytes have moved. The connector is then not blocked, and a stop keeps waiting for it.
    pub(crate) fn record_progress(self) {
        let WiredConnector { health, refusals, .. } = self.connector();
        health.is_transferring.set(true);
        // Uploads that keep being refused or interrupted must not hide the outage.
        if !refusals.is_refusing() && health.failed_transfers.get() < MAX_FAILED_TRANSFERS {
            health.has_progressed.set(true);
        }
        self.hub.activity.record_progress();
    }

    /// Records that the peer has stored events which have no ticket.
    pub(crate) fn record_delivery(self) {
        self.connector().health.record_finished_delivery();
        self.hub.activity.record_progress();
    }

    /// Records why the connector is waiting. The cause is shown if the connector becomes blocked.
    pub(crate) fn set_stall_cause(self, cause: &anyhow::Error) {
        self.connector().health.set_stall_cause(format!("{cause:#}"));
    }

    /// Sets the cause that is shown if the connector becomes blocked without an error.
    pub(crate) fn set_silence_cause(self, cause: &'static str) {
        self.connector().health.silence_cause.set(Some(cause));
    }

    pub(crate) fn set_backlog(self, backlog: Backlog) {
        self.connector().health.backlog.set(Some(backlog));
    }

    /// Counts and logs input that was lost before it could be read. It also counts as dropped.
    pub(crate) fn count_unread(self, count: u64, error: &anyhow::Error) {
        self.connector().health.unread.update(|unread| unread + count);
        self.count_dropped(count, error);
    }

    /// Waits until a stopping flow has given up on this connector.
    pub(crate) async fn abandoned(self) {
        self.connector().health.abandoned.notified().await;
    }
}

/// Removes the task's secrets from a text, and shortens it to `MAX_TEXT_BYTES`.
fn publishable(text: &str) -> String {
    let mut text = redact(text);
    while text.len() > MAX_TEXT_BYTES {
        text.pop();
    }
    text
}
