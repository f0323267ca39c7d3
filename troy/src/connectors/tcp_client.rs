//! `tcp_client`: one TCP connection, which is reopened when it closes. Sources wait while it is down.

use super::shared::client::StreamClient;
use super::shared::dial::Dialer;
use super::shared::net::{Address, SocketOptions};
use super::shared::tls::TlsSetting;
use super::{Connector, ConnectorSettings};
use crate::hub::Context;
use anyhow::Result;
use serde::Deserialize;
use std::num::NonZeroUsize;

pub(super) struct TcpClient {
    config: Config,
    client: StreamClient,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    url: Address,
    buf_size: Option<NonZeroUsize>,
    tls: Option<TlsSetting>,
    #[serde(default)]
    socket_options: SocketOptions,
}

impl Connector for TcpClient {
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let config: Config = settings.config()?;
        Ok(Self { client: StreamClient::new(settings, config.buf_size)?, config })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let Config { url, tls, socket_options, .. } = &self.config;
        let dialer = Dialer::new(url, tls.as_ref().and_then(TlsSetting::settings), *socket_options)?;
        self.client
            .run(context, &format!("{}:{}", url.host, url.port), async || dialer.connect(context, "tcp_client").await)
            .await
    }
}
