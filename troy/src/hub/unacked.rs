//! Tracks the events written to a byte stream until the peer has acknowledged their bytes.
//!
//! The kernel reports only the number of outstanding bytes. An event is acknowledged once at least that many bytes have
//! been written after it. TLS and WebSocket only add bytes, so this also holds for them.

mod diag;
mod gauge;

pub(crate) use gauge::{SendQueueGauge, attach_gauge};

use super::{Context, Delivery, Phase, Ticket};
use anyhow::{Result, ensure};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::time::sleep;

/// The writer waits at this many unacknowledged events. The kernel's buffer could hold millions of small ones.
const MAX_EVENTS: usize = 64 << 10;
/// The writer also waits at this much event memory, which compression can make far larger than the bytes written.
const MAX_MEMORY_BYTES: usize = 32 << 20;
/// The kernel has no notification for acknowledgements, so it is polled with exponential backoff between these bounds.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How often a write that has to wait is checked for progress.
const WRITE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A peer that resets each connection still acknowledges its first bytes, so they do not unblock the connector.
const MIN_CONNECTION_AGE: Duration = Duration::from_secs(1);

/// The events that were written to a byte stream, and whose bytes the peer has not yet acknowledged.
pub(crate) struct UnackedEvents<'a> {
    context: Context<'a>,
    /// Measures the bytes that have not reached the peer. Without it, events are acknowledged when they are written.
    gauge: Option<SendQueueGauge>,
    /// How long the peer may go without acknowledging any bytes.
    stall_timeout: Duration,
    /// Whether the stream is local and retains its bytes after this process exits.
    outlives_process: bool,
    /// Each batch with its end offset in the stream, its number of events, and their memory usage.
    batches: RefCell<VecDeque<(TicketBatch, u64, usize, usize)>>,
    /// The total number of bytes written to the stream.
    written: Cell<u64>,
    /// The stream offset up to which the peer has acknowledged the bytes.
    acknowledged: Cell<u64>,
    /// The written minus the undelivered bytes at the gauge's last reading. It can be negative for a Unix socket.
    moved: Cell<i128>,
    created_at: Instant,
    /// When `moved` last increased.
    last_progress_at: Cell<Instant>,
    /// The number of unacknowledged events.
    events: Cell<usize>,
    /// The memory usage of the unacknowledged events in bytes.
    memory: Cell<usize>,
    changed: Notify,
}

/// The acknowledgement handles of the events in one write, and those events' memory usage in bytes. A clone retains the
/// unacknowledged ones for the next connection.
#[derive(Clone, Default)]
pub(crate) struct TicketBatch(Rc<RefCell<(Vec<Ticket>, usize)>>);

impl TicketBatch {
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

impl<'a> UnackedEvents<'a> {
    /// Creates a tracker. Without a gauge, events are acknowledged as soon as they are written.
    pub(crate) fn new(context: Context<'a>, gauge: Option<SendQueueGauge>, stall_timeout: Duration) -> Self {
        Self {
            context,
            gauge,
            stall_timeout,
            outlives_process: false,
            batches: RefCell::default(),
            written: Cell::new(0),
            acknowledged: Cell::new(0),
            moved: Cell::new(0),
            created_at: Instant::now(),
            last_progress_at: Cell::new(Instant::now()),
            events: Cell::new(0),
            memory: Cell::new(0),
            changed: Notify::new(),
        }
    }

    /// Creates a tracker for standard output or a pipe. The reader may be waiting for this process to exit, so the exit
    /// does not wait for the reader.
    pub(crate) fn for_output(context: Context<'a>, gauge: SendQueueGauge) -> Self {
        let mut unacked = Self::new(context, Some(gauge), Duration::MAX);
        unacked.outlives_process = unacked.gauge.as_ref().is_some_and(SendQueueGauge::is_local);
        unacked
    }

    /// Runs the writer while polling for acknowledgements.
    pub(crate) async fn track<T>(&self, writer: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            result = writer => result,
            Err(error) = self.poll_acks() => Err(error),
        }
    }

    /// Runs a write, however long it takes. Fails if no byte reaches the peer for the stall timeout.
    pub(crate) async fn while_moving<T>(&self, write: impl Future<Output = T>) -> Result<T> {
        let watch = async {
            let start = Instant::now();
            loop {
                sleep(WRITE_POLL_INTERVAL).await;
                self.poll_gauge()?;
                self.ensure_progress_since(start)?;
            }
        };
        tokio::select! {
            biased;
            result = write => Ok(result),
            error = watch => error,
        }
    }

    fn ensure_progress_since(&self, start: Instant) -> Result<()> {
        ensure!(start.max(self.last_progress_at.get()).elapsed() < self.stall_timeout, "timed out writing to the peer");
        Ok(())
    }

    /// Adds a batch whose `bytes` were written and flushed. Waits until there is capacity for more.
    pub(crate) async fn push(&self, batch: TicketBatch, bytes: usize) -> Result<()> {
        let events = batch.len();
        let memory = batch.0.borrow().1;
        self.written.update(|written| written + bytes as u64);
        self.batches.borrow_mut().push_back((batch, self.written.get(), events, memory));
        self.update_totals(|sum| sum + events, |sum| sum + memory);
        self.poll_gauge()?;
        self.changed.notify_waiters();
        self.wait_until(|| self.events.get() < MAX_EVENTS && self.memory.get() < MAX_MEMORY_BYTES).await;
        Ok(())
    }

    /// Waits until all events are acknowledged.
    pub(crate) async fn wait_until_empty(&self) {
        self.wait_until(|| self.is_empty()).await;
    }

    fn is_empty(&self) -> bool {
        self.batches.borrow().is_empty()
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.changed.notified().await;
        }
    }

    async fn poll_acks(&self) -> Result<!> {
        loop {
            self.wait_until(|| !self.is_empty()).await;
            let start = Instant::now();
            let before = self.acknowledged.get();
            let mut interval = MIN_POLL_INTERVAL;
            while !self.is_empty() && self.acknowledged.get() == before {
                self.ensure_progress_since(start)?;
                sleep(interval).await;
                interval = MAX_POLL_INTERVAL.min(2 * interval);
                self.poll_gauge()?;
                let hub = self.context.hub;
                if self.outlives_process
                    && (hub.phase() == Phase::Closing || hub.activity.busy_count.get() == hub.unread_events.get())
                {
                    self.acknowledge(self.written.get());
                }
            }
        }
    }

    /// Reads the gauge and acknowledges events. Fails if the remaining bytes will never be acknowledged.
    fn poll_gauge(&self) -> Result<()> {
        let (outstanding, error) = self.gauge.as_ref().map_or((Some(0), None), SendQueueGauge::read);
        // A Unix socket reports buffer memory, which far exceeds the payload of small writes. Its peer can read for a
        // long time before any event is acknowledged, so every increase counts as progress.
        let written = self.gauge.as_ref().map_or(0, SendQueueGauge::written);
        let moved = outstanding.map(|outstanding| i128::from(written) - i128::from(outstanding));
        if moved.is_some_and(|moved| moved > self.moved.replace(moved)) {
            self.last_progress_at.set(Instant::now());
            if self.created_at.elapsed() >= MIN_CONNECTION_AGE {
                self.context.record_progress();
            }
        }
        if let Some(position) = outstanding.and_then(|bytes| self.written.get().checked_sub(bytes)) {
            self.acknowledge(position);
        }
        match error {
            Some(error) if !self.is_empty() => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Acknowledges the batches that end at or before this byte offset in the stream.
    fn acknowledge(&self, position: u64) {
        self.acknowledged.update(|before| before.max(position));
        let next = || self.batches.borrow_mut().pop_front_if(|(_, end, ..)| *end <= position);
        while let Some((batch, _, events, memory)) = next() {
            self.update_totals(|sum| sum - events, |sum| sum - memory);
            batch.ack();
            self.changed.notify_waiters();
        }
    }

    /// Applies the given functions to the totals of unacknowledged events and of their memory usage.
    fn update_totals(&self, events: impl Fn(usize) -> usize, memory: impl Fn(usize) -> usize) {
        self.events.update(&events);
        self.memory.update(memory);
        if self.outlives_process {
            self.context.hub.unread_events.update(events);
        }
    }
}

impl Drop for UnackedEvents<'_> {
    fn drop(&mut self) {
        if !self.is_empty() {
            let _ = self.poll_gauge();
        }
        let events = self.events.get();
        self.update_totals(|sum| sum - events, |_| 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hub::{Hub, WiredConnector};
    use tokio::io::AsyncWriteExt;
    use tokio::net::UnixStream;

    #[tokio::test]
    async fn a_write_may_outlast_the_timeout_as_long_as_the_peer_reads() {
        let hub = Hub { connectors: vec![WiredConnector::default()], ..Hub::default() };
        let (writer, peer) = std::os::unix::net::UnixStream::pair().unwrap();
        writer.set_nonblocking(true).and(peer.set_nonblocking(true)).unwrap();
        let (mut writer, gauge) = attach_gauge(UnixStream::from_std(writer).unwrap());
        let unacked = UnackedEvents::new(Context::new(&hub, 0), Some(gauge), Duration::from_secs(1));
        let bytes = vec![0; 2 << 20];
        let read_slowly = async {
            loop {
                let _ = std::io::Read::read(&mut &peer, &mut vec![0; 128 << 10]);
                sleep(Duration::from_millis(150)).await;
            }
        };
        tokio::select! {
            biased;
            () = read_slowly => {}
            result = unacked.while_moving(writer.write_all(&bytes)) => result.unwrap().unwrap(),
        }
        assert!(unacked.while_moving(writer.write_all(&bytes)).await.is_err());
    }
}
