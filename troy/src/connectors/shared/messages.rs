//! Helpers for connectors that exchange whole messages instead of a byte stream.

use crate::event::Event;
use crate::format::Format;
use crate::hub::{Context, Delivery, Phase, Queue, Retry};
use crate::prelude::*;
use anyhow::Result;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use tokio::sync::Notify;
use tokio::task::yield_now;

/// Returns the next event, if a source can produce one without waiting for input.
pub(crate) async fn next_if_ready(queue: &Queue) -> Option<Delivery> {
    // Yielding twice guarantees that a source in the middle of a read has been polled again.
    for _ in 0..2 {
        if queue.len() == 0 {
            yield_now().await;
        }
    }
    queue.pop()
}

/// Encodes an event as a complete stream, so that the message can be decoded alone.
async fn encode(format: &Format, event: &Event) -> Result<Vec<u8>> {
    let mut encoder = format.encoder()?;
    let mut bytes = Vec::new();
    for (value, meta) in event.elements() {
        encoder.encode(value, meta, &mut bytes).await?;
    }
    encoder.finish(&mut bytes)?;
    Ok(bytes)
}

/// Returns the metadata field `$connector.key` of an event.
pub(crate) fn meta_field<'a>(event: &'a Event, connector: &str, key: &str) -> Option<&'a Value<'a>> {
    event.data.parts().1.get(connector)?.get(key)
}

/// Returns the next event and its encoded message. Splits batches, and rejects events that cannot be encoded.
pub(crate) async fn next_message(queue: &Queue, format: &Format) -> Option<(Delivery, Vec<u8>)> {
    loop {
        let delivery = queue.next().await?;
        if delivery.event.batch.is_some() {
            queue.requeue(delivery.unbatch());
            continue;
        }
        match encode(format, &delivery.event).await {
            Ok(message) => return Some((delivery, message)),
            Err(error) => delivery.ticket.reject(&error),
        }
    }
}

/// Calls `connection` again after each error, until it returns `Ok` or the flow closes.
pub(crate) async fn run_with_reconnect<'a>(
    context: Context<'a>,
    peer: &str,
    mut connection: impl AsyncFnMut(&mut Retry<'a>) -> Result<()>,
) -> Result<()> {
    let hold_until_drain = async {
        let _busy = context.busy_guard();
        context.wait_for_phase(Phase::Draining).await;
        Ok(())
    };
    let connections = async {
        // The server may be a connector of this process.
        context.hub.wait_until(|| context.hub.is_ready()).await;
        let mut retry = context.retry();
        while let Err(error) = connection(&mut retry).await {
            let Some(result) = context.run_until(Phase::Closing, retry.back_off(error.context(peer.to_owned()))).await
            else {
                break;
            };
            result?;
        }
        Ok(())
    };
    tokio::try_join!(hold_until_drain, connections).map(drop)
}

/// The events sent on one connection that the peer has not yet acknowledged, oldest first. Dropping this requeues them.
pub(crate) struct InFlight<'a> {
    queue: &'a Queue,
    /// Each unacknowledged event, with the size of its encoded message in bytes.
    sent: RefCell<VecDeque<(Delivery, usize)>>,
    /// The total size of the messages in `sent`.
    bytes: Cell<usize>,
    changed: Notify,
}

impl<'a> InFlight<'a> {
    /// The limit on unacknowledged bytes: the bandwidth-delay product of a 100 Mbit/s link with a 300 ms round trip.
    const MAX_BYTES: usize = 4 << 20;

    pub(crate) fn new(queue: &'a Queue) -> Self {
        Self { queue, sent: RefCell::default(), bytes: Cell::new(0), changed: Notify::new() }
    }

    /// Whether fewer than `limit` events, and fewer than `MAX_BYTES` bytes, are in flight.
    pub(crate) fn has_capacity(&self, limit: usize) -> bool {
        self.sent.borrow().len() < limit && self.bytes.get() < Self::MAX_BYTES
    }

    pub(crate) async fn wait_for_capacity(&self, limit: usize) {
        while !self.has_capacity(limit) {
            self.changed.notified().await;
        }
    }

    pub(crate) fn push(&self, delivery: Delivery, size: usize) {
        self.bytes.update(|bytes| bytes + size);
        self.sent.borrow_mut().push_back((delivery, size));
    }

    /// Removes the oldest event.
    pub(crate) fn pop(&self) -> Option<Delivery> {
        let (delivery, size) = self.sent.borrow_mut().pop_front()?;
        self.bytes.update(|bytes| bytes - size);
        self.changed.notify_one();
        Some(delivery)
    }

    /// Acknowledges and removes the oldest event.
    pub(crate) fn ack(&self) {
        if let Some(delivery) = self.pop() {
            delivery.ticket.ack();
        }
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.queue.requeue(std::iter::from_fn(|| self.pop()).collect());
    }
}
