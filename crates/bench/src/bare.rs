//! Baselines for requests and bulk transfers: bare transport connections, without sessions or authentication.
//!
//! ```text
//! relay   this process ═════▶ relay ═════▶ echo
//! copy    this process ◀═════ sender
//! hold    this process ═════▶ listener, over many connections
//! ```
//!
//! Each remote end is a separate process, like a worker or a control node. Tasks within one runtime would wake each
//! other without involving the kernel.

use crate::args::{RemoteEnd, RemoteRole};
use crate::figures::Sample;
use crate::node::cpu_time;
use anyhow::Context as _;
use bytes::{Buf as _, BytesMut};
use clap::ValueEnum as _;
use longshore_transport::{
    Admission, ClientTls, ClientTlsOptions, DialOptions, Io, ListenOptions, Listener, ServerTls, dial,
};
use longshore_wire::uri::{DEFAULT_WS_PATH, TlsVerify};
use longshore_wire::{Endpoint, Transport};
use std::collections::VecDeque;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

/// The size of each benchmark request and response.
pub(crate) const MESSAGE_BYTES: usize = 64;
const BUFFER_BYTES: usize = 64 * 1024;
/// How long to wait for a remote-end process to start listening.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Enough to keep a listener busy, and few enough that no handshake times out.
const CONCURRENT_HANDSHAKES: usize = 100;
const FIRST_SOURCE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 16, 0, 1);

/// Returns the endpoint of a listener on this machine.
pub(crate) fn endpoint(transport: Transport, address: SocketAddr) -> Endpoint {
    let host = address.ip().to_string();
    Endpoint { transport, address, host, path: DEFAULT_WS_PATH.to_owned(), tls_verify: None }
}

/// Returns the dial options that all benchmarks use.
pub(crate) fn dial_options() -> anyhow::Result<DialOptions> {
    let options = ClientTlsOptions { verify: TlsVerify::Binding, ca_file: None, pin_file: None };
    Ok(DialOptions::new(ClientTls::new(options)?))
}

/// Returns the dial options of one of many clients, each with its own TLS state. Each also has its own source address,
/// because a control node limits handshakes per address.
pub(crate) fn worker_dial_options(number: u32) -> anyhow::Result<DialOptions> {
    let source = Ipv4Addr::from(u32::from(FIRST_SOURCE_ADDRESS) + number);
    Ok(DialOptions { source: Some(source.into()), ..dial_options()? })
}

async fn connect(transport: Transport, address: SocketAddr) -> anyhow::Result<Box<dyn Io>> {
    Ok(dial(&endpoint(transport, address), &dial_options()?).await?.io)
}

/// A transport connection to a child process, without a session.
pub(crate) struct BareConnection {
    io: Box<dyn Io>,
    /// The remote-end processes, which are killed on drop.
    _children: Vec<Child>,
}

impl BareConnection {
    /// Starts a relay in front of an echo server, and connects to the relay.
    pub(crate) async fn relay(transport: Transport) -> anyhow::Result<Self> {
        let (echo, to) = spawn_remote_end(RemoteRole::Echo, transport, None).await?;
        let (relay, address) = spawn_remote_end(RemoteRole::Relay, transport, Some(to)).await?;
        Ok(Self { io: connect(transport, address).await?, _children: vec![relay, echo] })
    }

    /// Starts a process that sends bytes on request, and connects to it.
    pub(crate) async fn copy(transport: Transport) -> anyhow::Result<Self> {
        let (sender, address) = spawn_remote_end(RemoteRole::Copy, transport, None).await?;
        Ok(Self { io: connect(transport, address).await?, _children: vec![sender] })
    }

    /// Keeps `in_flight` messages outstanding for `time`.
    pub(crate) async fn run_round(&mut self, in_flight: u32, time: Duration) -> anyhow::Result<Sample> {
        let start = Instant::now();
        let mut latencies = Vec::new();
        let mut sent_at = VecDeque::new();
        let mut input = BytesMut::with_capacity(BUFFER_BYTES);
        let mut to_send = in_flight as usize;
        while to_send > 0 || !sent_at.is_empty() {
            // A round trip includes its write, as that of a session's request does.
            sent_at.extend(std::iter::repeat_n(Instant::now(), to_send));
            self.io.write_all(&vec![b'x'; to_send * MESSAGE_BYTES]).await?;
            self.io.flush().await?;
            anyhow::ensure!(self.io.read_buf(&mut input).await? > 0, "the relay closed the connection");
            let arrived = input.len() / MESSAGE_BYTES;
            input.advance(arrived * MESSAGE_BYTES);
            latencies.extend(sent_at.drain(..arrived).map(|sent| sent.elapsed()));
            to_send = if start.elapsed() < time { arrived } else { 0 };
        }
        Ok(Sample::from_latencies(latencies, start.elapsed()))
    }

    /// Requests `size` bytes and returns how long they took to arrive.
    pub(crate) async fn download(&mut self, size: u64) -> anyhow::Result<Duration> {
        let start = Instant::now();
        self.io.write_u64(size).await?;
        self.io.flush().await?;
        let mut reader = BufReader::with_capacity(4 * BUFFER_BYTES, &mut self.io).take(size);
        let received = tokio::io::copy_buf(&mut reader, &mut tokio::io::sink()).await?;
        anyhow::ensure!(received == size, "download incomplete: the sender closed the connection");
        Ok(start.elapsed())
    }
}

/// Returns the CPU time that a listener needs for the TLS and WebSocket handshakes of `count` new clients.
pub(crate) async fn handshake_cpu_time(transport: Transport, count: u32) -> anyhow::Result<Duration> {
    let (listener, address) = spawn_remote_end(RemoteRole::Hold, transport, None).await?;
    let mut dials = JoinSet::new();
    let mut links = Vec::new();
    for number in 0..count {
        let options = worker_dial_options(number)?;
        dials.spawn(async move { dial(&endpoint(transport, address), &options).await });
        while dials.len() >= if number + 1 < count { CONCURRENT_HANDSHAKES } else { 1 } {
            links.push(dials.join_next().await.context("no dial is running")???);
        }
    }
    cpu_time(listener.id().context("the listener has exited")?)
}

/// Starts a remote end and waits until it prints its listen address.
async fn spawn_remote_end(
    kind: RemoteRole,
    transport: Transport,
    to: Option<SocketAddr>,
) -> anyhow::Result<(Child, SocketAddr)> {
    let kind = kind.to_possible_value().context("the remote end's role has no command-line name")?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["other-end", kind.get_name(), transport.name()]).args(to.map(|to| to.to_string()));
    let mut process = command.stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut line = String::new();
    let stdout = process.stdout.take().context("the child's stdout is not piped")?;
    tokio::time::timeout(STARTUP_TIMEOUT, BufReader::new(stdout).read_line(&mut line)).await??;
    Ok((process, line.trim().parse().context("the remote end did not print its listen address")?))
}

/// Prints the listen address, then serves its role.
pub(crate) async fn run_remote_end(args: &RemoteEnd) -> anyhow::Result<()> {
    let ip = Ipv4Addr::LOCALHOST;
    let listener = Listener::bind(ListenOptions {
        transport: args.transport,
        bind: (ip, 0).into(),
        path: DEFAULT_WS_PATH.to_owned(),
        tls: args.transport.is_encrypted().then_some(ServerTls::self_signed(&[ip.to_string()], None)?),
        admission: Admission::default(),
    });
    let listener = listener.await?;
    writeln!(std::io::stdout(), "{}", listener.local_addr())?;
    let accept = async || anyhow::Ok(listener.accept().await?.upgrade().await?.io);
    match args.kind {
        RemoteRole::Echo => {
            let (from, to) = tokio::io::split(accept().await?);
            forward(from, to).await
        }
        RemoteRole::Relay => {
            let io = accept().await?;
            let echo =
                connect(args.transport, args.to.context("the relay role requires an address to forward to")?).await?;
            let ((from_client, to_client), (from_echo, to_echo)) = (tokio::io::split(io), tokio::io::split(echo));
            tokio::select! {
                result = forward(from_client, to_echo) => result,
                result = forward(from_echo, to_client) => result,
            }
        }
        RemoteRole::Copy => serve_downloads(accept().await?).await,
        RemoteRole::Hold => {
            // The set keeps each connection as the result of its task.
            let mut connections = JoinSet::new();
            loop {
                let pending = listener.accept().await?;
                connections.spawn(async move { pending.upgrade().await.map(|link| link.io) });
            }
        }
    }
}

/// Forwards complete messages. Messages that arrive together are written together.
async fn forward(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> anyhow::Result<()> {
    let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        let messages = buffer.split_to(buffer.len() / MESSAGE_BYTES * MESSAGE_BYTES);
        to.write_all(&messages).await?;
        to.flush().await?;
        drop(messages);
        buffer.reserve(BUFFER_BYTES);
    }
    Ok(())
}

/// Repeatedly reads a byte count from the peer and sends that many bytes.
async fn serve_downloads(mut io: Box<dyn Io>) -> anyhow::Result<()> {
    let chunk = vec![b'x'; BUFFER_BYTES];
    while let Ok(mut remaining) = io.read_u64().await {
        while remaining > 0 {
            let length = remaining.min(BUFFER_BYTES as u64);
            io.write_all(&chunk[..length as usize]).await?;
            remaining -= length;
        }
        io.flush().await?;
    }
    Ok(())
}
