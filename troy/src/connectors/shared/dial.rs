//! Outgoing TCP connections, with or without TLS.

use super::net::{Address, GaugedStream, SocketOptions, Stream, WRITE_TIMEOUT, origin_scheme, peer_meta};
use super::tls::ClientTls;
use crate::hub::{Context, Outlet, attach_gauge};
use crate::prelude::*;
use anyhow::{Result, anyhow};
use rustix::net::sockopt::set_tcp_user_timeout;
use rustls::pki_types::ServerName;
use socket2::SockRef;
use std::sync::Arc;
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::TlsConnector;

/// Limits the unsent bytes in a socket's buffer, which would otherwise hold minutes of data for a slow link.
const MAX_UNSENT_BYTES: u32 = 128 << 10;

/// Opens TCP connections, with or without TLS, to one configured address.
pub(crate) struct Dialer<'c> {
    address: &'c Address,
    options: SocketOptions,
    tls: Option<(TlsConnector, ServerName<'static>)>,
}

impl<'c> Dialer<'c> {
    pub(crate) fn new(address: &'c Address, tls: Option<ClientTls>, options: SocketOptions) -> Result<Self> {
        let tls = match tls {
            Some(tls) => {
                Some((Arc::new(tls.config()?).into(), tls.domain.unwrap_or_else(|| address.host.clone()).try_into()?))
            }
            None => None,
        };
        Ok(Self { address, options, tls })
    }

    /// Opens a TCP connection to the first of the host's addresses that accepts it.
    pub(crate) async fn dial(&self) -> Result<TcpStream> {
        let Address { host, port, .. } = self.address;
        let mut last_error = anyhow!("the host name resolved to no address");
        for address in lookup_host((host.as_str(), *port)).await? {
            match async { self.options.socket(address)?.connect(address).await }.await {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error.into(),
            }
        }
        Err(last_error)
    }

    /// Connects, and returns the stream with an outlet for its events. `kind` is the connector type, used in metadata.
    pub(crate) async fn connect<'a>(
        &self,
        context: Context<'a>,
        kind: &'static str,
    ) -> Result<(GaugedStream, Outlet<'a>)> {
        self.set_up(context, kind, self.dial().await?).await
    }

    /// The part of [`Self::connect`] that follows [`Self::dial`]: socket options and the TLS handshake.
    pub(crate) async fn set_up<'a>(
        &self,
        context: Context<'a>,
        kind: &'static str,
        stream: TcpStream,
    ) -> Result<(GaugedStream, Outlet<'a>)> {
        let Address { host, port, .. } = self.address;
        // Without this, a dead connection accepts writes for about 15 minutes.
        set_tcp_user_timeout(&stream, WRITE_TIMEOUT.as_millis().try_into()?)?;
        SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES)?;
        let scheme = origin_scheme(kind);
        let path = vec![stream.local_addr()?.port().to_string()];
        let mut outlet = Outlet::new(context, EventOriginUri { scheme, host: host.clone(), port: Some(*port), path });
        outlet.meta.try_insert(kind, literal!({"tls": self.tls.is_some(), "peer": peer_meta(stream.peer_addr()?)}));
        let (stream, gauge) = attach_gauge(stream);
        let stream: Stream = match &self.tls {
            Some((connector, name)) => Box::new(connector.connect(name.clone(), stream).await?),
            None => Box::new(stream),
        };
        Ok(((stream, gauge), outlet))
    }
}
