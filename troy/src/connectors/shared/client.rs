//! The client of a byte stream: one connection, made again when it ends. While there is none, its sources wait.
//!
//! An event is acknowledged when its bytes have reached the peer's socket. A reset may still discard them there, so the
//! last messages are kept beyond that, and sent again unless the connection has ended in order.

use super::net::{CONNECT, Measured, Stream};
use super::read_size;
use crate::connectors::Settings;
use crate::format::{Encoder, Format, Named};
use crate::hub::{Batch, Busy, Context, Delivery, Outlet, Phase, Unacked};
use crate::prelude::*;
use anyhow::{Context as _, Result, anyhow};
use futures_util::future::{FusedFuture as _, FutureExt as _};
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::num::NonZeroUsize;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{self, AsyncWriteExt, WriteHalf};
use tokio::time::{Instant, sleep_until, timeout};

/// More than Linux buffers by default in a sender (4 MiB) and a receiver (6 MiB).
const KEPT_BYTES: usize = 16 << 20;
/// Twice the time after which a dead connection is noticed.
const KEPT_TIME: Duration = Duration::from_secs(60);
/// Bytes that are gathered for one write, if more events are there.
const CHUNK: usize = 32 << 10;
/// A peer that has closed answers a write with a reset within this time.
const ROUND_TRIP: Duration = Duration::from_millis(500);
/// Time for the peer to confirm the end by closing its side.
const LINGER: Duration = Duration::from_secs(5);
/// A connection that breaks sooner counts as a failed attempt.
const STEADY: Duration = Duration::from_secs(5);

pub(crate) struct StreamClient {
    format: Format,
    /// The two halves of `format`. Messages are kept in between, since a compressor starts anew with each connection.
    codec: Format,
    framing: Format,
    read_size: usize,
}

/// The messages that the peer may not have read.
struct Unconfirmed<'a> {
    context: Context<'a>,
    chunks: VecDeque<Chunk>,
    bytes: usize,
    /// Keeps the flow from ending while they wait to be sent again.
    busy: Option<Busy>,
}

struct Chunk {
    bytes: Vec<u8>,
    /// Where each message ends.
    ends: Vec<usize>,
    /// Empty once the peer has acknowledged it.
    tickets: Batch,
    written: Instant,
}

impl StreamClient {
    pub(crate) fn new(settings: &Settings, buf_size: Option<NonZeroUsize>) -> Result<Self> {
        let binary = Named::Plain("binary".to_owned());
        Ok(Self {
            format: settings.format()?,
            codec: Format::new(settings.codec.as_ref().unwrap_or(&binary), &[], &[])?,
            framing: Format::new(&binary, &[], &settings.postprocessors)?,
            read_size: read_size(buf_size),
        })
    }

    /// Says that the connector is ready, and works until the flow closes.
    pub(crate) async fn run<'a>(
        &self,
        context: Context<'a>,
        peer: &str,
        connect: impl AsyncFn() -> Result<(Measured, Outlet<'a>)>,
    ) -> Result<()> {
        let (busy, mut retry) = (context.busy(), context.retry());
        retry.down();
        context.ready();
        let is_source = async {
            context.reached(Phase::Draining).await;
            drop(busy);
            Ok(())
        };
        let stay_connected = async {
            // The server may be a connector of this process.
            context.hub.until(|| context.hub.is_ready()).await;
            let (mut kept, mut error) = (Unconfirmed { context, chunks: VecDeque::new(), bytes: 0, busy: None }, None);
            loop {
                let attempt = async {
                    if let Some(error) = error.take() {
                        // A flow that stops needs a new connection only for events.
                        retry.up();
                        let is_needed = || context.hub.phase() < Phase::Draining || context.input().len() > 0;
                        context.hub.until(|| is_needed() || !kept.chunks.is_empty()).await;
                        retry.failed(error).await?;
                    }
                    anyhow::Ok(timeout(CONNECT, connect()).await.context("no answer").flatten())
                };
                let connected = tokio::select! {
                    biased;
                    () = context.reached(Phase::Closing), if kept.chunks.is_empty() => return Ok(()),
                    connected = attempt => connected?,
                };
                error = Some(match connected {
                    Err(error) => error.context(format!("cannot connect to {peer}")),
                    Ok((stream, mut outlet)) => {
                        outlet.is_client = context.has_output();
                        retry.up();
                        let start = Instant::now();
                        let result = self.exchange(stream, outlet, &mut kept).await;
                        if result.is_ok() || start.elapsed() >= STEADY {
                            retry.succeeded();
                        }
                        kept.ended(result).context(format!("the connection to {peer} has ended"))
                    }
                });
            }
        };
        tokio::try_join!(is_source, stay_connected).map(drop)
    }

    /// Ends well if the server has closed in order, or the flow has.
    async fn exchange(&self, (stream, gauge): Measured, outlet: Outlet<'_>, kept: &mut Unconfirmed<'_>) -> Result<()> {
        let (context, (mut reader, mut writer)) = (kept.context, io::split(stream));
        // TCP has its own timeout. A local peer that does not read holds the sources back.
        let unacked = Unacked::new(context.hub, Some(gauge), Duration::MAX);
        let read = async {
            let read = async {
                outlet.read(&mut reader, &self.format, self.read_size).await?;
                // After a stop only the end of the stream matters.
                anyhow::Ok(io::copy(&mut reader, &mut io::sink()).await.map(drop)?)
            };
            let result = read.await;
            context.input().interrupt();
            // Many TLS servers close without saying so first.
            let kind = |error: &anyhow::Error| error.downcast_ref().map(io::Error::kind);
            result.or_else(|error| if kind(&error) == Some(ErrorKind::UnexpectedEof) { Ok(()) } else { Err(error) })
        };
        context.input().resume();
        let (mut read, mut write) = (pin!(read.fuse()), pin!(unacked.during(self.write(&mut writer, kept, &unacked))));
        let (written, mut was_read) = tokio::select! {
            written = &mut write => (written, Ok(())),
            // A server that has only closed its own side still gets what is being written.
            was_read = &mut read => (write.await, was_read),
        };
        if !read.is_terminated() {
            was_read = timeout(LINGER, read).await.unwrap_or(Ok(()));
        }
        was_read.and(written)
    }

    async fn write(
        &self,
        writer: &mut WriteHalf<Stream>,
        kept: &mut Unconfirmed<'_>,
        unacked: &Unacked<'_>,
    ) -> Result<()> {
        let context = kept.context;
        let (mut codec, mut framing, mut out) = (self.codec.encoder()?, self.framing.encoder()?, Vec::new());
        for chunk in &mut kept.chunks {
            let mut start = 0;
            for end in &chunk.ends {
                frame(&mut framing, &chunk.bytes[std::mem::replace(&mut start, *end)..*end], &mut out).await?;
            }
            framing.flush(&mut out)?;
            chunk.write(writer, &mut out, unacked).await?;
        }
        unacked.settle().await;
        kept.busy = None;
        let resent = Instant::now();
        kept.chunks.iter_mut().for_each(|chunk| chunk.written = resent);
        while let Some(first) = context.input().next().await {
            let mut chunk = Chunk { bytes: Vec::new(), ends: Vec::new(), tickets: Batch::default(), written: resent };
            let mut next = Some(first);
            while let Some(delivery) = next {
                for one in delivery.unbatch() {
                    chunk.add(one, &mut codec, &mut framing, &mut out).await;
                }
                next = if chunk.bytes.len() + chunk.ends.len() < CHUNK { context.input().pop() } else { None };
            }
            framing.flush(&mut out)?;
            kept.push(chunk).write(writer, &mut out, unacked).await?;
        }
        unacked.settle().await;
        let Some(last) = kept.chunks.back().map(|chunk| chunk.written) else {
            let _ = writer.shutdown().await;
            return Ok(());
        };
        framing.finish(&mut out)?;
        writer.write_all(&out).await.and(writer.flush().await)?;
        sleep_until(last + ROUND_TRIP).await;
        // An empty write fails if a reset has come. For TLS, the shutdown does.
        Ok(writer.write(&[]).await.and(writer.shutdown().await)?)
    }
}

async fn frame(framing: &mut Encoder, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
    framing.encode(&Value::Bytes(message.into()), &NULL, out).await
}

impl Chunk {
    async fn add(&mut self, delivery: Delivery, codec: &mut Encoder, framing: &mut Encoder, out: &mut Vec<u8>) {
        let (start, (value, meta)) = (self.bytes.len(), delivery.event.data.parts());
        let encoded = async {
            codec.encode(value, meta, &mut self.bytes).await?;
            frame(framing, &self.bytes[start..], out).await
        };
        if let Err(error) = encoded.await {
            self.bytes.truncate(start);
            return delivery.ticket.refuse(&error);
        }
        self.ends.push(self.bytes.len());
        self.tickets.add(delivery);
    }

    async fn write(&mut self, writer: &mut WriteHalf<Stream>, out: &mut Vec<u8>, unacked: &Unacked<'_>) -> Result<()> {
        writer.write_all(out).await.and(writer.flush().await)?;
        self.written = Instant::now();
        unacked.push(self.tickets.clone(), out.len()).await?;
        out.clear();
        Ok(())
    }

    /// About its bytes on the wire, with a separator for each message.
    fn size(&self) -> usize {
        self.bytes.len() + self.ends.len()
    }
}

impl Unconfirmed<'_> {
    fn push(&mut self, chunk: Chunk) -> &mut Chunk {
        while let Some(old) = self.chunks.pop_front_if(|old| {
            old.tickets.len() == 0 && (self.bytes - old.size() >= KEPT_BYTES || old.written.elapsed() > KEPT_TIME)
        }) {
            self.bytes -= old.size();
        }
        self.bytes += chunk.size();
        self.chunks.push_back(chunk);
        self.chunks.back_mut().expect("one was just added")
    }

    /// Takes the result of a connection, and says why it has ended.
    fn ended(&mut self, result: Result<()>) -> anyhow::Error {
        let Err(error) = result else {
            (self.chunks, self.bytes) = Default::default();
            return anyhow!("the server has closed it");
        };
        let messages: usize = self.chunks.iter().map(|chunk| chunk.ends.len()).sum();
        self.busy = (messages > 0).then(|| self.context.hub.busy());
        if messages > 0 { anyhow!("{error:#}; the last {messages} events are unconfirmed") } else { error }
    }
}

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        // Events that still have their ticket are counted by it.
        let messages: usize = self.chunks.iter().map(|chunk| chunk.ends.len() - chunk.tickets.len()).sum();
        if messages > 0 && self.busy.is_some() {
            self.context
                .count_dropped(messages as u64, &anyhow!("the connection broke, and the peer may not have read them"));
        }
    }
}
