//! How a connector emits the events of one stream.

use super::{Context, Phase, Queue};
use crate::event::{Event, EventId, Port, Receipt, StreamId, Watchers};
use crate::format::{Decoder, Format};
use crate::pipeline::report_unhandled;
use crate::prelude::*;
use anyhow::Result;
use std::rc::Rc;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tremor_common::time::nanotime;

/// Bytes in one read: what a pipe holds.
pub(crate) const READ_SIZE: usize = 64 << 10;
/// After so many events the sinks get their turn, while these are still in the processor's cache.
const TURN: usize = 64;

pub(crate) struct Outlet<'a> {
    context: Context<'a>,
    next: EventId,
    origin: Rc<EventOriginUri>,
    watchers: Watchers,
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
        Self { context, next, origin: Rc::new(origin), watchers, meta: Value::object(), answers: None }
    }

    pub(crate) fn stream(&self) -> StreamId {
        self.next.stream
    }

    /// Tells, once this outlet and all its events are gone, whether none of them has failed.
    pub(crate) fn receipt(&mut self) -> oneshot::Receiver<bool> {
        let (receipt, result) = Receipt::new(self.stream());
        self.watchers.add(receipt);
        result
    }

    /// Makes its events replies to an event with these watchers: they can answer the connection from which that has come.
    pub(crate) fn replying_to(self, request: &Watchers) -> Self {
        Self { watchers: request.of_sources(), ..self }
    }

    /// Emits one value through `out` or `err`.
    pub(crate) async fn emit(&mut self, port: Port, value: Value<'static>, meta: Value<'static>) {
        self.context.admit().await;
        self.send(&port, Box::new((value, meta).into()), nanotime());
        self.next.pull += 1;
    }

    pub(crate) fn emit_error(&mut self, error: &anyhow::Error) {
        let (error, mut meta) = (format!("{error:#}"), self.meta.clone());
        meta.try_insert("error", error.clone());
        let (source, EventId { stream, pull, .. }) = (self.context.own().name(), self.next);
        let value = literal!({"error": error, "source": source, "stream_id": stream.number, "pull_id": pull});
        self.send(&Port::Err, Box::new((value, meta).into()), nanotime());
    }

    /// Emits the events in a whole body, or null for an empty one. Says whether all of it could be decoded.
    pub(crate) async fn emit_body(mut self, body: &[u8], format: &Format) -> Result<bool> {
        if body.is_empty() {
            self.emit(Port::Out, Value::null(), self.meta.clone()).await;
            return Ok(true);
        }
        let mut decoder = format.decoder()?;
        Ok(self.feed(&mut decoder, body).await & self.feed(&mut decoder, &[]).await)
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
            let Some(length) = context.before(Phase::Draining, read).await.transpose()? else { return Ok(()) };
            self.feed(&mut decoder, &buffer[..length]).await;
            if length == 0 {
                return Ok(());
            }
        }
    }

    async fn feed(&mut self, decoder: &mut Decoder, bytes: &[u8]) -> bool {
        let (mut turn, mut is_good) = (Vec::new(), true);
        decoder.push(bytes);
        let mut next = decoder.next_message();
        while next.is_some() {
            yield_now().await;
            self.context.admit().await;
            let (now, mut size) = (nanotime(), 0);
            // Decoding a whole turn first keeps the code of each step in the processor's cache.
            while let Some(message) = next.take_if(|_| turn.len() < TURN && size < READ_SIZE) {
                size += message.as_ref().map_or(0, Vec::len);
                turn.push(match message {
                    Ok(message) => decoder.decode(message, self.meta.clone(), now).await,
                    Err(error) => Err(error),
                });
                next = decoder.next_message();
            }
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

    fn send(&mut self, port: &Port, data: Box<EventPayload>, ingest_ns: u64) {
        let (origin, watchers) = (Some(self.origin.clone()), self.watchers.clone());
        let event = Event { id: self.next, data, ingest_ns, origin, batch: None, watchers };
        self.next.event += 1;
        let own = self.context.own();
        let output = if *port == Port::Err { &own.err } else { &own.out };
        output.events.update(|events| events + 1);
        if output.links.is_empty() && *port == Port::Err {
            report_unhandled(&format!("connector {}", own.name()), &event);
        }
        self.context.hub.send(&output.links, event);
    }
}
