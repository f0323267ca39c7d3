//! `ws_client`: one WebSocket connection, which is reopened when it closes. A pong acknowledges all messages that
//! were sent before its ping.

use super::shared::dial::Dialer;
use super::shared::messages::run_with_reconnect;
use super::shared::net::{Address, CONNECT_TIMEOUT, SocketOptions, Stream, parse_url};
use super::shared::tls::{ClientTls, TlsSetting};
use super::shared::ws::{self, Reader, Writer};
use super::{Connector, ConnectorSettings};
use crate::format::Format;
use crate::hub::{Context, InFlight, Outlet, Phase, Retry, StallTimer, Traffic};
use anyhow::{Context as _, Result, bail, ensure};
use futures_util::{FutureExt, SinkExt, StreamExt};
use serde::Deserialize;
use std::cell::Cell;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

/// The maximum number of unacknowledged messages.
const MAX_IN_FLIGHT: usize = 16 << 10;
/// Distinguishes the pongs for our pings from unsolicited ones.
const PING_PREFIX: &[u8] = b"sent";
/// How long to wait for the server's side of the closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of messages between two pings while more are queued.
const MESSAGES_PER_PING: u64 = 64;
/// The same in bytes, so that pongs arrive before the window of unacknowledged bytes is full.
const BYTES_PER_PING: usize = 16 << 10;
/// How long the server may take to read up to the next ping. It is long, because TCP itself detects a dead link.
const PONG_TIMEOUT: Duration = Duration::from_secs(300);
/// A disconnect without an error code counts as a refusal only this soon after a message. A later one is a timeout.
const REFUSAL_WINDOW: Duration = Duration::from_secs(10);
/// An idle connection is pinged too, to detect a dead link.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct WsClient {
    url: String,
    address: Address,
    tls: Option<ClientTls>,
    options: SocketOptions,
    format: Format,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    url: String,
    tls: Option<TlsSetting>,
    #[serde(default)]
    socket_options: SocketOptions,
}

impl Connector for WsClient {
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let Config { url, tls, socket_options: options } = settings.config()?;
        let url = parse_url(&url, if tls.as_ref().and_then(TlsSetting::settings).is_some() { "wss" } else { "ws" })?;
        ensure!(["ws", "wss"].contains(&url.scheme()), "the URL must start with ws:// or wss://");
        ensure!(
            url.username().is_empty() && url.password().is_none(),
            "the URL must not contain a user name or password"
        );
        let tls = TlsSetting::for_scheme(tls.as_ref(), url.scheme(), "wss")?;
        let address = Address::try_from(url.to_string()).map_err(anyhow::Error::msg)?;
        Ok(Self { url: url.into(), address, tls, options, format: settings.format()? })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let dialer = Dialer::new(&self.address, self.tls.clone(), self.options)?;
        context.mark_ready();
        let suspects = Cell::new(0);
        let connection = async |retry: &mut Retry<'_>| {
            let connect = timeout(CONNECT_TIMEOUT, async {
                let tcp = dialer.dial().await?;
                let traffic = Traffic::between(tcp.local_addr()?.port(), self.address.port);
                let ((stream, _), outlet) = dialer.set_up(context, "ws_client", tcp).await?;
                anyhow::Ok((client_async_with_config(&self.url, stream, Some(ws::config())).await?.0, outlet, traffic))
            });
            let Some(connected) = context.run_until(Phase::Closing, connect).await else { return Ok(()) };
            let (socket, outlet, traffic) = connected.context("timed out").flatten().context("cannot connect")?;
            // A connection alone does not show that the server accepts messages.
            if context.input().len() == 0 {
                retry.reset()
            } else {
                retry.mark_up()
            }
            let session = Session {
                context,
                format: &self.format,
                in_flight: InFlight::new(context.input()),
                timer: StallTimer::new(context, PONG_TIMEOUT).watching(traffic),
                suspects: &suspects,
                has_delivered: Cell::new(false),
                is_emitting: Cell::new(false),
                solo_sent_at: Cell::new(None),
                close_code: Cell::new(None),
            };
            let result = session.run(socket, outlet).await;
            if session.has_delivered.get() {
                retry.reset();
            }
            result.inspect_err(|error| session.report_disconnect(error))
        };
        run_with_reconnect(context, &format!("{}:{}", self.address.host, self.address.port), connection).await
    }
}

/// One connection to the server.
struct Session<'a> {
    context: Context<'a>,
    format: &'a Format,
    /// The id of a message is the number of messages before it.
    in_flight: InFlight<'a, u64>,
    timer: StallTimer<'a>,
    /// How many of the next events are sent one at a time, to find the one on which the server disconnects.
    suspects: &'a Cell<usize>,
    has_delivered: Cell<bool>,
    /// Whether the reader is waiting for the flow, and therefore cannot see pongs.
    is_emitting: Cell<bool>,
    /// When the latest message was sent, if it was sent alone.
    solo_sent_at: Cell<Option<Instant>>,
    close_code: Cell<Option<CloseCode>>,
}

impl Session<'_> {
    async fn run(&self, socket: WebSocketStream<Stream>, outlet: Outlet<'_>) -> Result<()> {
        let (writer, reader) = socket.split();
        let mut read = pin!(self.read(reader, outlet));
        tokio::select! {
            result = &mut read => result,
            // After a failed write, still read what the server has already sent.
            result = self.write(writer) => {
                let read_result = timeout(CLOSE_TIMEOUT, read).await.unwrap_or(Ok(()));
                if result.is_err() && self.close_code.get().is_some() { read_result.and(result) } else { result }
            }
            error = self.timer.stalled_while(|| !self.in_flight.is_empty() && !self.is_emitting.get()) => Err(error),
        }
    }

    /// Reports what a disconnect means for the events in flight. Those that it does not name are resent.
    fn report_disconnect(&self, error: &anyhow::Error) {
        let code = self.close_code.get();
        let is_deliberate = code.is_some_and(|code| ![CloseCode::Normal, CloseCode::Away].contains(&code));
        let is_reaction = |sent_at: &Instant| is_deliberate || sent_at.elapsed() < REFUSAL_WINDOW;
        if self.in_flight.len() == 1
            && self.solo_sent_at.get().filter(is_reaction).is_some()
            && let Some(delivery) = self.in_flight.take_oldest()
        {
            self.suspects.set(1);
            match code {
                Some(CloseCode::Size) => delivery.ticket.reject(error),
                Some(CloseCode::Policy | CloseCode::Invalid | CloseCode::Unsupported | CloseCode::Library(_)) => {
                    delivery.refuse(error)
                }
                _ => delivery.suspect(error),
            }
        } else if is_deliberate || !self.has_delivered.get() {
            self.suspects.set(self.in_flight.len().min(MESSAGES_PER_PING as usize));
        }
    }

    async fn read(&self, mut reader: Reader, mut outlet: Outlet<'_>) -> Result<()> {
        let mut acknowledged = 0;
        while let Some(message) = reader.next().await.transpose()? {
            match message {
                Message::Pong(echo) => {
                    let count = echo
                        .strip_prefix(PING_PREFIX)
                        .and_then(|count| count.try_into().ok())
                        .map_or(0, u64::from_be_bytes);
                    while acknowledged < count
                        && let Some(delivery) = self.in_flight.take(&acknowledged)
                    {
                        acknowledged += 1;
                        delivery.ticket.ack();
                        self.has_delivered.set(true);
                        self.timer.record_progress();
                        self.suspects.update(|suspects| suspects.saturating_sub(1));
                    }
                }
                Message::Close(frame) => {
                    self.close_code.set(frame.as_ref().map(|frame| frame.code));
                    // The next read sends our close frame.
                    let _ = timeout(CLOSE_TIMEOUT, reader.next()).await;
                    let Some(frame) = frame else { break };
                    let reason = format!("{} {}", frame.code, frame.reason.escape_debug());
                    bail!("the server closed the connection with code {}", reason.trim_end());
                }
                message => {
                    let _busy = self.context.busy_guard();
                    self.is_emitting.set(true);
                    ws::emit(&mut outlet, message, self.format).await?;
                    self.is_emitting.set(false);
                }
            }
        }
        bail!("the server closed the connection")
    }

    /// Sends input events, with periodic pings that carry the number of messages sent so far.
    async fn write(&self, mut writer: Writer) -> Result<()> {
        let queue = self.context.input();
        let ping = |sent: u64| Message::Ping([PING_PREFIX, &sent.to_be_bytes()].concat().into());
        let mut bytes_since_ping = 0;
        for sent in 0_u64.. {
            let mut next = pin!(async {
                let is_alone = self.solo_sent_at.get().is_some() || queue.starts_with_retry();
                self.in_flight.wait_for_capacity(if is_alone { 1 } else { MAX_IN_FLIGHT }).await;
                ws::next_frame(queue, self.format).await
            });
            let is_ping_due = sent % MESSAGES_PER_PING == 0 || bytes_since_ping >= BYTES_PER_PING;
            let mut ready = if is_ping_due { None } else { next.as_mut().now_or_never() };
            while ready.is_none() {
                bytes_since_ping = 0;
                writer.send(ping(sent)).await?;
                ready = timeout(KEEP_ALIVE_INTERVAL, &mut next).await.ok();
            }
            let Some((delivery, message)) = ready.flatten() else { break };
            let is_suspect = self.suspects.get() > 0 || delivery.ticket.is_retry();
            self.solo_sent_at.set(is_suspect.then(Instant::now));
            bytes_since_ping += message.len();
            self.in_flight.push(sent, delivery, message.len());
            writer.feed(message).await?;
        }
        Ok(writer.close().await?)
    }
}
