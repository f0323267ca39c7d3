//! `ws_client`: one WebSocket connection, which is reopened when it closes. A pong acknowledges all messages that
//! were sent before its ping.

use super::shared::dial::Dialer;
use super::shared::messages::{InFlight, run_with_reconnect};
use super::shared::net::{Address, CONNECT_TIMEOUT, SocketOptions, parse_url};
use super::shared::tls::{ClientTls, TlsSetting};
use super::shared::ws::{self, Reader, Writer};
use super::{Connector, ConnectorSettings};
use crate::format::Format;
use crate::hub::{Context, Outlet, Phase, Retry};
use anyhow::{Context as _, Result, bail, ensure};
use futures_util::{FutureExt, SinkExt, StreamExt};
use serde::Deserialize;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;
use tokio_tungstenite::client_async_with_config;
use tokio_tungstenite::tungstenite::Message;

/// The maximum number of unacknowledged messages.
const MAX_IN_FLIGHT: usize = 16 << 10;
/// Distinguishes the pongs for our pings from unsolicited ones.
const PING_PREFIX: &[u8] = b"sent";
/// How long to wait for the server's side of the closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of messages between two pings while more are queued.
const MESSAGES_PER_PING: u64 = 64;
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
        let connection = async |retry: &mut Retry<'_>| {
            let connect = timeout(CONNECT_TIMEOUT, async {
                let ((stream, _), outlet) = dialer.connect(context, "ws_client").await?;
                anyhow::Ok((client_async_with_config(&self.url, stream, Some(ws::config())).await?.0, outlet))
            });
            let Some(connected) = context.run_until(Phase::Closing, connect).await else { return Ok(()) };
            let (socket, outlet) = connected.context("timed out").flatten().context("cannot connect")?;
            retry.reset();
            let (writer, reader) = socket.split();
            let in_flight = InFlight::new(context.input());
            let mut read = pin!(self.read(context, reader, outlet, &in_flight));
            tokio::select! {
                result = &mut read => result,
                // After a failed write, still read what the server has already sent.
                result = self.write(context, writer, &in_flight) => {
                    let _ = timeout(CLOSE_TIMEOUT, read).await;
                    result
                }
            }
        };
        run_with_reconnect(context, &format!("{}:{}", self.address.host, self.address.port), connection).await
    }
}

impl WsClient {
    async fn read(
        &self,
        context: Context<'_>,
        mut reader: Reader,
        mut outlet: Outlet<'_>,
        in_flight: &InFlight<'_>,
    ) -> Result<()> {
        let mut acknowledged = 0;
        while let Some(message) = reader.next().await.transpose()? {
            match message {
                Message::Pong(echo) => {
                    let count = echo
                        .strip_prefix(PING_PREFIX)
                        .and_then(|count| count.try_into().ok())
                        .map_or(0, u64::from_be_bytes);
                    for _ in (acknowledged..count).take(MAX_IN_FLIGHT) {
                        in_flight.ack();
                    }
                    acknowledged = acknowledged.max(count);
                }
                Message::Close(_) => {
                    // The next read sends our close frame.
                    let _ = timeout(CLOSE_TIMEOUT, reader.next()).await;
                    break;
                }
                message => {
                    let _busy = context.busy_guard();
                    ws::emit(&mut outlet, message, &self.format).await?;
                }
            }
        }
        bail!("the server closed the connection")
    }

    /// Sends input events, with periodic pings that carry the number of messages sent so far.
    async fn write(&self, context: Context<'_>, mut writer: Writer, in_flight: &InFlight<'_>) -> Result<()> {
        let ping = |sent: u64| Message::Ping([PING_PREFIX, &sent.to_be_bytes()].concat().into());
        for sent in 0_u64.. {
            let mut next = pin!(async {
                in_flight.wait_for_capacity(MAX_IN_FLIGHT).await;
                ws::next_frame(context.input(), &self.format).await
            });
            let mut ready = if sent % MESSAGES_PER_PING == 0 { None } else { next.as_mut().now_or_never() };
            while ready.is_none() {
                writer.send(ping(sent)).await?;
                ready = timeout(KEEP_ALIVE_INTERVAL, &mut next).await.ok();
            }
            let Some((delivery, message)) = ready.flatten() else { break };
            in_flight.push(delivery, message.len());
            writer.feed(message).await?;
        }
        Ok(writer.close().await?)
    }
}
