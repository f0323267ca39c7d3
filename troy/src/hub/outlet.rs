//! How a connector emits the events of one stream.

use super::ledger::Tracker;
use super::{Context, Ledger, Phase, Queue};
use crate::event::{Event, EventId, Port, Receipt, StreamId, Watchers};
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

/// Bytes in one read: what a pipe holds.
pub(crate) const READ_SIZE: usize = 64 << 10;
/// After so many events the sinks get their turn, while these are still in the processor's cache.
const TURN: usize = 160;
/// At a stop, a connection is read until it has been silent for this long in sum.
const LAST_WAIT: Duration = Duration::from_millis(200);
/// And at most for so many bytes: more than the buffers of both sides hold.
const LAST_BYTES: usize = 16 << 20;

pub(crate) struct Outlet<'a> {
    context: Context<'a>,
    next: EventId,
    origin: Rc<EventOriginUri>,
    watchers: Watchers,
    /// Messages and bytes since the sinks had their turn.
    since_turn: (usize, usize),
    tracker: Option<Rc<Tracker>>,
    /// The stored time of the next events, in place of the present.
    pub(crate) ingest_ns: Option<u64>,
    /// Whether it reads a client's connection. A server's has `answers`.
    pub(crate) is_client: bool,
    /// The metadata of decoded events.
    pub(crate) meta: Value<'static>,
    /// Answers to this stream. It is not read while they pile up.
    pub(crate) answers: Option<&'a Queue>,
}

impl<'a> Outlet<'a> {
    pub(crate) fn new(context: Context<'a>, origin: EventOriginUri) -> Self {
        let streams = &context.own().streams;
        let next = EventId { stream: context.stream(streams.replace(streams.get() + 1)), event: 0, pull: 0 };
        let watchers = Watchers::default();
        Self {
            context,
            next,
            origin: Rc::new(origin),
            watchers,
            since_turn: (TURN, 0),
            tracker: None,
            is_client: false,
            ingest_ns: None,
            meta: Value::object(),
            answers: None,
        }
    }

    /// Makes its events hold back the ledger's positions until they are delivered.
    pub(crate) fn tracked<P>(self, ledger: &Ledger<P>) -> Self {
        Self { tracker: Some(ledger.tracker.clone()), ..self }
    }

    pub(crate) fn stream(&self) -> StreamId {
        self.next.stream
    }

    /// Tells, once this outlet and all its events are gone, whether none of them has failed.
    pub(crate) fn receipt(&mut self) -> oneshot::Receiver<bool> {
        let (mut receipt, result) = Receipt::new(self.stream());
        receipt.is_answer = !self.context.has_input();
        self.watchers.add(Rc::new(receipt));
        result
    }

    /// Makes its events replies to an event with these watchers: they can answer the connection from which that has come.
    pub(crate) fn replying_to(mut self, request: &Watchers) -> Self {
        self.context.vnode = request.vnode();
        Self { watchers: request.of_sources(), ..self }
    }

    /// Emits one value through `out` or `err`.
    pub(crate) async fn emit(&mut self, port: Port, value: Value<'static>, meta: Value<'static>) {
        self.context.admit().await;
        self.send(&port, (value, meta).into(), nanotime());
        self.next.pull += 1;
    }

    pub(crate) fn emit_error(&mut self, error: &anyhow::Error) {
        self.emit_failed(error, None);
    }

    /// An error with the event that it is about, so that the flow can keep that.
    pub(crate) fn emit_failed(&mut self, error: &anyhow::Error, event: Option<Value<'static>>) {
        let (error, mut meta) = (format!("{error:#}"), self.meta.clone());
        meta.try_insert("error", error.clone());
        let (source, EventId { stream, pull, .. }) = (self.context.own().name(), self.next);
        let mut value = literal!({"error": error, "source": source, "stream_id": stream.number, "pull_id": pull});
        if let Some(event) = event {
            value.try_insert("event", event);
        }
        self.send(&Port::Err, (value, meta).into(), nanotime());
    }

    /// Emits the events in a whole body, or null for an empty one. Says whether all of it could be decoded.
    pub(crate) async fn emit_body(mut self, body: &[u8], format: &Format) -> Result<bool> {
        if body.is_empty() {
            self.emit(Port::Out, Value::null(), self.meta.clone()).await;
            return Ok(true);
        }
        self.emit_message(body, format).await
    }

    /// Emits the events in a whole message. Says whether all of it could be decoded.
    pub(crate) async fn emit_message(&mut self, message: &[u8], format: &Format) -> Result<bool> {
        let mut decoder = format.decoder()?;
        Ok(message.is_empty() || self.feed(&mut decoder, message).await & self.feed(&mut decoder, &[]).await)
    }

    /// Emits the events of a stream, until it ends or the flow stops.
    pub(crate) async fn read(mut self, mut reader: impl AsyncRead + Unpin, format: &Format, size: usize) -> Result<()> {
        let (context, _busy) = (self.context, self.context.busy());
        let (mut decoder, mut buffer) = (format.decoder()?, vec![0; size]);
        loop {
            let read = async {
                context.hub.until(|| !self.answers.is_some_and(Queue::is_full)).await;
                context.admit().await;
                reader.read(&mut buffer).await
            };
            let Some(length) = context.before(Phase::Draining, read).await.transpose()? else { break };
            self.feed(&mut decoder, &buffer[..length]).await;
            if length == 0 {
                return Ok(());
            }
        }
        // The peer of a connection takes what it has written as delivered.
        let (mut wait, mut bytes) = (LAST_WAIT, 0);
        while (self.is_client || self.answers.is_some()) && bytes < LAST_BYTES {
            let start = Instant::now();
            let Ok(length) = timeout(wait, reader.read(&mut buffer)).await else { break };
            let length = length?;
            (wait, bytes) = (wait.saturating_sub(start.elapsed()), bytes + length);
            self.feed(&mut decoder, &buffer[..length]).await;
            if length == 0 {
                break;
            }
        }
        if bytes >= LAST_BYTES {
            context.report(&anyhow!("a peer kept sending during the stop; the rest is not read"));
        }
        Ok(())
    }

    /// Emits the events that these bytes complete; no bytes end the stream. Says whether all could be decoded.
    pub(crate) async fn feed(&mut self, decoder: &mut Decoder, bytes: &[u8]) -> bool {
        let (mut turn, mut is_good) = (Vec::new(), true);
        decoder.push(bytes);
        let mut next = decoder.next_message();
        while next.is_some() {
            // Sources of small messages take their turn over many calls.
            if self.since_turn.0 >= TURN || self.since_turn.1 >= READ_SIZE {
                self.since_turn = (0, 0);
                yield_now().await;
            }
            self.context.admit().await;
            let (now, mut size) = (self.ingest_ns.unwrap_or_else(nanotime), 0);
            // Decoding a whole turn first keeps the code of each step in the processor's cache.
            while let Some(message) = next.take_if(|_| turn.len() < TURN && size < READ_SIZE) {
                size += message.as_ref().map_or(0, Vec::len);
                turn.push(match message {
                    Ok(message) => decoder.decode(message, self.meta.clone(), now).await,
                    Err(error) => Err(error),
                });
                next = decoder.next_message();
            }
            self.since_turn = (self.since_turn.0 + turn.len(), self.since_turn.1 + size);
            for decoded in turn.drain(..) {
                is_good &= decoded.is_ok();
                match decoded {
                    Ok(Some(data)) => self.send(&Port::Out, data, now),
                    Ok(None) => {}
                    Err(error) => self.emit_error(&error),
                }
            }
        }
        self.next.pull += 1;
        is_good
    }

    fn send(&mut self, port: &Port, data: EventPayload, ingest_ns: u64) {
        let (origin, mut watchers) = (Some(self.origin.clone()), self.watchers.clone());
        if let Some(tracker) = &self.tracker {
            watchers.add(tracker.hold());
            watchers.is_dead_letter = *port == Port::Err;
        }
        let ingest_ns = self.ingest_ns.unwrap_or(ingest_ns);
        let event = Box::new(Event { id: self.next, data, ingest_ns, origin, batch: None, watchers });
        self.next.event += 1;
        let own = self.context.own();
        let output = if *port == Port::Err { &own.err } else { &own.out };
        output.events.update(|events| events + 1);
        if output.links.is_empty() && *port == Port::Err {
            report_unhandled(&format!("connector {}", own.name()), &event);
        }
        self.context.hub.send(&output.links, self.context.vnode, event);
    }
}
