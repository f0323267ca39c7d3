//! Emits the events of one stream from a connector into the flow.

use super::health::Work;
use super::ledger::Tracker;
use super::{Context, Ledger, Phase, Queue};
use crate::event::{Event, EventId, Port, Receipt, StreamId, Trace, Watchers};
use crate::format::{Decoder, Format};
use crate::pipeline::report_unhandled;
use crate::prelude::*;
use anyhow::{Result, anyhow};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::timeout;
use tremor_common::time::nanotime;

/// The size of one read, which is the capacity of a pipe.
pub(crate) const READ_BUFFER_BYTES: usize = 64 << 10;
/// A source yields to the sinks after this many events, while the events are still in the CPU cache.
const EVENTS_PER_YIELD: usize = 160;
/// During a stop, a connection is read until it has been idle for this long in total.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_millis(200);
/// Limits the bytes read from a connection during a stop. It exceeds the socket buffers of both sides.
const MAX_DRAIN_BYTES: usize = 16 << 20;

/// Distinguishes a reply from its request.
const REPLY_STEP: u32 = u32::MAX - 1;

/// A message after decoding. Some codecs need several messages for one event.
type Decoded = Result<Option<EventPayload>>;

/// The handle through which a connector emits the events of one stream (a file, connection or request).
pub(crate) struct Outlet<'a> {
    context: Context<'a>,
    next_id: EventId,
    origin: Rc<EventOriginUri>,
    watchers: Watchers,
    /// The number of messages and bytes since the last yield.
    since_yield: (usize, usize),
    /// Attaches source positions to the emitted events. `None` if the source cannot replay them.
    tracker: Option<Rc<Tracker>>,
    /// Overrides the current time as the ingest time of the following events.
    pub(crate) ingest_ns: Option<u64>,
    /// The trace of the following events.
    pub(crate) trace: Option<Trace>,
    /// Whether this outlet reads a client connection. A server connection sets `responses` instead.
    pub(crate) is_client: bool,
    /// The metadata of decoded events.
    pub(crate) meta: Value<'static>,
    /// The queue of responses to this stream. Reading pauses while it is full.
    pub(crate) responses: Option<&'a Queue>,
}

impl<'a> Outlet<'a> {
    pub(crate) fn new(context: Context<'a>, origin: EventOriginUri) -> Self {
        let streams = &context.connector().next_stream_number;
        let next = EventId { stream: context.stream_id(streams.replace(streams.get() + 1)), event: 0, pull: 0 };
        let watchers = Watchers::default();
        Self {
            context,
            next_id: next,
            origin: Rc::new(origin),
            watchers,
            since_yield: (EVENTS_PER_YIELD, 0),
            tracker: None,
            is_client: false,
            ingest_ns: None,
            trace: None,
            meta: Value::object(),
            responses: None,
        }
    }

    /// Makes the emitted events hold back the ledger's positions until they are delivered.
    pub(crate) fn tracked<P>(self, ledger: &Ledger<P>) -> Self {
        Self { tracker: Some(ledger.tracker.clone()), ..self }
    }

    pub(crate) fn stream_id(&self) -> StreamId {
        self.next_id.stream
    }

    /// Returns a channel that reports whether all events succeeded, once this outlet and its events are dropped.
    pub(crate) fn receipt(&mut self) -> oneshot::Receiver<bool> {
        let (mut receipt, result) = Receipt::new(self.stream_id());
        receipt.is_response = !self.context.has_input();
        self.watchers.add(Rc::new(receipt));
        result
    }

    /// Marks the emitted events as replies to an event with these watchers, so that they can be routed back to the
    /// connection that the request came from.
    pub(crate) fn replying_to(mut self, request: &Watchers) -> Self {
        self.context.vnode = request.vnode();
        let trace = request.trace.map(|trace| Trace { id: trace.id.derive(REPLY_STEP), ..trace });
        Self { watchers: request.without_operators(), trace, ingest_ns: trace.map(|trace| trace.time_ns), ..self }
    }

    /// Emits one value through `out` or `err`.
    pub(crate) async fn emit(&mut self, port: Port, value: Value<'static>, meta: Value<'static>) {
        self.context.wait_to_emit().await;
        self.send(&port, (value, meta).into(), nanotime());
        self.next_id.pull += 1;
    }

    pub(crate) fn emit_error(&mut self, error: &anyhow::Error) {
        self.emit_failed(error, None);
    }

    /// Emits an error through `err`, with the failed event if given, so that the flow can store it.
    pub(crate) fn emit_failed(&mut self, error: &anyhow::Error, event: Option<Value<'static>>) {
        let error = crate::log::redact(format_args!("{error:#}"));
        let mut meta = self.meta.clone();
        meta.try_insert("error", error.clone());
        let source = self.context.connector().name();
        let EventId { stream, pull, .. } = self.next_id;
        let mut value = literal!({"error": error, "source": source, "stream_id": stream.number, "pull_id": pull});
        if let Some(event) = event {
            value.try_insert("event", event);
        }
        self.send(&Port::Err, (value, meta).into(), nanotime());
    }

    /// Emits the events in a complete body, or null if it is empty. Returns whether all of it was decoded.
    pub(crate) async fn emit_body(mut self, body: &[u8], format: &Format) -> Result<bool> {
        if body.is_empty() {
            self.emit(Port::Out, Value::null(), self.meta.clone()).await;
            return Ok(true);
        }
        self.emit_message(body, format).await
    }

    /// Emits the events in a complete message. Returns whether all of it was decoded.
    pub(crate) async fn emit_message(&mut self, message: &[u8], format: &Format) -> Result<bool> {
        let mut decoder = format.decoder()?;
        if message.is_empty() {
            return Ok(true);
        }
        // A source with a backlog may also receive messages that it cannot replay. A stop must wait for those.
        let is_replayable = self.tracker.is_some() || self.watchers.has_max_age();
        let _busy = (!is_replayable).then(|| self.context.hub.busy_guard(self.context.index, Work::Routing));
        let is_body_valid = self.feed(&mut decoder, message).await;
        let is_end_valid = self.feed(&mut decoder, &[]).await;
        Ok(is_body_valid && is_end_valid)
    }

    /// Emits the events of a stream, until it ends or the flow stops.
    pub(crate) async fn read(mut self, mut reader: impl AsyncRead + Unpin, format: &Format, size: usize) -> Result<()> {
        let context = self.context;
        let _busy = self.context.busy_guard();
        let mut decoder = format.decoder()?;
        let mut buffer = vec![0; size];
        loop {
            let read = async {
                context.hub.wait_until(|| !self.responses.is_some_and(Queue::is_full)).await;
                context.wait_to_emit().await;
                reader.read(&mut buffer).await
            };
            let Some(length) = context.run_until(Phase::Draining, read).await.transpose()? else { break };
            self.feed(&mut decoder, &buffer[..length]).await;
            if length == 0 {
                return Ok(());
            }
        }
        // The flow is stopping. A peer considers written data delivered, so read what it has already sent.
        let mut idle_budget = DRAIN_IDLE_TIMEOUT;
        let mut bytes = 0;
        while (self.is_client || self.responses.is_some()) && bytes < MAX_DRAIN_BYTES {
            let start = Instant::now();
            let Ok(length) = timeout(idle_budget, reader.read(&mut buffer)).await else { break };
            let length = length?;
            idle_budget = idle_budget.saturating_sub(start.elapsed());
            bytes += length;
            self.feed(&mut decoder, &buffer[..length]).await;
            if length == 0 {
                break;
            }
        }
        if bytes >= MAX_DRAIN_BYTES {
            context.log_error(&anyhow!("peer is still sending during shutdown; discarding its remaining data"));
        }
        Ok(())
    }

    /// Emits the events that these bytes complete. An empty slice ends the stream. Returns whether all were decoded.
    pub(crate) async fn feed(&mut self, decoder: &mut Decoder, bytes: &[u8]) -> bool {
        let mut decoded_batch = Vec::new();
        let mut all_decoded = true;
        decoder.push(bytes);
        let mut next = decoder.next_message();
        while next.is_some() {
            self.yield_if_due().await;
            self.context.wait_to_emit().await;
            let now = self.ingest_ns.unwrap_or_else(nanotime);
            let mut size = 0;
            // Decoding a whole batch before sending it keeps the code of each stage in the CPU cache.
            while let Some(message) =
                next.take_if(|_| decoded_batch.len() < EVENTS_PER_YIELD && size < READ_BUFFER_BYTES)
            {
                size += message.as_ref().map_or(0, Vec::len);
                decoded_batch.push(match message {
                    Ok(message) => decoder.decode(message, self.meta.clone(), now).await,
                    Err(error) => Err(error),
                });
                next = decoder.next_message();
            }
            self.since_yield = (self.since_yield.0 + decoded_batch.len(), self.since_yield.1 + size);
            for decoded in decoded_batch.drain(..) {
                all_decoded &= decoded.is_ok();
                self.send_decoded(decoded, now);
            }
        }
        self.next_id.pull += 1;
        all_decoded
    }

    /// Decodes the record of a topic, which is `null` if it is empty. `is_last` ends the decoder's stream.
    pub(crate) async fn decode_record(&mut self, decoder: &mut Decoder, bytes: &[u8], is_last: bool) -> Vec<Decoded> {
        self.since_yield = (self.since_yield.0 + 1, self.since_yield.1 + bytes.len());
        if bytes.is_empty() {
            return vec![Ok(Some((Value::null(), self.meta.clone()).into()))];
        }
        let (mut events, now) = (Vec::with_capacity(1), self.ingest_ns.unwrap_or_else(nanotime));
        for bytes in [bytes, &[]].into_iter().take(1 + usize::from(is_last)) {
            decoder.push(bytes);
            while let Some(message) = decoder.next_message() {
                events.push(match message {
                    Ok(message) => decoder.decode(message, self.meta.clone(), now).await,
                    Err(error) => Err(error),
                });
            }
        }
        events
    }

    /// Waits until `may_emit` holds too, and then emits all events at once, so that no checkpoint falls between them.
    pub(crate) async fn emit_record(&mut self, events: Vec<Decoded>, may_emit: impl Fn() -> bool) {
        self.yield_if_due().await;
        self.context.wait_to_emit_if(may_emit).await;
        let now = self.ingest_ns.unwrap_or_else(nanotime);
        events.into_iter().for_each(|decoded| self.send_decoded(decoded, now));
        self.next_id.pull += 1;
    }

    /// The counters persist across calls, so that sources of small messages yield too.
    async fn yield_if_due(&mut self) {
        if self.since_yield.0 >= EVENTS_PER_YIELD || self.since_yield.1 >= READ_BUFFER_BYTES {
            self.since_yield = (0, 0);
            yield_now().await;
        }
    }

    fn send_decoded(&mut self, decoded: Decoded, now: u64) {
        match decoded {
            Ok(Some(data)) => self.send(&Port::Out, data, now),
            Ok(None) => {}
            Err(error) => self.emit_error(&error),
        }
    }

    fn send(&mut self, port: &Port, data: EventPayload, ingest_ns: u64) {
        let origin = Some(self.origin.clone());
        let mut watchers = self.watchers.clone();
        watchers.trace = self.trace;
        if let Some(tracker) = &self.tracker {
            watchers.add(tracker.hold());
            watchers.is_dead_letter = *port == Port::Err;
        }
        let ingest_ns = self.ingest_ns.unwrap_or(ingest_ns);
        let event = Box::new(Event { id: self.next_id, data, ingest_ns, origin, batch: None, watchers });
        self.next_id.event += 1;
        let connector = self.context.connector();
        let output = if *port == Port::Err { &connector.err } else { &connector.out };
        output.events.update(|events| events + 1);
        if output.links.is_empty() && *port == Port::Err {
            report_unhandled(&format!("connector {}", connector.name()), &event);
        }
        self.context.hub.send(&output.links, self.context.vnode, event);
    }
}
