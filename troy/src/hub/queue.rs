//! A sink's event queue, and the loop that writes it to a byte stream.

use super::{Context, Delivery, Phase, TicketBatch, UnackedEvents};
use crate::format::{Encoder, Format};
use anyhow::{Context as _, Result, ensure};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;

/// Sources wait when the queue reaches this size. It is small so that a slow sink can drain it when the flow stops.
const HIGH_WATER_BYTES: usize = 32 << 10;
/// Events fail above this size. Only events that cannot wait reach it: window results and replies.
const MAX_BYTES: usize = 256 << 20;
/// Queued events are coalesced into writes of about this size.
const WRITE_BATCH_BYTES: usize = 128 << 10;

/// The events that are waiting for one sink. Sources pause while it is full.
#[derive(Default)]
pub(crate) struct Queue {
    deliveries: RefCell<VecDeque<Delivery>>,
    /// The approximate memory usage of the queued events.
    bytes: Cell<usize>,
    /// Whether no more events are accepted.
    is_closed: Cell<bool>,
    /// Whether the queue temporarily appears closed and empty, to stop the writer of a broken connection.
    is_interrupted: Cell<bool>,
    /// How many more events may be dequeued while the hub probes a peer that refuses everything. `None` is no limit.
    allowance: Cell<Option<usize>>,
    /// Whether retries were put at the front, and no new event has been dequeued since.
    owes_new_event: Cell<bool>,
    notify: Notify,
}

impl Queue {
    /// Appends an event to the queue. Fails if the queue is closed or has reached `MAX_BYTES`.
    pub(crate) fn push(&self, delivery: Delivery) -> Result<()> {
        ensure!(!self.is_closed.get(), "dropped an event: the sink's queue is closed");
        ensure!(self.bytes.get() < MAX_BYTES, "dropped an event: the queue has reached its limit of {MAX_BYTES} bytes");
        if self.bytes.replace(self.bytes.get() + delivery.size) == 0 {
            self.notify.notify_one();
        }
        self.deliveries.borrow_mut().push_back(delivery);
        Ok(())
    }

    /// Returns dequeued events to the front of the queue. `deliveries` is ordered oldest first.
    pub(crate) fn requeue(&self, deliveries: Vec<Delivery>) {
        if !deliveries.is_empty() {
            // An event that comes back, or a batch that was split, has not probed the peer yet.
            self.allowance.update(|allowance| allowance.map(|events| events.max(1)));
        }
        for delivery in deliveries.into_iter().rev() {
            self.bytes.update(|bytes| bytes + delivery.size);
            self.deliveries.borrow_mut().push_front(delivery);
        }
        self.notify.notify_one();
    }

    pub(super) fn set_allowance(&self, allowance: Option<usize>) {
        self.allowance.set(allowance);
        self.owes_new_event.set(false);
        self.notify.notify_one();
    }

    /// Puts an event that has failed before at the front of the queue.
    pub(super) fn retry(&self, delivery: Delivery) {
        self.owes_new_event.set(true);
        self.requeue(vec![delivery]);
    }

    /// Whether retries may be added without starving the new events, which could show that the peer works.
    pub(super) fn accepts_retries(&self) -> bool {
        self.len() == 0 || !self.owes_new_event.get()
    }

    /// Whether an earlier attempt to deliver the next event has failed.
    pub(crate) fn starts_with_retry(&self) -> bool {
        self.deliveries.borrow().front().is_some_and(|delivery| delivery.ticket.is_retry())
    }

    /// Removes and returns the events that their source has skipped.
    pub(super) fn take_skipped(&self) -> VecDeque<Delivery> {
        let (skipped, remaining): (VecDeque<_>, VecDeque<_>) =
            self.deliveries.take().into_iter().partition(|delivery| delivery.ticket.is_skipped());
        self.bytes.set(remaining.iter().map(|delivery| delivery.size).sum());
        self.deliveries.replace(remaining);
        skipped
    }

    pub(super) fn has_allowance(&self) -> bool {
        self.allowance.get() != Some(0) || self.is_closed.get()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        self.notify.notify_one();
    }

    /// Closes the queue, and fails the queued events.
    pub(crate) fn abort(&self) {
        self.close();
        self.resume();
        while self.pop().is_some() {}
    }

    /// Makes the queue appear closed and empty until [`Self::resume`].
    pub(crate) fn interrupt(&self) {
        self.is_interrupted.set(true);
        self.notify.notify_one();
    }

    /// Ends an interruption, so that queued events can be dequeued again.
    pub(crate) fn resume(&self) {
        self.is_interrupted.set(false);
    }

    pub(crate) fn len(&self) -> usize {
        self.deliveries.borrow().len()
    }

    /// Whether the queue has reached the size at which sources must wait.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes.get() >= HIGH_WATER_BYTES
    }

    /// Waits for the next event. Returns `None` when the queue is closed and empty.
    pub(crate) async fn next(&self) -> Option<Delivery> {
        // A connector that feeds its own input must not monopolize the thread.
        consume_budget().await;
        while (self.len() == 0 || !self.has_allowance()) && !self.is_closed.get() && !self.is_interrupted.get() {
            self.notify.notified().await;
        }
        self.pop()
    }

    /// Returns the next event without waiting.
    pub(crate) fn pop(&self) -> Option<Delivery> {
        if self.is_interrupted.get() || !self.has_allowance() {
            return None;
        }
        let mut delivery = self.deliveries.borrow_mut().pop_front()?;
        self.allowance.update(|allowance| allowance.map(|events| events.saturating_sub(1)));
        let was_full = self.is_full();
        self.bytes.update(|bytes| bytes - delivery.size);
        if was_full && !self.is_full() {
            delivery.ticket.wake_sources();
        }
        if !delivery.ticket.is_retry() {
            self.owes_new_event.set(false);
        }
        delivery.ticket.start_attempt();
        Some(delivery)
    }

    /// Writes all events until the queue is closed. `unacked` acknowledges them.
    pub(crate) async fn write(
        &self,
        context: Context<'_>,
        writer: impl AsyncWrite + Unpin,
        format: &Format,
        unacked: UnackedEvents<'_>,
    ) -> Result<()> {
        unacked.track(self.write_all(context, writer, format, &unacked)).await
    }

    async fn write_all(
        &self,
        context: Context<'_>,
        mut writer: impl AsyncWrite + Unpin,
        format: &Format,
        unacked: &UnackedEvents<'_>,
    ) -> Result<()> {
        let mut write = async |bytes: &[u8]| {
            let written = async { writer.write_all(bytes).await.and(writer.flush().await) };
            anyhow::Ok(unacked.while_moving(written).await??)
        };
        let mut encoder = format.encoder()?;
        let mut bytes = Vec::new();
        let mut has_written = false;
        let mut events = 0;
        self.is_interrupted.set(false);
        while let Some(first) = self.next().await {
            has_written = true;
            let mut next = Some(first);
            let batch = TicketBatch::with_capacity(events);
            // Use smaller writes during a drain, so that a slow reader still shows progress.
            let size = if context.hub.phase() >= Phase::Draining { WRITE_BATCH_BYTES / 32 } else { WRITE_BATCH_BYTES };
            while let Some(delivery) = next {
                if delivery.event.batch.is_none() {
                    encode(&mut encoder, delivery, &mut bytes, &batch).await;
                } else {
                    for element in delivery.unbatch() {
                        encode(&mut encoder, element, &mut bytes, &batch).await;
                    }
                }
                // Yielding twice guarantees that a source in the middle of a read has been polled again.
                for _ in 0..2 {
                    if self.len() == 0 {
                        yield_now().await;
                    }
                }
                next = if bytes.len() + batch.len() < size { self.pop() } else { None };
            }
            events = batch.len();
            encoder.flush(&mut bytes)?;
            write(&bytes).await.with_context(|| format!("cannot write {} events", batch.len()))?;
            unacked.push(batch, bytes.len()).await?;
            bytes.clear();
        }
        unacked.wait_until_empty().await;
        // An unused output must stay empty, so it gets no compression trailer.
        if has_written {
            encoder.finish(&mut bytes)?;
        }
        write(&bytes).await
    }
}

/// Encodes the event and adds it to the batch, or rejects it if it cannot be encoded.
async fn encode(encoder: &mut Encoder, delivery: Delivery, out: &mut Vec<u8>, batch: &TicketBatch) {
    let (value, meta) = delivery.event.data.parts();
    if let Err(error) = encoder.encode(value, meta, out).await {
        return delivery.ticket.reject(&error);
    }
    batch.add(delivery);
}
