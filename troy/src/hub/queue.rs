//! The events that wait for a sink, and their way into a stream of bytes.

use super::{Batch, Context, Delivery, Phase, Unacked};
use crate::format::{Encoder, Format};
use anyhow::{Context as _, Result, ensure};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::Notify;
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::timeout;

/// From so many bytes on, sources wait. Small, so that a slow sink can empty its queue when the flow stops.
const FULL: usize = 32 << 10;
/// From so many bytes on, events fail. Only what cannot wait gets this far: results of windows, and replies.
const MAX_BYTES: usize = 256 << 20;
/// Bytes that are gathered for one write, if more events are there.
const WRITE_SIZE: usize = 128 << 10;

#[derive(Default)]
pub(crate) struct Queue {
    waiting: RefCell<VecDeque<Delivery>>,
    bytes: Cell<usize>,
    is_closed: Cell<bool>,
    is_interrupted: Cell<bool>,
    arrived: Notify,
}

impl Queue {
    pub(crate) fn push(&self, delivery: Delivery) -> Result<()> {
        ensure!(!self.is_closed.get(), "an event is dropped: the output is closed");
        ensure!(self.bytes.get() < MAX_BYTES, "an event is dropped: {MAX_BYTES} bytes wait already");
        if self.bytes.replace(self.bytes.get() + delivery.size) == 0 {
            self.arrived.notify_one();
        }
        self.waiting.borrow_mut().push_back(delivery);
        Ok(())
    }

    /// Returns events that the sink has taken, oldest first, to the front.
    pub(crate) fn put_back(&self, deliveries: Vec<Delivery>) {
        for delivery in deliveries.into_iter().rev() {
            self.bytes.update(|bytes| bytes + delivery.size);
            self.waiting.borrow_mut().push_front(delivery);
        }
        self.arrived.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        self.arrived.notify_one();
    }

    /// Closes it, and fails the events that wait.
    pub(crate) fn abandon(&self) {
        self.close();
        self.resume();
        while self.pop().is_some() {}
    }

    /// Makes it look closed and empty until [`Self::resume`].
    pub(crate) fn interrupt(&self) {
        self.is_interrupted.set(true);
        self.arrived.notify_one();
    }

    pub(crate) fn resume(&self) {
        self.is_interrupted.set(false);
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.borrow().len()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes.get() >= FULL
    }

    /// The next event, or none when the queue is closed and empty.
    pub(crate) async fn next(&self) -> Option<Delivery> {
        // A connector that feeds itself must not keep the thread.
        consume_budget().await;
        while self.len() == 0 && !self.is_closed.get() && !self.is_interrupted.get() {
            self.arrived.notified().await;
        }
        self.pop()
    }

    /// The next event, if one is there.
    pub(crate) fn pop(&self) -> Option<Delivery> {
        let mut delivery = self.waiting.borrow_mut().pop_front_if(|_| !self.is_interrupted.get())?;
        let was_full = self.is_full();
        self.bytes.update(|bytes| bytes - delivery.size);
        if was_full && !self.is_full() {
            delivery.ticket.wake_sources();
        }
        delivery.ticket.start_clock();
        Some(delivery)
    }

    /// Writes all events until the queue is closed. `unacked` acknowledges them.
    pub(crate) async fn write(
        &self,
        context: Context<'_>,
        writer: impl AsyncWrite + Unpin,
        format: &Format,
        unacked: Unacked<'_>,
    ) -> Result<()> {
        unacked.during(self.write_all(context, writer, format, &unacked)).await
    }

    async fn write_all(
        &self,
        context: Context<'_>,
        mut writer: impl AsyncWrite + Unpin,
        format: &Format,
        unacked: &Unacked<'_>,
    ) -> Result<()> {
        let mut write = async |bytes: &[u8]| {
            let written = async { writer.write_all(bytes).await.and(writer.flush().await) };
            anyhow::Ok(timeout(unacked.deadline, written).await.context("the peer takes no more bytes")??)
        };
        let (mut encoder, mut bytes) = (format.encoder()?, Vec::new());
        let (mut is_used, mut events) = (false, 0);
        self.is_interrupted.set(false);
        while let Some(first) = self.next().await {
            is_used = true;
            let (mut next, batch) = (Some(first), Batch::with_capacity(events));
            // A stop must see the progress of a slow reader.
            let size = if context.hub.phase() >= Phase::Draining { WRITE_SIZE / 32 } else { WRITE_SIZE };
            while let Some(delivery) = next {
                if delivery.event.batch.is_none() {
                    encode(&mut encoder, delivery, &mut bytes, &batch).await;
                } else {
                    for one in delivery.unbatch() {
                        encode(&mut encoder, one, &mut bytes, &batch).await;
                    }
                }
                // A source in the middle of a read has had its next turn after two of ours.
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
        unacked.settle().await;
        // An output that is not in use stays empty, also with a compressor.
        if is_used {
            encoder.finish(&mut bytes)?;
        }
        write(&bytes).await
    }
}

/// Adds the event to the batch, unless it cannot be encoded.
async fn encode(encoder: &mut Encoder, delivery: Delivery, out: &mut Vec<u8>, batch: &Batch) {
    let (value, meta) = delivery.event.data.parts();
    if let Err(error) = encoder.encode(value, meta, out).await {
        return delivery.ticket.refuse(&error);
    }
    batch.add(delivery);
}
