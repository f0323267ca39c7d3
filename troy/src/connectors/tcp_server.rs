//! `tcp_server`: emits the events of all connections. An input event is routed to the peer in `$tcp_server.peer`, or
//! else to the connections that it originated from.

use super::shared::net::{Address, ListenOptions, SocketOptions, peer_from_meta};
use super::shared::peers::Peers;
use super::shared::read_size;
use super::shared::tls::ServerTls;
use super::{Connector, ConnectorSettings};
use crate::format::Format;
use crate::hub::Context;
use anyhow::Result;
use serde::Deserialize;
use std::num::NonZeroUsize;

pub(super) struct TcpServer {
    config: Config,
    format: Format,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    url: Address,
    tls: Option<ServerTls>,
    buf_size: Option<NonZeroUsize>,
    backlog: Option<u32>,
    #[serde(default)]
    socket_options: SocketOptions,
}

impl Connector for TcpServer {
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        Ok(Self { config: settings.config()?, format: settings.format()? })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let Config { url, tls, backlog, socket_options, .. } = &self.config;
        let listen = ListenOptions { address: url, tls: tls.as_ref(), options: *socket_options, backlog: *backlog };
        let peers = Peers::new();
        let serve = listen.serve(context, async |stream, peer| {
            let mut outlet = listen.outlet(context, "tcp_server", peer);
            peers
                .add(context, peer, &mut outlet)
                .serve_stream(stream, outlet, &self.format, read_size(self.config.buf_size))
                .await
        });
        tokio::try_join!(serve, peers.route(context, |event| peer_from_meta(event, "tcp_server"))).map(drop)
    }
}
