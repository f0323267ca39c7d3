//! The server and the client at the two ends of a measured path. The client sends a count, and gets that many bytes.

use super::{POLL_INTERVAL, STARTUP_TIMEOUT};
use crate::figures::Sample;
use anyhow::Context as _;
use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

const BUFFER_BYTES: usize = 128 * 1024;
const MESSAGE_BYTES: usize = 64;
const DOWNLOAD_BYTES: usize = 32 * 1024 * 1024;
/// Bounds the sockets that one round leaves in `TIME_WAIT`.
const MAX_CONNECTS_PER_ROUND: usize = 500;
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// The server, which stops on drop.
pub(super) struct Server {
    pub(super) port: u16,
    _task: JoinSet<()>,
}

impl Server {
    /// Listens as this user, because a worker serves only a port that its task's user holds.
    pub(super) async fn start(address: SocketAddr, uid: Option<u32>) -> anyhow::Result<Self> {
        // The idle connections need two descriptors each in this process.
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
        let raised = rustix::process::Rlimit { current: limit.maximum, ..limit };
        rustix::process::setrlimit(rustix::process::Resource::Nofile, raised)?;
        let listener = run_as(uid, move || std::net::TcpListener::bind(address)).await?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((connection, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(serve(connection));
            }
        });
        Ok(Self { port: address.port(), _task: task })
    }
}

async fn serve(mut connection: tokio::net::TcpStream) -> io::Result<()> {
    static ZEROS: [u8; BUFFER_BYTES] = [0; BUFFER_BYTES];
    connection.set_nodelay(true)?;
    loop {
        let mut remaining = connection.read_u64().await? as usize;
        while remaining > 0 {
            remaining -= connection.write(&ZEROS[..remaining.min(BUFFER_BYTES)]).await?;
        }
    }
}

/// What the client repeats during a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Workload {
    Download,
    /// A short request and response on an open connection.
    RoundTrip,
    /// A new connection, until its first response has arrived.
    Connect,
}

/// The loopback address at which a path to the server begins.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entrance {
    pub(super) address: SocketAddr,
    /// The user whose connections are accepted, if the path checks that.
    pub(super) uid: Option<u32>,
}

impl Entrance {
    pub(super) async fn wait_until_open(self) -> anyhow::Result<()> {
        let start = Instant::now();
        loop {
            match self.open_connections(1).await {
                Err(_) if start.elapsed() < STARTUP_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
                result => return result.map(drop),
            }
        }
    }

    /// Opens connections, each of which has reached the server.
    pub(super) async fn open_connections(self, count: u32) -> anyhow::Result<Vec<TcpStream>> {
        self.run_client(move || (0..count).map(|_| connect(self.address)).collect()).await
    }

    pub(super) async fn run_round(self, workload: Workload, time: Duration) -> anyhow::Result<Sample> {
        self.run_client(move || {
            let mut connection = connect(self.address)?;
            let mut buffer = vec![0; BUFFER_BYTES];
            let mut latencies = Vec::new();
            let max_count = if workload == Workload::Connect { MAX_CONNECTS_PER_ROUND } else { usize::MAX };
            let start = Instant::now();
            while latencies.is_empty() || (start.elapsed() < time && latencies.len() < max_count) {
                let began = Instant::now();
                match workload {
                    Workload::Download => fetch(&mut connection, DOWNLOAD_BYTES, &mut buffer)?,
                    Workload::RoundTrip => fetch(&mut connection, MESSAGE_BYTES, &mut buffer)?,
                    Workload::Connect => connection = connect(self.address)?,
                }
                latencies.push(began.elapsed());
            }
            Ok(if workload == Workload::Download {
                Sample::value((latencies.len() * DOWNLOAD_BYTES) as f64 / 1e6 / start.elapsed().as_secs_f64())
            } else {
                Sample::from_latencies(latencies, start.elapsed())
            })
        })
        .await
    }

    /// Runs blocking client code as the user whose connections are accepted.
    async fn run_client<T: Send + 'static>(
        self,
        client: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        run_as(self.uid, client).await.with_context(|| format!("cannot reach the server through {}", self.address))
    }
}

/// Runs blocking code on a new thread, whose sockets belong to this user.
async fn run_as<T: Send + 'static>(
    uid: Option<u32>,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let run = move || {
        if let Some(uid) = uid {
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(uid))?;
        }
        work()
    };
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || drop(sender.send(run())));
    Ok(receiver.await??)
}

/// Connects, and waits for a first response.
fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let mut connection = TcpStream::connect(address)?;
    connection.set_nodelay(true)?;
    connection.set_read_timeout(Some(IO_TIMEOUT))?;
    fetch(&mut connection, MESSAGE_BYTES, &mut [0; MESSAGE_BYTES])?;
    Ok(connection)
}

fn fetch(connection: &mut TcpStream, mut remaining: usize, buffer: &mut [u8]) -> io::Result<()> {
    connection.write_all(&(remaining as u64).to_be_bytes())?;
    while remaining > 0 {
        let count = remaining.min(buffer.len());
        connection.read_exact(&mut buffer[..count])?;
        remaining -= count;
    }
    Ok(())
}
