//! The events that wait for a sink, and their way into a stream of bytes.

use super::{Busy, Context};
use crate::event::{Event, Outcome, Watchers};
use crate::format::{Encoder, Format};
use anyhow::{Context as _, Result, ensure};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::mem::take;
use std::time::{Duration, Instant};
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

/// An event for a sink.
#[derive(Clone)]
pub(crate) struct Delivery {
    pub(crate) event: Event,
    pub(crate) ticket: Ticket,
    size: usize,
}

/// Acknowledges an event. If it is dropped without that, the event has failed.
#[derive(Clone)]
pub(crate) struct Ticket {
    watchers: Watchers,
    /// When the sink took the event; measured only if there is a watcher.
    taken: Option<Instant>,
    busy: Busy,
}

impl Delivery {
    pub(super) fn new(event: Event, busy: Busy) -> Self {
        Self { ticket: Ticket { watchers: event.watchers.clone(), taken: None, busy }, size: event.size(), event }
    }

    /// One delivery for each event in a batch, for a sink that sends them to different places.
    pub(crate) fn unbatch(mut self) -> Vec<Self> {
        if self.event.batch.is_none() {
            return vec![self];
        }
        let watchers = take(&mut self.ticket.watchers);
        let each = self.event.elements().zip(self.event.watchers_by_element()).map(|((value, meta), own)| {
            let new =
                Event::new(self.event.id, (value.clone_static(), meta.clone_static()).into(), self.event.ingest_ns);
            let mut one = Self::new(Event { watchers: own, ..new }, self.ticket.busy.clone());
            one.ticket.watchers = watchers.clone();
            one
        });
        each.collect()
    }
}

impl Ticket {
    pub(crate) fn ack(mut self) {
        take(&mut self.watchers).report(Outcome::Ack(self.taken.map(|at| at.elapsed()).unwrap_or_default()));
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.watchers.report(Outcome::Fail);
    }
}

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

    pub(crate) fn close(&self) {
        self.is_closed.set(true);
        self.arrived.notify_one();
    }

    /// Closes it, and fails the events that wait.
    pub(crate) fn abandon(&self) {
        self.close();
        while self.pop().is_some() {}
    }

    /// Ends [`Self::write`] after the events that it has taken. The others wait for the next call.
    pub(crate) fn interrupt(&self) {
        self.is_interrupted.set(true);
        self.arrived.notify_one();
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.borrow().len()
    }

    pub(super) fn is_full(&self) -> bool {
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

    fn pop(&self) -> Option<Delivery> {
        let mut delivery = self.waiting.borrow_mut().pop_front_if(|_| !self.is_interrupted.get())?;
        let was_full = self.is_full();
        self.bytes.update(|bytes| bytes - delivery.size);
        if was_full && !self.is_full() {
            delivery.ticket.busy.0.changed.notify_waiters();
        }
        delivery.ticket.taken = (!delivery.ticket.watchers.is_empty()).then(Instant::now);
        Some(delivery)
    }

    /// Writes all events until the queue is closed. Each is acknowledged when the system has taken its bytes.
    pub(crate) async fn write(
        &self,
        context: Context<'_>,
        mut writer: impl AsyncWrite + Unpin,
        format: &Format,
        deadline: Duration,
    ) -> Result<()> {
        let mut write = async |bytes: &[u8]| {
            let written = async { writer.write_all(bytes).await.and(writer.flush().await) };
            anyhow::Ok(timeout(deadline, written).await.context("the peer takes no more bytes")??)
        };
        let (mut encoder, mut bytes, mut tickets) = (format.encoder()?, Vec::new(), Vec::new());
        let mut is_used = false;
        self.is_interrupted.set(false);
        while let Some(first) = self.next().await {
            is_used = true;
            let mut next = Some(first);
            while let Some(Delivery { event, ticket, .. }) = next {
                match encode(&mut encoder, &event, &mut bytes).await {
                    Ok(()) => tickets.push(ticket),
                    Err(error) => context.report(&error),
                }
                // A source in the middle of a read has had its next turn after two of ours.
                for _ in 0..2 {
                    if self.len() == 0 {
                        yield_now().await;
                    }
                }
                next = if bytes.len() + tickets.len() < WRITE_SIZE { self.pop() } else { None };
            }
            write(&bytes).await.with_context(|| format!("cannot write {} events", tickets.len()))?;
            bytes.clear();
            tickets.drain(..).for_each(Ticket::ack);
        }
        // An output that is not in use stays empty, also with a compressor.
        if is_used {
            encoder.finish(&mut bytes)?;
        }
        write(&bytes).await
    }
}

async fn encode(encoder: &mut Encoder, event: &Event, out: &mut Vec<u8>) -> Result<()> {
    for (value, meta) in event.elements() {
        encoder.encode(value, meta, out).await?;
    }
    Ok(())
}
