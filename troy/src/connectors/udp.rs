//! `udp_server` and `udp_client`. UDP has no back-pressure, so the server counts the datagrams that the kernel drops.

use super::shared::net::{Address, peer_meta};
use super::{Connector, ConnectorSettings, InputPorts};
use crate::format::Format;
use crate::hub::{Context, Outlet, Phase};
use crate::prelude::*;
use anyhow::{Context as _, Result, anyhow};
use rustix::io::Errno;
use serde::Deserialize;
use socket2::{Domain, SockRef, Socket, Type};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::sleep;

const MAX_DATAGRAM_BYTES: usize = 65_535;
/// The socket receive buffer size, which absorbs bursts. The kernel caps it at `net.core.rmem_max`.
const RECEIVE_BUFFER_BYTES: usize = 8 << 20;
/// The minimum space that a datagram occupies in the receive buffer.
const DATAGRAM_OVERHEAD_BYTES: usize = 256;
/// How often the kernel's count of dropped datagrams is read.
const DROP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A UDP client cannot detect that the server has moved, so it resolves the host name again periodically.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "SCREAMING_SNAKE_CASE")]
struct SocketOptions {
    so_reuseport: bool,
    /// Off by default: with it, a second server on the port would silently take all datagrams.
    so_reuseaddr: bool,
}

async fn resolve(address: &Address) -> Result<SocketAddr> {
    lookup_host((address.host.as_str(), address.port))
        .await?
        .min_by_key(SocketAddr::is_ipv6)
        .context("the host name resolved to no address")
}

fn bind(address: SocketAddr, options: SocketOptions) -> Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
    socket.set_reuse_address(options.so_reuseaddr)?;
    socket.set_reuse_port(options.so_reuseport)?;
    socket.bind(&address.into()).with_context(|| format!("cannot listen on {address}"))?;
    Ok(UdpSocket::from_std(socket.into())?)
}

/// The `udp_server` connector, which emits the datagrams that it receives as events.
pub(super) struct Server {
    config: ServerConfig,
    format: Format,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ServerConfig {
    url: Address,
    buf_size: Option<NonZeroUsize>,
    #[serde(default)]
    socket_options: SocketOptions,
}

impl Connector for Server {
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        Ok(Self { config: settings.config()?, format: settings.format()? })
    }

    fn inputs(&self) -> InputPorts {
        &[]
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let ServerConfig { url, socket_options, .. } = &self.config;
        let socket = context.open_with_retry(async || bind(resolve(url).await?, *socket_options)).await?;
        SockRef::from(&socket).set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        let mut drops =
            DropCounter { context, inode: rustix::fs::fstat(&socket)?.st_ino.to_string(), reported_drops: 0 };
        context.hub.loses_input_while_stopped.set(true);
        let _busy = context.busy_guard();
        context.mark_ready();
        let origin = EventOriginUri {
            scheme: "udp-server".to_owned(),
            host: url.host.clone(),
            port: Some(url.port),
            path: Vec::new(),
        };
        let mut outlet = Outlet::new(context, origin);
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        let receive = async {
            while let Some(received) = context.run_until(Phase::Draining, socket.recv_from(&mut buffer)).await {
                let (length, peer) = received?;
                self.emit(&mut outlet, &buffer[..length], peer).await?;
            }
            anyhow::Ok(())
        };
        tokio::select! {
            result = receive => result?,
            never = drops.watch() => match never {},
        }
        // Deliver the datagrams that are already in the receive buffer.
        let socket = socket.into_std()?;
        let mut remaining = Vec::new();
        let mut size = 0;
        while size < 2 * RECEIVE_BUFFER_BYTES
            && let Ok((length, peer)) = socket.recv_from(&mut buffer)
        {
            size += length + DATAGRAM_OVERHEAD_BYTES;
            remaining.push((buffer[..length].to_vec(), peer));
        }
        drops.poll();
        drop(socket);
        for (datagram, peer) in remaining {
            self.emit(&mut outlet, &datagram, peer).await?;
        }
        Ok(())
    }
}

impl Server {
    async fn emit(&self, outlet: &mut Outlet<'_>, datagram: &[u8], peer: SocketAddr) -> Result<()> {
        outlet.meta = literal!({"udp_server": {"peer": peer_meta(peer)}});
        if self.config.buf_size.is_some_and(|limit| datagram.len() > limit.get()) {
            outlet.emit_error(&anyhow!("a datagram of {} bytes is larger than `buf_size`", datagram.len()));
            return Ok(());
        }
        self.format.set_sender(peer.ip());
        outlet.emit_message(datagram, &self.format).await.map(drop)
    }
}

/// The kernel's drop counter of one socket.
struct DropCounter<'a> {
    context: Context<'a>,
    /// The socket's inode number, which identifies its row in `/proc/net`.
    inode: String,
    /// The number of dropped datagrams that have already been reported.
    reported_drops: u64,
}

impl DropCounter<'_> {
    async fn watch(&mut self) -> ! {
        loop {
            sleep(DROP_POLL_INTERVAL).await;
            self.poll();
        }
    }

    /// Reads the socket's drop count from `/proc/net`, and reports new drops.
    fn poll(&mut self) {
        const INODE_COLUMN: usize = 9;
        let total = ["/proc/net/udp", "/proc/net/udp6"].into_iter().find_map(|table| {
            let table = std::fs::read_to_string(table).ok()?;
            let socket_row =
                table.lines().find(|line| line.split_whitespace().nth(INODE_COLUMN) == Some(&self.inode))?;
            socket_row.split_whitespace().last()?.parse::<u64>().ok()
        });
        if let Some(total) = total.filter(|total| *total > self.reported_drops) {
            let error = anyhow!("the UDP receive buffer overflowed; add a `wal`, or raise net.core.rmem_max");
            self.context.count_unread(total - self.reported_drops, &error);
            self.reported_drops = total;
        }
    }
}

/// The `udp_client` connector, which sends events as datagrams.
pub(super) struct Client {
    config: ClientConfig,
    format: Format,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientConfig {
    url: Address,
    bind: Option<Address>,
    #[serde(default)]
    socket_options: SocketOptions,
}

impl Connector for Client {
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        Ok(Self { config: settings.config()?, format: settings.format()? })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let Address { host, port, .. } = &self.config.url;
        let mut connection = None;
        context.mark_ready();
        while let Some(delivery) = context.input().next().await {
            if delivery.event.batch.is_some() {
                context.input().requeue(delivery.unbatch());
                continue;
            }
            let (value, meta) = delivery.event.data.parts();
            let datagrams = match self.format.encode_datagrams(value, meta).await {
                Ok(datagrams) => datagrams,
                Err(error) => {
                    delivery.ticket.reject(&error);
                    continue;
                }
            };
            let mut retry = context.retry();
            loop {
                match self.send(&mut connection, &datagrams).await {
                    Ok(()) => break delivery.ticket.ack(),
                    Err(error) if error.downcast_ref().and_then(Errno::from_io_error) == Some(Errno::MSGSIZE) => {
                        break delivery.ticket.reject(&error);
                    }
                    Err(error) => retry.back_off(error.context(format!("cannot send to {host}:{port}"))).await?,
                }
            }
        }
        Ok(())
    }
}

impl Client {
    /// Sends an event's datagrams. `connection` caches the connected socket, with the time when the host name was resolved.
    async fn send(&self, connection: &mut Option<(UdpSocket, Instant)>, datagrams: &[Vec<u8>]) -> Result<()> {
        let (socket, resolved_at) =
            match connection.take().filter(|(_, resolved_at)| resolved_at.elapsed() < RESOLVE_INTERVAL) {
                Some(connection) => connection,
                None => (self.connect().await?, Instant::now()),
            };
        for datagram in datagrams {
            socket.send(datagram).await?;
        }
        // A closed port on this machine reports its error immediately.
        if let Some(error) = socket.take_error()? {
            return Err(error.into());
        }
        *connection = Some((socket, resolved_at));
        Ok(())
    }

    async fn connect(&self) -> Result<UdpSocket> {
        let peer = resolve(&self.config.url).await?;
        let local = match &self.config.bind {
            Some(address) => resolve(address).await?,
            None if peer.is_ipv4() => (Ipv4Addr::UNSPECIFIED, 0).into(),
            None => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let socket = bind(local, self.config.socket_options)?;
        socket.connect(peer).await?;
        Ok(socket)
    }
}
