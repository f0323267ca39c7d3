//! The client of a byte stream: one connection, which is reopened when it closes. Sources wait while it is down.
//!
//! An event is acknowledged when its bytes have reached the peer's socket. A reset may still discard them there, so the
//! most recent messages stay in a resend buffer, and are resent unless the connection closed cleanly.
//!
//! Through a service the peer is the worker, which cannot tell what has crossed the line. It resets the connection when
//! it detects a cut, so only the provider's close confirms the last events. The buffer is then also kept on disk.

use super::journal::{Entry, Journal};
use super::net::{CONNECT_TIMEOUT, GaugedStream, Stream};
use super::read_size;
use crate::connectors::ConnectorSettings;
use crate::format::{Encoder, Format, NamedConfig};
use crate::hub::{BusyGuard, Context, Delivery, Outlet, Phase, TicketBatch, UnackedEvents};
use crate::prelude::*;
use anyhow::{Context as _, Result, anyhow};
use futures_util::future::{FusedFuture as _, FutureExt as _};
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{self, AsyncWriteExt, WriteHalf};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The size of the resend buffer. It exceeds Linux's default socket buffers: 4 MiB to send and 6 MiB to receive.
const RESEND_BUFFER_BYTES: usize = 16 << 20;
/// How long a message stays in the resend buffer, in time on a working connection: twice the time that it takes to
/// detect a dead one.
const RESEND_BUFFER_MAX_AGE: Duration = Duration::from_secs(60);
/// The same through a service. A metered worker takes 60 s to detect a cut, and its buffers may be a minute behind.
const SERVICE_RESEND_MAX_AGE: Duration = Duration::from_secs(180);
/// Queued events are coalesced into writes of about this size.
const WRITE_CHUNK_BYTES: usize = 32 << 10;
/// A peer that has closed the connection responds to a write with a reset within this time.
const RESET_WAIT: Duration = Duration::from_millis(500);
/// How long to wait for the peer to close its side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the wait for a provider's close reports progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// A connection that breaks sooner counts as a failed attempt, so the backoff keeps growing.
const MIN_STABLE_UPTIME: Duration = Duration::from_secs(5);

/// A reconnecting client for a byte stream, shared by the TCP and Unix socket connectors.
pub(crate) struct StreamClient {
    format: Format,
    /// The codec stage of `format`. Messages are buffered before `framing`, because a compressor restarts with each
    /// connection.
    codec: Format,
    /// The postprocessor stage of `format`, which frames or compresses the encoded messages.
    framing: Format,
    read_size: usize,
}

/// The messages that the peer may not have read, retained for resending after a reset.
struct ResendBuffer<'a> {
    context: Context<'a>,
    chunks: VecDeque<Chunk>,
    /// The approximate total size of `chunks` on the wire.
    bytes: usize,
    /// Whether the latest connection leads to a service.
    is_service: bool,
    journal: Journal<'a>,
    /// Keeps the flow running while messages are waiting to be resent or confirmed.
    busy: Option<BusyGuard>,
}

/// Encoded messages that are written to the connection together.
struct Chunk {
    bytes: Vec<u8>,
    /// The end offset of each message in `bytes`.
    message_ends: Vec<usize>,
    /// The handles that acknowledge the chunk's events. Empty once the peer has acknowledged the chunk.
    tickets: TicketBatch,
    written_at: Instant,
    /// For how long earlier connections kept accepting writes after this chunk.
    earlier_age: Duration,
    /// The number of its entry in the journal, if it has one.
    entry: Option<u64>,
}

impl StreamClient {
    pub(crate) fn new(settings: &ConnectorSettings, buf_size: Option<NonZeroUsize>) -> Result<Self> {
        let binary = NamedConfig::Plain("binary".to_owned());
        Ok(Self {
            format: settings.format()?,
            codec: Format::new(settings.codec.as_ref().unwrap_or(&binary), &[], &[])?,
            framing: Format::new(&binary, &[], &settings.postprocessors)?,
            read_size: read_size(buf_size),
        })
    }

    /// Marks the connector as ready, and runs until the flow closes.
    pub(crate) async fn run<'a>(
        &self,
        context: Context<'a>,
        peer: &str,
        connect: impl AsyncFn() -> Result<(GaugedStream, Outlet<'a>)>,
    ) -> Result<()> {
        let busy = context.busy_guard();
        let mut resend_buffer = ResendBuffer::load(context).await;
        let mut retry = context.retry();
        retry.mark_down();
        context.mark_ready();
        let hold_until_drain = async {
            context.wait_for_phase(Phase::Draining).await;
            drop(busy);
            Ok(())
        };
        let stay_connected = async {
            // The server may be a connector of this process.
            context.hub.wait_until(|| context.hub.is_ready()).await;
            let mut error = None;
            loop {
                let attempt = async {
                    if let Some(error) = error.take() {
                        // A stopping flow reconnects only if it has events to send.
                        retry.mark_up();
                        let is_needed = || context.hub.phase() < Phase::Draining || context.input().len() > 0;
                        context.hub.wait_until(|| is_needed() || !resend_buffer.chunks.is_empty()).await;
                        retry.back_off(error).await?;
                    }
                    anyhow::Ok(timeout(CONNECT_TIMEOUT, connect()).await.context("timed out").flatten())
                };
                let connected = tokio::select! {
                    biased;
                    () = context.wait_for_phase(Phase::Closing), if resend_buffer.chunks.is_empty() => return Ok(()),
                    connected = attempt => connected?,
                };
                error = Some(match connected {
                    Err(error) => error.context(format!("cannot connect to {peer}")),
                    Ok((stream, mut outlet)) => {
                        outlet.is_client = context.has_output();
                        retry.mark_up();
                        let start = Instant::now();
                        let result = self.run_connection(stream, outlet, &mut resend_buffer).await;
                        if result.is_ok() || start.elapsed() >= MIN_STABLE_UPTIME {
                            retry.reset();
                        }
                        resend_buffer.age_chunks(start);
                        resend_buffer.on_disconnect(result).await.context(format!("disconnected from {peer}"))
                    }
                });
            }
        };
        tokio::try_join!(hold_until_drain, stay_connected).map(drop)
    }

    /// Reads and writes one connection. Returns `Ok` if the server or the flow closed it cleanly.
    async fn run_connection(
        &self,
        (stream, gauge): GaugedStream,
        outlet: Outlet<'_>,
        resend_buffer: &mut ResendBuffer<'_>,
    ) -> Result<()> {
        let context = resend_buffer.context;
        let is_service = gauge.is_service();
        resend_buffer.is_service = is_service;
        let (mut reader, mut writer) = io::split(stream);
        // TCP has its own timeout. A local peer that does not read applies back-pressure to the sources.
        let unacked = UnackedEvents::new(context, Some(gauge), Duration::MAX);
        let read = async {
            let read = async {
                outlet.read(&mut reader, &self.format, self.read_size).await?;
                // After a stop, discard the input and wait only for the end of the stream.
                anyhow::Ok(io::copy(&mut reader, &mut io::sink()).await.map(drop)?)
            };
            let result = read.await;
            context.input().interrupt();
            // Many TLS servers close the connection without sending `close_notify`.
            let kind = |error: &anyhow::Error| error.downcast_ref().map(io::Error::kind);
            result.or_else(|error| if kind(&error) == Some(ErrorKind::UnexpectedEof) { Ok(()) } else { Err(error) })
        };
        context.input().resume();
        let mut read = pin!(read.fuse());
        let (written, mut read_result) = {
            let mut write = pin!(unacked.track(self.write(&mut writer, resend_buffer, &unacked)));
            tokio::select! {
                written = &mut write => (written, Ok(())),
                // A server that has half-closed the connection still receives the write in progress.
                read_result = &mut read => (write.await, read_result),
            }
        };
        if !read.is_terminated() && is_service && written.is_ok() {
            tokio::select! {
                result = &mut read => read_result = result,
                () = resend_buffer.wait_until_expired() => {}
            }
        }
        if !read.is_terminated() {
            read_result = timeout(CLOSE_TIMEOUT, read).await.unwrap_or(Ok(()));
        }
        read_result.and(written)
    }

    /// Resends the buffered messages, and then writes input events until the queue closes or is interrupted.
    async fn write(
        &self,
        writer: &mut WriteHalf<Stream>,
        resend_buffer: &mut ResendBuffer<'_>,
        unacked: &UnackedEvents<'_>,
    ) -> Result<()> {
        let context = resend_buffer.context;
        let mut codec = self.codec.encoder()?;
        let mut framing = self.framing.encoder()?;
        let mut out = Vec::new();
        for index in 0..resend_buffer.chunks.len() {
            for message in resend_buffer.chunks[index].messages() {
                frame(&mut framing, message, &mut out).await?;
            }
            framing.flush(&mut out)?;
            resend_buffer.persist(index).await.write(writer, &mut out, unacked).await?;
        }
        unacked.wait_until_empty().await;
        if let Some(last) = resend_buffer.chunks.back() {
            // A peer that resets every connection must not get new events, which would leave their source's backlog.
            sleep_until(last.written_at + RESET_WAIT).await;
        }
        resend_buffer.busy = None;
        while let Some(first) = context.input().next().await {
            let mut chunk = Chunk::new();
            let mut next = Some(first);
            while let Some(delivery) = next {
                for element in delivery.unbatch() {
                    chunk.add(element, &mut codec, &mut framing, &mut out).await;
                }
                next = if chunk.bytes.len() + chunk.message_ends.len() < WRITE_CHUNK_BYTES {
                    context.input().pop()
                } else {
                    None
                };
            }
            framing.flush(&mut out)?;
            let index = resend_buffer.push(chunk);
            resend_buffer.persist(index).await.write(writer, &mut out, unacked).await?;
        }
        unacked.wait_until_empty().await;
        let Some(last) = resend_buffer.chunks.back().map(|chunk| chunk.written_at) else {
            let _ = writer.shutdown().await;
            return Ok(());
        };
        framing.finish(&mut out)?;
        writer.write_all(&out).await.and(writer.flush().await)?;
        sleep_until(last + RESET_WAIT).await;
        // An empty write fails if a reset has arrived. With TLS, the shutdown fails instead.
        Ok(writer.write(&[]).await.and(writer.shutdown().await)?)
    }
}

/// Applies the postprocessors to an encoded message, and appends the result to `out`.
async fn frame(framing: &mut Encoder, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
    framing.encode(&Value::Bytes(message.into()), &NULL, out).await
}

impl Chunk {
    fn new() -> Self {
        Self {
            bytes: Vec::new(),
            message_ends: Vec::new(),
            tickets: TicketBatch::default(),
            written_at: Instant::now(),
            earlier_age: Duration::ZERO,
            entry: None,
        }
    }

    fn messages(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        self.message_ends.iter().map(move |end| &self.bytes[std::mem::replace(&mut start, *end)..*end])
    }

    /// Encodes an event into the chunk, and appends its framed bytes to `out`. Rejects an event that cannot be encoded.
    async fn add(&mut self, delivery: Delivery, codec: &mut Encoder, framing: &mut Encoder, out: &mut Vec<u8>) {
        let start = self.bytes.len();
        let (value, meta) = delivery.event.data.parts();
        let encoded = async {
            codec.encode(value, meta, &mut self.bytes).await?;
            frame(framing, &self.bytes[start..], out).await
        };
        if let Err(error) = encoded.await {
            self.bytes.truncate(start);
            return delivery.ticket.reject(&error);
        }
        self.message_ends.push(self.bytes.len());
        self.tickets.add(delivery);
    }

    async fn write(
        &mut self,
        writer: &mut WriteHalf<Stream>,
        out: &mut Vec<u8>,
        unacked: &UnackedEvents<'_>,
    ) -> Result<()> {
        unacked.while_moving(async { writer.write_all(out).await.and(writer.flush().await) }).await??;
        self.written_at = Instant::now();
        unacked.push(self.tickets.clone(), out.len()).await?;
        out.clear();
        Ok(())
    }

    /// The approximate size on the wire, assuming one separator byte per message.
    fn size(&self) -> usize {
        self.bytes.len() + self.message_ends.len()
    }
}

impl<'a> ResendBuffer<'a> {
    /// Creates the buffer with the messages that an earlier run could not confirm.
    async fn load(context: Context<'a>) -> Self {
        let (journal, entries) = Journal::open(context).await;
        let busy = (!entries.is_empty()).then(|| context.resend_guard());
        let mut buffer = Self { context, chunks: VecDeque::new(), bytes: 0, is_service: false, journal, busy };
        for Entry { number, messages } in entries {
            let mut chunk = Chunk { entry: Some(number), ..Chunk::new() };
            for message in messages {
                chunk.bytes.extend(message);
                chunk.message_ends.push(chunk.bytes.len());
            }
            buffer.push(chunk);
        }
        buffer
    }

    const fn max_age(&self) -> Duration {
        if self.is_service { SERVICE_RESEND_MAX_AGE } else { RESEND_BUFFER_MAX_AGE }
    }

    /// Returns the chunk at `index`, once its events can be acknowledged without being lost to a kill.
    async fn persist(&mut self, index: usize) -> &mut Chunk {
        if self.is_service && self.chunks[index].entry.is_none() {
            let oldest = self.oldest_entry();
            self.chunks[index].entry = self.journal.append(self.chunks[index].messages(), oldest).await;
        }
        &mut self.chunks[index]
    }

    fn oldest_entry(&self) -> Option<u64> {
        self.chunks.iter().find_map(|chunk| chunk.entry)
    }

    /// Appends a chunk, after evicting acknowledged chunks that exceed the size or age limit. Returns its index.
    fn push(&mut self, chunk: Chunk) -> usize {
        let max_age = self.max_age();
        while let Some(old) = self.chunks.pop_front_if(|old| {
            old.tickets.len() == 0
                && (self.bytes - old.size() >= RESEND_BUFFER_BYTES
                    || old.earlier_age + old.written_at.elapsed() > max_age)
        }) {
            self.bytes -= old.size();
        }
        self.bytes += chunk.size();
        self.chunks.push_back(chunk);
        self.chunks.len() - 1
    }

    /// Ages the chunks that were written to a connection, and evicts the expired ones. Otherwise a slow link that often
    /// breaks would resend the same chunks forever.
    fn age_chunks(&mut self, connected_at: Instant) {
        let Some(last_write) = self.chunks.iter().map(|chunk| chunk.written_at).max() else { return };
        for chunk in self.chunks.iter_mut().filter(|chunk| chunk.written_at >= connected_at) {
            chunk.earlier_age += last_write - chunk.written_at;
        }
        let max_age = self.max_age();
        while let Some(old) = self.chunks.pop_front_if(|old| old.tickets.len() == 0 && old.earlier_age > max_age) {
            self.bytes -= old.size();
        }
    }

    /// Waits until a cut would have been detected. If the stop timeout comes first, the messages count as dropped.
    async fn wait_until_expired(&mut self) {
        let Some(written_at) = self.chunks.back().map(|chunk| chunk.written_at) else { return };
        self.busy = Some(self.context.resend_guard());
        while written_at.elapsed() < self.max_age() {
            // A slow line is invisible from here, so this wait must not count as a stall.
            self.context.record_progress();
            sleep(PROGRESS_INTERVAL).await;
        }
    }

    /// Updates the buffer for the result of a connection, and returns the reason for the disconnect.
    async fn on_disconnect(&mut self, result: Result<()>) -> anyhow::Error {
        let Err(error) = result else {
            self.chunks = VecDeque::new();
            self.bytes = 0;
            self.journal.clear().await;
            self.busy = None;
            return anyhow!("the server closed the connection");
        };
        let messages: usize = self.chunks.iter().map(|chunk| chunk.message_ends.len()).sum();
        self.busy = if messages > 0 { Some(self.context.resend_guard()) } else { None };
        if messages > 0 { anyhow!("{error:#}; the last {messages} events may not have arrived") } else { error }
    }
}

impl Drop for ResendBuffer<'_> {
    fn drop(&mut self) {
        // Events that still have a ticket are counted when the ticket is dropped.
        let messages: usize = self.chunks.iter().map(|chunk| chunk.message_ends.len() - chunk.tickets.len()).sum();
        if messages > 0 && self.busy.is_some() {
            self.context.count_dropped(
                messages as u64,
                &anyhow!("connection lost; the peer may not have received the last events"),
            );
        }
    }
}
