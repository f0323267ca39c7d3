//! The way back of acknowledgements.
//!
//! A source or an operator that wants to know what became of an event adds a [`Watcher`] to it. Copies, batches and
//! results of windows carry the watchers of all events in them, and each sink reports to all of these.

use super::{StreamId, VnodeId};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// A sink has delivered the event, and needed this time for it.
    Ack(Duration),
    Fail,
    /// The flow or vnode stopped first. The source must read the event again.
    Unfinished,
}

/// Where an event lies in a source that can repeat it.
#[derive(Clone, Copy)]
pub(crate) struct Position {
    /// Names the ledger, and so its connector.
    pub(crate) ledger: StreamId,
    pub(crate) sequence: u64,
    pub(crate) vnode: Option<VnodeId>,
    /// Whether a window or batch may hold the source back only for its maximum age.
    pub(crate) expires: bool,
}

pub(crate) trait Watcher {
    fn report(&self, outcome: Outcome);

    /// The stream that waits for an answer, if the watcher belongs to one.
    fn stream(&self) -> Option<StreamId> {
        None
    }

    /// The position that cannot be acknowledged while this watcher exists.
    fn position(&self) -> Option<&Position> {
        None
    }

    /// False when reports are of no use any more.
    fn is_waiting(&self) -> bool {
        true
    }

    /// Whether the event's sender hears of a failure, and so still owns the event.
    fn tells_sender(&self) -> bool {
        false
    }
}

#[derive(Clone, Default)]
pub(crate) struct Watchers {
    list: Vec<Rc<dyn Watcher>>,
    /// A batch or window contains an event that nobody would send again.
    has_unprotected: bool,
    /// The event has left through its source's `err`, and must not go there again.
    pub(crate) is_dead_letter: bool,
}

impl Watchers {
    pub(crate) fn add(&mut self, watcher: Rc<dyn Watcher>) {
        // Both rules keep the list of a long window short. Positions are acknowledged in order, so the oldest is enough.
        if let Some(new) = watcher.position() {
            if self.positions().any(|old| old.ledger == new.ledger && old.sequence <= new.sequence) {
                return;
            }
            self.list.retain(|known| known.position().is_none_or(|old| old.ledger != new.ledger));
        }
        self.list.retain(|known| known.is_waiting() && !Rc::ptr_eq(known, &watcher));
        self.list.push(watcher);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.has_unprotected |= !other.is_protected();
        self.is_dead_letter |= other.is_dead_letter;
        other.list.iter().for_each(|watcher| self.add(watcher.clone()));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(crate) fn report(&self, outcome: Outcome) {
        self.list.iter().for_each(|watcher| watcher.report(outcome));
    }

    /// The streams that the event has come from and that wait for it.
    pub(crate) fn streams(&self) -> impl Iterator<Item = StreamId> {
        self.list.iter().filter_map(|watcher| watcher.stream())
    }

    pub(crate) fn positions(&self) -> impl Iterator<Item = &Position> {
        self.list.iter().filter_map(|watcher| watcher.position())
    }

    /// Whether the event comes from a source that can repeat it.
    pub(crate) fn is_tracked(&self) -> bool {
        self.positions().next().is_some()
    }

    pub(crate) fn expires(&self) -> bool {
        self.positions().any(|position| position.expires)
    }

    pub(crate) fn vnode(&self) -> Option<VnodeId> {
        self.positions().find_map(|position| position.vnode)
    }

    /// Whether leaving the event unfinished loses nothing.
    pub(crate) fn is_protected(&self) -> bool {
        !self.has_unprotected && self.list.iter().any(|watcher| watcher.position().is_some() || watcher.tells_sender())
    }

    /// Without the watchers of operators.
    pub(crate) fn of_sources(&self) -> Self {
        let list = self.list.iter().filter(|watcher| watcher.stream().is_some() || watcher.position().is_some());
        Self { list: list.cloned().collect(), ..*self }
    }
}

/// The watcher of a connection or request. When the last event that carries it is gone, it says whether all went well.
pub(crate) struct Receipt {
    stream: StreamId,
    is_good: Cell<bool>,
    done: Option<oneshot::Sender<bool>>,
    /// Whether the sender gets this result as its answer.
    pub(crate) is_answer: bool,
}

impl Receipt {
    pub(crate) fn new(stream: StreamId) -> (Self, oneshot::Receiver<bool>) {
        let (done, result) = oneshot::channel();
        (Self { stream, is_good: Cell::new(true), done: Some(done), is_answer: false }, result)
    }
}

impl Watcher for Receipt {
    fn report(&self, outcome: Outcome) {
        self.is_good.set(self.is_good.get() && matches!(outcome, Outcome::Ack(_)));
    }

    fn stream(&self) -> Option<StreamId> {
        Some(self.stream)
    }

    fn is_waiting(&self) -> bool {
        self.done.as_ref().is_some_and(|done| !done.is_closed())
    }

    fn tells_sender(&self) -> bool {
        self.is_answer
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            let _ = done.send(self.is_good.get());
        }
    }
}
