//! `tcp_client`: one connection, made again when it ends. While there is none, its sources wait.

use super::shared::client::StreamClient;
use super::shared::net::{Address, SocketOptions, Stream, WRITE, peer_meta};
use super::shared::tls::TlsChoice;
use super::{Connector, Settings};
use crate::hub::{Context, Outlet};
use crate::prelude::*;
use anyhow::{Result, anyhow};
use rustix::net::sockopt::set_tcp_user_timeout;
use rustls::pki_types::ServerName;
use serde::Deserialize;
use std::num::NonZeroUsize;
use std::sync::Arc;
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::TlsConnector;

pub(super) struct TcpClient {
    config: Config,
    client: StreamClient,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    url: Address,
    buf_size: Option<NonZeroUsize>,
    tls: Option<TlsChoice>,
    #[serde(default)]
    socket_options: SocketOptions,
}

impl Connector for TcpClient {
    const RECONNECTS: bool = true;

    fn new(settings: &Settings) -> Result<Self> {
        let config: Config = settings.config()?;
        Ok(Self { client: StreamClient::new(settings, config.buf_size)?, config })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let (tls, Address { host, port, .. }) = (self.tls()?, &self.config.url);
        self.client.run(context, &format!("{host}:{port}"), async || self.connect(context, &tls).await).await
    }
}

type Tls = Option<(TlsConnector, ServerName<'static>)>;

impl TcpClient {
    fn tls(&self) -> Result<Tls> {
        let Some(tls) = self.config.tls.as_ref().and_then(TlsChoice::settings) else { return Ok(None) };
        let connector = Arc::new(tls.config()?).into();
        Ok(Some((connector, tls.domain.unwrap_or_else(|| self.config.url.host.clone()).try_into()?)))
    }

    async fn dial(&self) -> Result<TcpStream> {
        let Address { host, port, .. } = &self.config.url;
        let mut last = anyhow!("the name has no address");
        for address in lookup_host((host.as_str(), *port)).await? {
            match async { self.config.socket_options.socket(address)?.connect(address).await }.await {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error.into(),
            }
        }
        Err(last)
    }

    async fn connect<'a>(&self, context: Context<'a>, tls: &Tls) -> Result<(Stream, Outlet<'a>)> {
        let Address { host, port, .. } = &self.config.url;
        let stream = self.dial().await?;
        // Otherwise a dead line takes writes for a quarter of an hour.
        set_tcp_user_timeout(&stream, WRITE.as_millis().try_into()?)?;
        let (scheme, path) = ("tremor-tcp-client".to_owned(), vec![stream.local_addr()?.port().to_string()]);
        let mut outlet = Outlet::new(context, EventOriginUri { scheme, host: host.clone(), port: Some(*port), path });
        outlet.meta = literal!({"tcp_client": {"tls": tls.is_some(), "peer": peer_meta(stream.peer_addr()?)}});
        Ok(match tls {
            Some((connector, name)) => (Box::new(connector.connect(name.clone(), stream).await?), outlet),
            None => (Box::new(stream), outlet),
        })
    }
}
