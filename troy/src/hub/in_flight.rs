//! The events that a sink has sent on one connection, and that the peer has not yet acknowledged.
//!
//! Their size is limited to a few seconds of the link's throughput. That bounds the duplicates after a disconnect, the
//! time that a stop needs, and the delay of keep-alives and acknowledgements that queue behind the data.

use super::{Delivery, Queue};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The initial and smallest window: one second at 512 kbit/s.
const MIN_WINDOW_BYTES: usize = 64 << 10;
/// The largest window: the bandwidth-delay product of a 100 Mbit/s link with a 300 ms round trip.
const MAX_WINDOW_BYTES: usize = 4 << 20;
/// The window grows while acknowledgements arrive within this time of the fastest one, and shrinks otherwise.
const TARGET_QUEUE_DELAY: Duration = Duration::from_secs(1);

/// Unacknowledged events by id, oldest first. Dropping this returns them to the front of the queue.
pub(crate) struct InFlight<'a, K> {
    queue: &'a Queue,
    sent: RefCell<VecDeque<Sent<K>>>,
    /// The total size of the messages in `sent`.
    bytes: Cell<usize>,
    window: Cell<Window>,
    changed: Notify,
}

struct Sent<K> {
    id: K,
    delivery: Delivery,
    /// The size of the encoded message.
    bytes: usize,
    at: Instant,
    /// Whether at least half of the window was in use. Otherwise the latency says nothing about a larger window.
    tests_window: bool,
}

/// The limit on unacknowledged bytes, adapted to the latency of acknowledgements.
#[derive(Clone, Copy)]
struct Window {
    bytes: usize,
    min_latency: Duration,
}

impl Window {
    fn on_response<K>(mut self, sent: &Sent<K>, latency: Duration) -> Self {
        self.min_latency = self.min_latency.min(latency);
        if latency > self.min_latency + TARGET_QUEUE_DELAY {
            self.bytes = self.bytes.saturating_sub(sent.bytes / 2).max(MIN_WINDOW_BYTES);
        } else if sent.tests_window {
            // A large message has the minimum latency even on a slow link, so its size must not count in full.
            self.bytes = (self.bytes + sent.bytes.min(MIN_WINDOW_BYTES)).min(MAX_WINDOW_BYTES);
        }
        self
    }
}

impl<'a, K: PartialEq> InFlight<'a, K> {
    pub(crate) fn new(queue: &'a Queue) -> Self {
        let window = Cell::new(Window { bytes: MIN_WINDOW_BYTES, min_latency: Duration::MAX });
        Self { queue, sent: RefCell::default(), bytes: Cell::new(0), window, changed: Notify::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.sent.borrow().len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether fewer than `max_events` are in flight, and the window has room. One message of any size always fits.
    pub(crate) fn has_capacity(&self, max_events: usize) -> bool {
        self.len() < max_events && self.bytes.get() < self.window.get().bytes
    }

    pub(crate) async fn wait_for_capacity(&self, max_events: usize) {
        while !self.has_capacity(max_events) {
            self.changed.notified().await;
        }
    }

    /// Waits until at least one event is in flight.
    pub(crate) async fn wait_until_busy(&self) {
        while self.is_empty() {
            self.changed.notified().await;
        }
    }

    /// Adds an event whose encoded message has `bytes` bytes.
    pub(crate) fn push(&self, id: K, delivery: Delivery, bytes: usize) {
        self.bytes.update(|total| total + bytes);
        let tests_window = 2 * self.bytes.get() >= self.window.get().bytes;
        self.sent.borrow_mut().push_back(Sent { id, delivery, bytes, at: Instant::now(), tests_window });
        self.changed.notify_waiters();
    }

    /// Removes the event with this id, to which the peer has responded.
    pub(crate) fn take(&self, id: &K) -> Option<Delivery> {
        self.take_first(|candidate| candidate == id)
    }

    pub(crate) fn take_oldest(&self) -> Option<Delivery> {
        self.take_first(|_| true)
    }

    /// Removes the oldest event whose id matches.
    pub(crate) fn take_first(&self, matches: impl Fn(&K) -> bool) -> Option<Delivery> {
        let index = self.sent.borrow().iter().position(|sent| matches(&sent.id))?;
        let sent = self.sent.borrow_mut().remove(index)?;
        self.bytes.update(|total| total - sent.bytes);
        self.window.update(|window| window.on_response(&sent, sent.at.elapsed()));
        self.changed.notify_waiters();
        Some(sent.delivery)
    }
}

impl<K> Drop for InFlight<'_, K> {
    fn drop(&mut self) {
        self.queue.requeue(self.sent.take().into_iter().map(|sent| sent.delivery).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::{Event, EventId};
    use crate::hub::health::Work;
    use crate::hub::{Hub, WiredConnector};
    use crate::prelude::*;

    fn delivery(number: u64) -> Delivery {
        let hub = Hub { connectors: vec![WiredConnector::default()], ..Hub::default() };
        let event = Event::new(EventId::default(), (Value::from(number), Value::object()).into(), 0);
        Delivery::new(Box::new(event), 0, 0, hub.busy_guard(0, Work::Event))
    }

    #[test]
    fn acknowledgements_match_by_id_and_the_rest_is_requeued_in_order() {
        let queue = Queue::default();
        let in_flight = InFlight::new(&queue);
        for id in 1..=3 {
            in_flight.push(id, delivery(id), MIN_WINDOW_BYTES / 2);
        }
        assert!(!in_flight.has_capacity(usize::MAX));
        assert!(in_flight.take(&2).is_some() && in_flight.take(&2).is_none());
        drop(in_flight);
        let requeued = std::iter::from_fn(|| queue.pop()?.event.data.parts().0.as_u64());
        assert_eq!(Vec::from_iter(requeued), [1, 3]);
    }

    #[test]
    fn the_window_adapts_to_the_throughput_of_the_link() {
        let sent = Sent { id: (), delivery: delivery(0), bytes: 4096, at: Instant::now(), tests_window: true };
        for (bytes_per_second, expected) in [(1e3, 64..65), (256e3, 240..300), (1e8, 4096..4097)] {
            let mut window = Window { bytes: MIN_WINDOW_BYTES, min_latency: Duration::from_millis(50) };
            for _ in 0..2000 {
                window = window.on_response(&sent, Duration::from_secs_f64(window.bytes as f64 / bytes_per_second));
            }
            assert!(expected.contains(&(window.bytes >> 10)), "{} bytes at {bytes_per_second} B/s", window.bytes);
        }
    }
}
