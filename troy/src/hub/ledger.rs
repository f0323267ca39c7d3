//! Tracks the acknowledged position of a source that can replay.
//!
//! The events between two marks share a [`Hold`], as do their copies, batches, windows and replies. A mark is
//! acknowledged when its hold and all earlier ones are dropped, unless one of them was reported as unfinished.

use super::{Context, Phase};
use crate::event::{Outcome, Position, Watcher};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::{Rc, Weak};
use tokio::sync::Notify;

/// Above this many recorded positions (marks), finished ones behind a pending one are compacted. The limit exceeds what
/// a broker keeps in flight.
const MAX_MARKS: usize = 1 << 16;

/// Tracks which of a source's positions (of type `P`) are acknowledged, so that it can resume without losing events.
pub(crate) struct Ledger<'a, P> {
    context: Context<'a>,
    pub(super) tracker: Rc<Tracker>,
    marks: RefCell<VecDeque<Mark<P>>>,
    /// The number of marks at which the next compaction runs.
    compact_at: Cell<usize>,
}

/// A source position that is acknowledged once all events before it are delivered.
struct Mark<P> {
    /// The mark's sequence number in its ledger, counted from 0.
    sequence: u64,
    /// Stays alive while an event that was emitted since the previous mark is undelivered.
    hold: Weak<Hold>,
    position: P,
}

/// The part of a `Ledger` that is shared with the source's outlets, which use it to attach positions to emitted events.
pub(super) struct Tracker {
    /// The position of the events that are emitted before the next mark.
    next: Cell<Position>,
    /// The watcher that all events since the last mark share.
    current: RefCell<Weak<Hold>>,
    /// The lowest sequence number with an unfinished event.
    first_unfinished: Cell<u64>,
    is_abandoned: Cell<bool>,
    changed: Notify,
}

/// The watcher that all events between two marks share. While it exists, the later mark is not acknowledged.
struct Hold {
    position: Position,
    tracker: Rc<Tracker>,
}

impl<'a, P> Ledger<'a, P> {
    pub(crate) fn new(context: Context<'a>) -> Self {
        context.connector().health.has_backlog.set(true);
        let activity = &context.hub.activity;
        let ledger = context.stream_id(activity.next_id());
        let next = Cell::new(Position { ledger, sequence: 0, vnode: context.vnode, expires: true });
        let tracker = Tracker {
            next,
            current: RefCell::default(),
            first_unfinished: u64::MAX.into(),
            is_abandoned: Cell::new(false),
            changed: Notify::new(),
        };
        Self { context, tracker: Rc::new(tracker), marks: RefCell::default(), compact_at: MAX_MARKS.into() }
    }

    /// Disables the default maximum age, for a finite input whose end closes all windows anyway.
    pub(crate) fn without_max_age(self) -> Self {
        self.tracker.next.update(|next| Position { expires: false, ..next });
        self.context.connector().health.has_backlog.set(false);
        self
    }

    /// Discards this ledger's events that wait at a sink, because the source continues at another position. They do not
    /// count as dropped. An event that a sink is already sending may still arrive.
    pub(crate) fn abandon(&self) {
        self.tracker.is_abandoned.set(true);
        self.context.hub.discard_skipped_events();
    }

    /// Records that all events emitted so far precede `position`.
    pub(crate) fn mark(&self, position: P) {
        let tracker = &self.tracker;
        let mut marks = self.marks.borrow_mut();
        if marks.len() >= self.compact_at.get() {
            let mut next_is_pending =
                marks.iter().skip(1).map(|mark| self.is_pending(mark)).collect::<Vec<_>>().into_iter();
            marks.retain(|mark| next_is_pending.next().unwrap_or(true) || self.is_pending(mark));
            self.compact_at.set(MAX_MARKS.max(2 * marks.len()));
        }
        let sequence = tracker.next.get().sequence;
        marks.push_back(Mark { sequence, hold: tracker.current.take(), position });
        tracker.next.update(|next| Position { sequence: sequence + 1, ..next });
        tracker.changed.notify_one();
    }

    /// Waits for the next acknowledged positions, in order. Returns `None` once the flow is closing. Cancel safe.
    pub(crate) async fn acknowledged(&self) -> Option<Vec<P>> {
        loop {
            let positions = self.take_acknowledged();
            if !positions.is_empty() {
                return Some(positions);
            }
            if self.context.hub.phase() == Phase::Closing {
                return None;
            }
            self.context.run_until(Phase::Closing, self.tracker.changed.notified()).await;
        }
    }

    /// Removes and returns the positions that are already acknowledged.
    pub(crate) fn take_acknowledged(&self) -> Vec<P> {
        let mut marks = self.marks.borrow_mut();
        std::iter::from_fn(|| Some(marks.pop_front_if(|mark| !self.is_pending(mark))?.position)).collect()
    }

    /// Whether an event was given up, so that the source must read it again.
    pub(crate) fn has_unfinished(&self) -> bool {
        self.tracker.first_unfinished.get() != u64::MAX
    }

    fn is_pending(&self, mark: &Mark<P>) -> bool {
        mark.hold.strong_count() > 0 || mark.sequence >= self.tracker.first_unfinished.get()
    }
}

impl Tracker {
    /// Returns the watcher for an event that is being emitted.
    pub(super) fn hold(self: &Rc<Self>) -> Rc<dyn Watcher> {
        let mut current = self.current.borrow_mut();
        let hold: Rc<Hold> =
            current.upgrade().unwrap_or_else(|| Rc::new(Hold { position: self.next.get(), tracker: self.clone() }));
        *current = Rc::downgrade(&hold);
        hold
    }
}

impl Watcher for Hold {
    fn report(&self, outcome: Outcome) {
        if outcome == Outcome::Unfinished {
            self.tracker.first_unfinished.update(|lowest| lowest.min(self.position.sequence));
        }
    }

    fn position(&self) -> Option<&Position> {
        Some(&self.position)
    }

    fn is_skipped(&self) -> bool {
        self.tracker.is_abandoned.get()
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.tracker.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Watchers;
    use crate::hub::{Hub, WiredConnector};

    /// Simulates one event that precedes `position`, and returns its watchers.
    fn emit(ledger: &Ledger<usize>, position: usize) -> Watchers {
        let mut watchers = Watchers::default();
        watchers.add(ledger.tracker.hold());
        ledger.mark(position);
        watchers
    }

    #[test]
    fn positions_are_acknowledged_in_order_and_never_past_an_unfinished_event() {
        let hub = Hub { connectors: vec![WiredConnector::default()], ..Hub::default() };
        let ledger = Ledger::new(Context::new(&hub, 0));
        let [first, second, third, fourth] = [1, 2, 3, 4].map(|position| emit(&ledger, position));
        drop(second);
        assert!(ledger.take_acknowledged().is_empty());
        third.report(Outcome::Unfinished);
        drop((first, third, fourth));
        assert_eq!(ledger.take_acknowledged(), [1, 2]);
        assert!(ledger.has_unfinished());
    }

    #[test]
    fn a_long_window_holds_its_oldest_position_in_bounded_memory() {
        let hub = Hub { connectors: vec![WiredConnector::default()], ..Hub::default() };
        let ledger = Ledger::new(Context::new(&hub, 0));
        let mut window = Watchers::default();
        emit(&ledger, 0);
        (1..=3 * MAX_MARKS).for_each(|position| window.merge(&emit(&ledger, position)));
        assert_eq!((ledger.take_acknowledged(), window.positions().count()), (vec![0], 1));
        assert!(ledger.marks.borrow().len() <= MAX_MARKS);
        drop(window);
        assert_eq!(ledger.take_acknowledged().last(), Some(&(3 * MAX_MARKS)));
    }
}
