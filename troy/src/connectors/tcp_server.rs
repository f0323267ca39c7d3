//! `tcp_server`: emits the events of all connections. An input event is routed to the peer in `$tcp_server.peer`, or
//! else to the connections that it originated from.

use super::shared::net::{Address, Listen, SocketOptions, named_peer};
use super::shared::peers::Peers;
use super::shared::read_size;
use super::shared::tls::ServerTls;
use super::{Connector, Settings};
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
    const RECONNECTS: bool = true;

    fn new(settings: &Settings) -> Result<Self> {
        Ok(Self { config: settings.config()?, format: settings.format()? })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let Config { url, tls, backlog, socket_options, .. } = &self.config;
        let listen = Listen { address: url, tls: tls.as_ref(), options: *socket_options, backlog: *backlog };
        let peers = Peers::new();
        let serve = listen.serve(context, async |stream, peer| {
            let mut outlet = listen.outlet(context, "tcp_server", peer);
            peers
                .add(context, peer, &mut outlet)
                .stream(stream, outlet, &self.format, read_size(self.config.buf_size))
                .await
        });
        tokio::try_join!(serve, peers.route(context, |event| named_peer(event, "tcp_server"))).map(drop)
    }
}
