//! `ws_server`: emits the events of all WebSocket connections. Input events are routed as in `tcp_server`.

use super::shared::net::{
    Address, CONNECT_TIMEOUT, GaugedStream, ListenOptions, SocketOptions, WRITE_TIMEOUT, peer_from_meta,
};
use super::shared::peers::Peers;
use super::shared::tls::ServerTls;
use super::shared::ws::{self, Reader};
use super::{Connector, ConnectorSettings};
use crate::format::Format;
use crate::hub::{Context, Outlet, Phase, Queue, TicketBatch, UnackedEvents};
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
const DRAIN_READ_TIMEOUT: Duration = Duration::from_millis(500);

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
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let config: Config = settings.config()?;
        ensure!(config.url.scheme != "wss" || config.tls.is_some(), "wss:// requires the `tls` setting");
        Ok(Self { config, format: settings.format()?, peers: Peers::new() })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let Config { url, tls, backlog, socket_options } = &self.config;
        let listen = ListenOptions { address: url, tls: tls.as_ref(), options: *socket_options, backlog: *backlog };
        let serve = listen.serve(context, async |stream, peer| {
            self.serve_connection(context, stream, peer, listen.outlet(context, "ws_server", peer)).await
        });
        tokio::try_join!(serve, self.peers.route(context, |event| peer_from_meta(event, "ws_server"))).map(drop)
    }
}

impl WsServer {
    async fn serve_connection(
        &self,
        context: Context<'_>,
        (stream, gauge): GaugedStream,
        peer: SocketAddr,
        mut outlet: Outlet<'_>,
    ) -> Result<()> {
        let accept = timeout(CONNECT_TIMEOUT, accept_async_with_config(stream, Some(ws::config())));
        let Some(socket) = context.run_until(Phase::Draining, accept).await else { return Ok(()) };
        let (mut writer, reader) = socket.context("the WebSocket handshake timed out")??.split();
        let connection = self.peers.add(context, peer, &mut outlet);
        let queue = Rc::clone(&connection.queue);
        let unacked = UnackedEvents::new(context, Some(gauge), WRITE_TIMEOUT);
        let write = async {
            while let Some((delivery, message)) = ws::next_frame(&queue, &self.format).await {
                let batch = TicketBatch::default();
                let length = message.len();
                unacked.while_moving(writer.send(message)).await??;
                batch.add(delivery);
                unacked.push(batch, length).await?;
            }
            unacked.wait_until_empty().await;
            let _ = timeout(WRITE_TIMEOUT, writer.close()).await;
            Ok(())
        };
        connection.run(self.read(context, reader, outlet, &queue), unacked.track(write)).await
    }

    async fn read(
        &self,
        context: Context<'_>,
        mut reader: Reader,
        mut outlet: Outlet<'_>,
        responses: &Queue,
    ) -> Result<()> {
        let _busy = context.busy_guard();
        let mut remaining = DRAIN_READ_TIMEOUT;
        while !remaining.is_zero() {
            let next = async {
                context.hub.wait_until(|| !responses.is_full()).await;
                reader.next().await
            };
            let mut next = context.run_until(Phase::Draining, next).await;
            if next.is_none() {
                let start = Instant::now();
                next = timeout(remaining, reader.next()).await.ok();
                remaining = remaining.saturating_sub(start.elapsed());
            }
            let Some(message) = next.flatten().transpose()? else { break };
            ws::emit(&mut outlet, message, &self.format).await?;
        }
        Ok(())
    }
}
