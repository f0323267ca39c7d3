//! `ws_client`: one WebSocket connection, which is reopened when it closes. A pong acknowledges all messages that
//! were sent before its ping.

use super::shared::dial::Dialer;
use super::shared::messages::{InFlight, reconnecting};
use super::shared::net::{Address, CONNECT, SocketOptions, parse_url};
use super::shared::tls::{ClientTls, TlsChoice};
use super::shared::ws::{self, Reader, Writer};
use super::{Connector, Settings};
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
const WINDOW: usize = 16 << 10;
/// Distinguishes the pongs for our pings from unsolicited ones.
const PING: &[u8] = b"sent";
/// How long to wait for the server's side of the closing handshake.
const LINGER: Duration = Duration::from_secs(1);
/// The number of messages between two pings while more are queued.
const PING_EVERY: u64 = 64;
/// An idle connection is pinged too, to detect a dead link.
const KEEP_ALIVE: Duration = Duration::from_secs(30);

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
    tls: Option<TlsChoice>,
    #[serde(default)]
    socket_options: SocketOptions,
}

impl Connector for WsClient {
    const RECONNECTS: bool = true;

    fn new(settings: &Settings) -> Result<Self> {
        let Config { url, tls, socket_options: options } = settings.config()?;
        let url = parse_url(&url, if tls.as_ref().and_then(TlsChoice::settings).is_some() { "wss" } else { "ws" })?;
        ensure!(["ws", "wss"].contains(&url.scheme()), "the URL must start with ws:// or wss://");
        ensure!(
            url.username().is_empty() && url.password().is_none(),
            "the URL must not contain a user name or password"
        );
        let tls = TlsChoice::for_scheme(tls.as_ref(), url.scheme(), "wss")?;
        let address = Address::try_from(url.to_string()).map_err(anyhow::Error::msg)?;
        Ok(Self { url: url.into(), address, tls, options, format: settings.format()? })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let dialer = Dialer::new(&self.address, self.tls.clone(), self.options)?;
        context.ready();
        let connection = async |retry: &mut Retry<'_>| {
            let connect = timeout(CONNECT, async {
                let ((stream, _), outlet) = dialer.connect(context, "ws_client").await?;
                anyhow::Ok((client_async_with_config(&self.url, stream, Some(ws::config())).await?.0, outlet))
            });
            let Some(connected) = context.before(Phase::Closing, connect).await else { return Ok(()) };
            let (socket, outlet) = connected.context("timed out").flatten().context("cannot connect")?;
            retry.succeeded();
            let (writer, reader) = socket.split();
            let flight = InFlight::new(context.input());
            let mut read = pin!(self.read(context, reader, outlet, &flight));
            tokio::select! {
                result = &mut read => result,
                // After a failed write, still read what the server has already sent.
                result = self.write(context, writer, &flight) => {
                    let _ = timeout(LINGER, read).await;
                    result
                }
            }
        };
        reconnecting(context, &format!("{}:{}", self.address.host, self.address.port), connection).await
    }
}

impl WsClient {
    async fn read(
        &self,
        context: Context<'_>,
        mut reader: Reader,
        mut outlet: Outlet<'_>,
        flight: &InFlight<'_>,
    ) -> Result<()> {
        let mut confirmed = 0;
        while let Some(message) = reader.next().await.transpose()? {
            match message {
                Message::Pong(echo) => {
                    let count =
                        echo.strip_prefix(PING).and_then(|count| count.try_into().ok()).map_or(0, u64::from_be_bytes);
                    for _ in (confirmed..count).take(WINDOW) {
                        flight.ack();
                    }
                    confirmed = confirmed.max(count);
                }
                Message::Close(_) => {
                    // The next read sends our close frame.
                    let _ = timeout(LINGER, reader.next()).await;
                    break;
                }
                message => {
                    let _busy = context.busy();
                    ws::emit(&mut outlet, message, &self.format).await?;
                }
            }
        }
        bail!("the server closed the connection")
    }

    async fn write(&self, context: Context<'_>, mut writer: Writer, flight: &InFlight<'_>) -> Result<()> {
        let ping = |sent: u64| Message::Ping([PING, &sent.to_be_bytes()].concat().into());
        for sent in 0_u64.. {
            let mut next = pin!(async {
                flight.room(WINDOW).await;
                ws::next_frame(context.input(), &self.format).await
            });
            let mut ready = if sent % PING_EVERY == 0 { None } else { next.as_mut().now_or_never() };
            while ready.is_none() {
                writer.send(ping(sent)).await?;
                ready = timeout(KEEP_ALIVE, &mut next).await.ok();
            }
            let Some((delivery, message)) = ready.flatten() else { break };
            flight.push(delivery, message.len());
            writer.feed(message).await?;
        }
        Ok(writer.close().await?)
    }
}
