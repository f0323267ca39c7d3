//! Tracks the events written to a byte stream until the peer has acknowledged their bytes.
//!
//! The kernel reports only the number of outstanding bytes. An event is acknowledged once at least that many bytes have
//! been written after it. TLS and WebSocket only add bytes, so this also holds for them.

mod diag;
mod gauge;

pub(crate) use gauge::{Gauge, measure};

use super::{Delivery, Hub, Phase, Ticket};
use anyhow::{Result, ensure};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::time::sleep;

/// The writer waits at this many unacknowledged events. The kernel's buffer could hold millions of small ones.
const MAX_EVENTS: usize = 64 << 10;
/// The writer also waits at this much event memory, which compression can make far larger than the bytes written.
const MAX_MEMORY: usize = 32 << 20;
/// The kernel has no notification for acknowledgements, so it is polled with exponential backoff between these bounds.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);

pub(crate) struct Unacked<'a> {
    hub: &'a Hub,
    gauge: Option<Gauge>,
    /// How long the peer may go without acknowledging any bytes.
    pub(super) deadline: Duration,
    /// Whether the stream is local and retains its bytes after this process exits.
    is_inherited: bool,
    /// Each batch with its end offset in the stream, its number of events, and their memory usage.
    batches: RefCell<VecDeque<(Batch, u64, usize, usize)>>,
    written: Cell<u64>,
    acknowledged: Cell<u64>,
    /// The gauge's last reading, and when it last decreased.
    outstanding: Cell<u64>,
    fallen: Cell<Instant>,
    events: Cell<usize>,
    memory: Cell<usize>,
    changed: Notify,
}

/// The tickets of one write. A clone retains the unacknowledged ones for the next connection.
#[derive(Clone, Default)]
pub(crate) struct Batch(Rc<RefCell<(Vec<Ticket>, usize)>>);

impl Batch {
    pub(crate) fn with_capacity(events: usize) -> Self {
        Self(Rc::new(RefCell::new((Vec::with_capacity(events), 0))))
    }

    pub(crate) fn add(&self, delivery: Delivery) {
        let (tickets, memory) = &mut *self.0.borrow_mut();
        tickets.push(delivery.ticket);
        *memory += delivery.size;
    }

    pub(crate) fn len(&self) -> usize {
        self.0.borrow().0.len()
    }

    fn ack(&self) {
        self.0.take().0.into_iter().for_each(Ticket::ack);
    }
}

impl<'a> Unacked<'a> {
    /// Without a gauge, events are acknowledged as soon as they are written.
    pub(crate) fn new(hub: &'a Hub, gauge: Option<Gauge>, deadline: Duration) -> Self {
        Self {
            hub,
            gauge,
            deadline,
            is_inherited: false,
            batches: RefCell::default(),
            written: Cell::new(0),
            acknowledged: Cell::new(0),
            outstanding: Cell::new(0),
            fallen: Cell::new(Instant::now()),
            events: Cell::new(0),
            memory: Cell::new(0),
            changed: Notify::new(),
        }
    }

    /// Creates a tracker for standard output or a pipe. The reader may be waiting for this process to exit, so the exit
    /// does not wait for the reader.
    pub(crate) fn of_output(hub: &'a Hub, gauge: Gauge) -> Self {
        let mut unacked = Self::new(hub, Some(gauge), Duration::MAX);
        unacked.is_inherited = unacked.gauge.as_ref().is_some_and(Gauge::is_local);
        unacked
    }

    /// Runs the writer while polling for acknowledgements.
    pub(crate) async fn during<T>(&self, writer: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            result = writer => result,
            Err(error) = self.follow() => Err(error),
        }
    }

    /// Adds a batch whose `bytes` were written and flushed. Waits until there is capacity for more.
    pub(crate) async fn push(&self, batch: Batch, bytes: usize) -> Result<()> {
        let events = batch.len();
        let memory = batch.0.borrow().1;
        self.written.update(|written| written + bytes as u64);
        self.batches.borrow_mut().push_back((batch, self.written.get(), events, memory));
        self.count(|sum| sum + events, |sum| sum + memory);
        self.check()?;
        self.changed.notify_waiters();
        self.until(|| self.events.get() < MAX_EVENTS && self.memory.get() < MAX_MEMORY).await;
        Ok(())
    }

    /// Waits until all events are acknowledged.
    pub(crate) async fn settle(&self) {
        self.until(|| self.is_empty()).await;
    }

    fn is_empty(&self) -> bool {
        self.batches.borrow().is_empty()
    }

    async fn until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.changed.notified().await;
        }
    }

    async fn follow(&self) -> Result<Infallible> {
        loop {
            self.until(|| !self.is_empty()).await;
            let start = Instant::now();
            let before = self.acknowledged.get();
            let mut pause = FIRST_PAUSE;
            while !self.is_empty() && self.acknowledged.get() == before {
                ensure!(start.max(self.fallen.get()).elapsed() < self.deadline, "timed out writing to the peer");
                sleep(pause).await;
                pause = LONGEST_PAUSE.min(2 * pause);
                self.check()?;
                let hub = self.hub;
                if self.is_inherited && (hub.phase() == Phase::Closing || hub.activity.busy.get() == hub.unread.get()) {
                    self.acknowledge(self.written.get());
                }
            }
        }
    }

    /// Reads the gauge and acknowledges events. Fails if the remaining bytes will never be acknowledged.
    fn check(&self) -> Result<()> {
        let (outstanding, error) = self.gauge.as_ref().map_or((Some(0), None), Gauge::read);
        // A Unix socket reports buffer memory, which far exceeds the payload of small writes. Its peer can read for a
        // long time before any event is acknowledged, so every decrease counts as progress.
        if outstanding.is_some_and(|bytes| bytes < self.outstanding.replace(bytes)) {
            self.fallen.set(Instant::now());
            self.hub.activity.advance();
        }
        if let Some(position) = outstanding.and_then(|bytes| self.written.get().checked_sub(bytes)) {
            self.acknowledge(position);
        }
        match error {
            Some(error) if !self.is_empty() => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn acknowledge(&self, position: u64) {
        self.acknowledged.update(|before| before.max(position));
        let next = || self.batches.borrow_mut().pop_front_if(|(_, end, ..)| *end <= position);
        while let Some((batch, _, events, memory)) = next() {
            self.count(|sum| sum - events, |sum| sum - memory);
            batch.ack();
            self.changed.notify_waiters();
        }
    }

    fn count(&self, events: impl Fn(usize) -> usize, memory: impl Fn(usize) -> usize) {
        self.events.update(&events);
        self.memory.update(memory);
        if self.is_inherited {
            self.hub.unread.update(events);
        }
    }
}

impl Drop for Unacked<'_> {
    fn drop(&mut self) {
        if !self.is_empty() {
            let _ = self.check();
        }
        let events = self.events.get();
        self.count(|sum| sum - events, |_| 0);
    }
}
