//! `ws_server`: emits the events of all WebSocket connections. Input events are routed as in `tcp_server`.

use super::shared::net::{Address, CONNECT, Listen, Measured, SocketOptions, WRITE, named_peer};
use super::shared::peers::Peers;
use super::shared::tls::ServerTls;
use super::shared::ws::{self, Reader};
use super::{Connector, Settings};
use crate::format::Format;
use crate::hub::{Batch, Context, Outlet, Phase, Queue, Unacked};
use anyhow::{Context as _, Result, ensure};
use futures_util::{SinkExt, StreamExt};
use serde::Deserialize;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tokio_tungstenite::accept_async_with_config;

/// The total time for which a connection is still read during a stop, because the peer considers
/// written data delivered.
const LAST_READS: Duration = Duration::from_millis(500);

pub(super) struct WsServer {
    config: Config,
    format: Format,
    peers: Peers<SocketAddr>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    url: Address,
    tls: Option<ServerTls>,
    backlog: Option<u32>,
    #[serde(default)]
    socket_options: SocketOptions,
}

impl Connector for WsServer {
    const RECONNECTS: bool = true;

    fn new(settings: &Settings) -> Result<Self> {
        let config: Config = settings.config()?;
        ensure!(config.url.scheme != "wss" || config.tls.is_some(), "wss:// requires the `tls` setting");
        Ok(Self { config, format: settings.format()?, peers: Peers::new() })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let Config { url, tls, backlog, socket_options } = &self.config;
        let listen = Listen { address: url, tls: tls.as_ref(), options: *socket_options, backlog: *backlog };
        let serve = listen.serve(context, async |stream, peer| {
            self.serve(context, stream, peer, listen.outlet(context, "ws_server", peer)).await
        });
        tokio::try_join!(serve, self.peers.route(context, |event| named_peer(event, "ws_server"))).map(drop)
    }
}

impl WsServer {
    async fn serve(
        &self,
        context: Context<'_>,
        (stream, gauge): Measured,
        peer: SocketAddr,
        mut outlet: Outlet<'_>,
    ) -> Result<()> {
        let accept = timeout(CONNECT, accept_async_with_config(stream, Some(ws::config())));
        let Some(socket) = context.before(Phase::Draining, accept).await else { return Ok(()) };
        let (mut writer, reader) = socket.context("the WebSocket handshake timed out")??.split();
        let connection = self.peers.add(context, peer, &mut outlet);
        let queue = Rc::clone(&connection.queue);
        let unacked = Unacked::new(context.hub, Some(gauge), WRITE);
        let write = async {
            while let Some((delivery, message)) = ws::next_frame(&queue, &self.format).await {
                let batch = Batch::default();
                let length = message.len();
                timeout(WRITE, writer.send(message)).await.context("timed out writing to the peer")??;
                batch.add(delivery);
                unacked.push(batch, length).await?;
            }
            unacked.settle().await;
            let _ = timeout(WRITE, writer.close()).await;
            Ok(())
        };
        connection.run(self.read(context, reader, outlet, &queue), unacked.during(write)).await
    }

    async fn read(
        &self,
        context: Context<'_>,
        mut reader: Reader,
        mut outlet: Outlet<'_>,
        answers: &Queue,
    ) -> Result<()> {
        let _busy = context.busy();
        let mut left = LAST_READS;
        while !left.is_zero() {
            let next = async {
                context.hub.until(|| !answers.is_full()).await;
                reader.next().await
            };
            let mut next = context.before(Phase::Draining, next).await;
            if next.is_none() {
                let start = Instant::now();
                next = timeout(left, reader.next()).await.ok();
                left = left.saturating_sub(start.elapsed());
            }
            let Some(message) = next.flatten().transpose()? else { break };
            ws::emit(&mut outlet, message, &self.format).await?;
        }
        Ok(())
    }
}
