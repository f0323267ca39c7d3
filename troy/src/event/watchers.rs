//! Propagates acknowledgements from sinks back to sources.
//!
//! A source or operator that needs an event's outcome adds a [`Watcher`] to it. Copies, batches and window results
//! carry the watchers of all events that they contain, and each sink reports to all of them.

use super::{StreamId, Trace, VnodeId};
use std::any::Any;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The result of delivering an event, as reported to the event's watchers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// A sink delivered the event, with this latency.
    Ack(Duration),
    /// A sink could not deliver the event.
    Fail,
    /// The flow stopped, or the event's topic partition moved to another task, before the delivery. The source must
    /// read the event again.
    Unfinished,
}

/// The position of an event in a source that can replay it.
#[derive(Clone, Copy)]
pub(crate) struct Position {
    /// Identifies the source's ledger (its tracker of acknowledged positions), and thereby its connector.
    pub(crate) ledger: StreamId,
    /// The sequence number of the ledger mark that covers the event.
    pub(crate) sequence: u64,
    /// The per-partition pipeline copy that the event runs through, if any.
    pub(crate) vnode: Option<VnodeId>,
    /// Whether the default maximum age limits how long a window or batch may hold this position.
    pub(crate) expires: bool,
}

/// A listener that is attached to an event, and is notified of the event's delivery outcome.
pub(crate) trait Watcher {
    fn report(&self, outcome: Outcome);

    /// The stream that is waiting for a response, if the watcher belongs to one.
    fn stream(&self) -> Option<StreamId> {
        None
    }

    /// The position that cannot be acknowledged while this watcher exists.
    fn position(&self) -> Option<&Position> {
        None
    }

    /// Whether the source has given up this watcher's position.
    fn is_skipped(&self) -> bool {
        false
    }

    /// Returns false once the outcome is no longer needed.
    fn is_waiting(&self) -> bool {
        true
    }

    /// Whether a failure is reported to the event's sender, which then remains responsible for the event.
    fn notifies_sender(&self) -> bool {
        false
    }
}

/// The listeners that are notified of an event's delivery outcome.
#[derive(Clone, Default)]
pub(crate) struct Watchers {
    list: Vec<Rc<dyn Watcher>>,
    /// Whether a batch or window contains an event that no source or sender would resend.
    has_unrecoverable: bool,
    /// Whether the event was already emitted through its source's `err` port, where it must not be sent again.
    pub(crate) is_dead_letter: bool,
    /// Only in a vnode. A reply or a dead letter inherits it.
    pub(crate) trace: Option<Trace>,
    /// Tells the event's vnode that it is outside the pipelines.
    pub(crate) flight: Option<Rc<dyn Any>>,
}

impl Watchers {
    pub(crate) fn add(&mut self, watcher: Rc<dyn Watcher>) {
        // Pruning keeps the list of a long window short. Positions are acknowledged in order, so the oldest one per
        // ledger is sufficient.
        if let Some(new) = watcher.position() {
            if self.positions().any(|old| old.ledger == new.ledger && old.sequence <= new.sequence) {
                return;
            }
            self.list.retain(|existing| existing.position().is_none_or(|old| old.ledger != new.ledger));
        }
        self.list.retain(|existing| existing.is_waiting() && !Rc::ptr_eq(existing, &watcher));
        self.list.push(watcher);
    }

    /// Adds the watchers of an event that is being combined into this batch or window.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.has_unrecoverable |= !other.is_recoverable();
        self.is_dead_letter |= other.is_dead_letter;
        for watcher in &other.list {
            self.add(watcher.clone());
        }
    }

    /// Keeps the positions of another event from being acknowledged before this one.
    pub(crate) fn hold_back(&mut self, other: &Self) {
        other.list.iter().filter(|watcher| watcher.position().is_some()).for_each(|watcher| self.add(watcher.clone()));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(crate) fn report(&self, outcome: Outcome) {
        for watcher in &self.list {
            watcher.report(outcome);
        }
    }

    /// The streams that the event originated from and that are waiting for its outcome.
    pub(crate) fn streams(&self) -> impl Iterator<Item = StreamId> {
        self.list.iter().filter_map(|watcher| watcher.stream())
    }

    /// The source positions that cannot be acknowledged until the event is delivered.
    pub(crate) fn positions(&self) -> impl Iterator<Item = &Position> {
        self.list.iter().filter_map(|watcher| watcher.position())
    }

    /// Whether the event comes from a source that can replay it.
    pub(crate) fn is_tracked(&self) -> bool {
        self.positions().next().is_some()
    }

    /// Whether the default maximum age limits how long a window or batch may hold the event.
    pub(crate) fn has_max_age(&self) -> bool {
        self.positions().any(|position| position.expires)
    }

    /// The vnode (per-partition pipeline copy) that the event belongs to, if any.
    pub(crate) fn vnode(&self) -> Option<VnodeId> {
        self.positions().find_map(|position| position.vnode)
    }

    /// Whether the event can be left unfinished without data loss.
    pub(crate) fn is_recoverable(&self) -> bool {
        !self.has_unrecoverable
            && self.list.iter().any(|watcher| watcher.position().is_some() || watcher.notifies_sender())
    }

    /// Whether the sources have given up all events that this one contains.
    pub(crate) fn is_skipped(&self) -> bool {
        self.is_tracked()
            && self.is_recoverable()
            && self.list.iter().all(|watcher| watcher.position().is_none() || watcher.is_skipped())
    }

    /// Returns a copy that has only the watchers of sources, without those that operators added.
    pub(crate) fn without_operators(&self) -> Self {
        let list = self.list.iter().filter(|watcher| watcher.stream().is_some() || watcher.position().is_some());
        Self { list: list.cloned().collect(), flight: self.flight.clone(), ..*self }
    }
}

/// The watcher of a connection or request. When the last event that carries it is dropped, it sends whether all
/// deliveries succeeded.
pub(crate) struct Receipt {
    stream: StreamId,
    all_acked: Cell<bool>,
    /// Receives the final value of `all_acked` when the receipt is dropped.
    done: Option<oneshot::Sender<bool>>,
    /// Whether the result is returned to the sender as its response.
    pub(crate) is_response: bool,
}

impl Receipt {
    pub(crate) fn new(stream: StreamId) -> (Self, oneshot::Receiver<bool>) {
        let (done, result) = oneshot::channel();
        (Self { stream, all_acked: Cell::new(true), done: Some(done), is_response: false }, result)
    }
}

impl Watcher for Receipt {
    fn report(&self, outcome: Outcome) {
        self.all_acked.set(self.all_acked.get() && matches!(outcome, Outcome::Ack(_)));
    }

    fn stream(&self) -> Option<StreamId> {
        Some(self.stream)
    }

    fn is_waiting(&self) -> bool {
        self.done.as_ref().is_some_and(|done| !done.is_closed())
    }

    fn notifies_sender(&self) -> bool {
        self.is_response
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            let _ = done.send(self.all_acked.get());
        }
    }
}
