//! `tcp_client`: one connection, made again when it ends. While there is none, its sources wait.

use super::shared::net::{Address, CONNECT, SocketOptions, Stream, WRITE, peer_meta};
use super::shared::read_size;
use super::shared::tls::TlsChoice;
use super::{Connector, Settings};
use crate::format::Format;
use crate::hub::{Context, Outlet, Phase};
use crate::prelude::*;
use anyhow::{Context as _, Result, ensure};
use rustls::pki_types::ServerName;
use serde::Deserialize;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{self, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tremor_common::time::nanotime;

/// Pauses grow up to this, so that a server that is back is soon used.
const LONGEST_PAUSE_MS: u64 = 5000;
/// Time for the server to close its side. Closing with unread bytes would discard what is not sent yet.
const LINGER: Duration = Duration::from_secs(1);

pub(super) struct TcpClient {
    config: Config,
    format: Format,
    retry: Retry,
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

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Reconnect {
    None,
    Retry(Retry),
}

#[derive(Clone, Copy, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Retry {
    interval_ms: u64,
    growth_rate: f64,
    max_retries: Option<u64>,
    randomized: bool,
}

impl Default for Retry {
    fn default() -> Self {
        Self { interval_ms: 100, growth_rate: 1.5, max_retries: None, randomized: true }
    }
}

impl Retry {
    fn pause(&self, retries: u64) -> Duration {
        let grown = (self.interval_ms as f64 * self.growth_rate.powf(retries as f64)) as u64;
        let pause = grown.clamp(1, LONGEST_PAUSE_MS.max(self.interval_ms));
        Duration::from_millis(pause - if self.randomized { nanotime() % pause / 4 } else { 0 })
    }
}

impl Connector for TcpClient {
    fn new(settings: &Settings) -> Result<Self> {
        let retry = match settings.reconnect {
            Some(Reconnect::Retry(retry)) => retry,
            Some(Reconnect::None) => Retry { max_retries: Some(0), ..Retry::default() },
            None => Retry::default(),
        };
        Ok(Self { config: settings.config()?, format: settings.format()?, retry })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let tls = self.tls()?;
        context.ready();
        let is_source = async {
            let _busy = context.busy();
            context.reached(Phase::Draining).await;
            Ok(())
        };
        tokio::try_join!(is_source, self.stay_connected(context, tls)).map(drop)
    }
}

type Tls = Option<(TlsConnector, ServerName<'static>)>;

impl TcpClient {
    fn tls(&self) -> Result<Tls> {
        let Some(tls) = self.config.tls.as_ref().and_then(TlsChoice::settings) else { return Ok(None) };
        let connector = Arc::new(tls.config()?).into();
        Ok(Some((connector, tls.domain.unwrap_or_else(|| self.config.url.host.clone()).try_into()?)))
    }

    async fn stay_connected(&self, context: Context<'_>, tls: Tls) -> Result<()> {
        let Address { host, port, .. } = &self.config.url;
        let (mut retries, mut pause) = (0, Duration::ZERO);
        loop {
            context.set_down(true);
            let connect = async {
                // The server may be a connector of this process.
                context.hub.until(|| context.hub.is_ready()).await;
                sleep(pause).await;
                timeout(CONNECT, self.connect(context, &tls)).await.context("no answer")?
            };
            let error = match context.before(Phase::Closing, connect).await {
                None => return Ok(()),
                Some(Err(error)) => error.context(format!("cannot connect to {host}:{port}")),
                Some(Ok((stream, outlet))) => {
                    retries = 0;
                    context.set_down(false);
                    let Err(error) = self.exchange(context, stream, outlet).await else { return Ok(()) };
                    error.context(format!("the connection to {host}:{port} has ended"))
                }
            };
            if self.retry.max_retries.is_some_and(|most| retries >= most) {
                return Err(error);
            }
            context.report(&error);
            pause = self.retry.pause(retries);
            retries += 1;
        }
    }

    async fn connect<'a>(&self, context: Context<'a>, tls: &Tls) -> Result<(Stream, Outlet<'a>)> {
        let Address { host, port, .. } = &self.config.url;
        let stream = TcpStream::connect((host.as_str(), *port)).await?;
        stream.set_nodelay(self.config.socket_options.tcp_nodelay)?;
        let (scheme, path) = ("tremor-tcp-client".to_owned(), vec![stream.local_addr()?.port().to_string()]);
        let mut outlet = Outlet::new(context, EventOriginUri { scheme, host: host.clone(), port: Some(*port), path });
        outlet.meta = literal!({"tcp_client": {"tls": tls.is_some(), "peer": peer_meta(stream.peer_addr()?)}});
        Ok(match tls {
            Some((connector, name)) => (Box::new(connector.connect(name.clone(), stream).await?), outlet),
            None => (Box::new(stream), outlet),
        })
    }

    /// Ends well only when the flow stops.
    async fn exchange(&self, context: Context<'_>, stream: Stream, outlet: Outlet<'_>) -> Result<()> {
        let (mut reader, mut writer) = io::split(stream);
        let read = async {
            outlet.read(&mut reader, &self.format, read_size(self.config.buf_size)).await?;
            ensure!(context.hub.phase() >= Phase::Draining, "the server has closed it");
            Ok(())
        };
        // A server that has only closed its own side still gets what is being written.
        let read = async { Ok(read.await.inspect_err(|_| context.input().interrupt())) };
        tokio::try_join!(context.input().write(context, &mut writer, &self.format, WRITE), read)?.1?;
        let _ =
            timeout(LINGER, async { (writer.shutdown().await, io::copy(&mut reader, &mut io::sink()).await) }).await;
        Ok(())
    }
}
