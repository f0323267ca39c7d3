//! Measures how much memory 10,000 silent connections use, and how much they delay other peers.

use crate::harness::process::{WAIT_TIMEOUT, memory_kib, wait_for};
use crate::harness::scale::record_time;
use crate::harness::single::{PeerIdentity, SingleNode, TCP_PORT};
use longshore_testkit::skip;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpSocket;

/// The number of unauthenticated connections.
const FLOOD_CONNECTIONS: usize = 10_000;
/// The number of source addresses. Each opens 500 connections, far more than the limit per address.
const SOURCE_ADDRESSES: u8 = 20;
/// The allowed growth of the node's memory: 10 KiB per connection, in a debug build.
const MAX_GROWTH_KIB: u64 = 100 * 1024;
/// The longest time that a silent connection may stay open. The node closes it after at most 12 s; the rest is slack for
/// a busy machine.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(20);
/// The time allowed for a worker to connect during the flood. A worker that had to queue behind the flood, where each
/// connection holds a permit for 8 s, would need over a minute.
const MAX_WORKER_CONNECT_TIME: Duration = Duration::from_secs(25);

/// Counts the node's open file descriptors. A count on the client side would be too high, because a client also
/// considers a connection established when the server's kernel has dropped it.
fn open_fd_count(pid: u32) -> usize {
    std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count()
}

/// The statistics and the stop flag that all silent peers share.
#[derive(Default)]
struct Flood {
    /// The number of connections that the node has closed.
    closed: AtomicUsize,
    /// The longest time for which a connection stayed open.
    max_age_ms: AtomicU64,
    stop: AtomicBool,
}

/// Connects, sends nothing, and reconnects whenever the node closes the connection, until the flood is stopped.
async fn run_silent_peer(flood: Arc<Flood>, from: IpAddr, to: SocketAddr) {
    while !flood.stop.load(Relaxed) {
        let socket = TcpSocket::new_v4().unwrap();
        // Without zero linger, each connection would hold an ephemeral port for a minute.
        socket.set_zero_linger().unwrap();
        socket.bind(SocketAddr::new(from, 0)).unwrap();
        let Ok(mut stream) = socket.connect(to).await else { continue };
        let start = Instant::now();
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        flood.closed.fetch_add(1, Relaxed);
        let age = u64::try_from(start.elapsed().as_millis()).unwrap();
        flood.max_age_ms.fetch_max(age, Relaxed);
        // Back off after a quick rejection. A flood without backoff would only measure this machine's speed.
        if age < 1000 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Raises the file descriptor limit, and returns how many of the flood's connections it allows.
fn max_flood_size() -> usize {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let allowed =
        limit.maximum.map_or(FLOOD_CONNECTIONS, |maximum| usize::try_from(maximum).unwrap().saturating_sub(500));
    if allowed < FLOOD_CONNECTIONS {
        skip(format!("the file descriptor limit allows only {allowed} of the {FLOOD_CONNECTIONS} connections"));
    }
    FLOOD_CONNECTIONS.min(allowed)
}

#[test]
fn ten_thousand_silent_connections_delay_no_worker() {
    let count = max_flood_size();
    let single = SingleNode::start();
    let pid = single.control.pid();
    let to = SocketAddr::new(single.subnet.host(1), TCP_PORT);
    let before = memory_kib(pid, "VmRSS:");
    let baseline_fds = open_fd_count(pid);

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let flood = Arc::new(Flood::default());
    for number in 0..count {
        let from = single.subnet.host(100 + u8::try_from(number % usize::from(SOURCE_ADDRESSES)).unwrap());
        runtime.spawn(run_silent_peer(Arc::clone(&flood), from, to));
    }
    wait_for("the flood to connect", || {
        let held = open_fd_count(pid) - baseline_fds;
        // On a busy machine the first connections expire before the last have opened, so the node never holds them all.
        let is_saturated = flood.closed.load(Relaxed) >= count;
        if held * 10 >= count * 9 || is_saturated { Ok(()) } else { Err(format!("the node holds {held} of {count}")) }
    });

    let secret = single.dir.path().join("made/worker.secret");
    let claim = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let start = Instant::now();
    let mut worker = single.peer("worker-1", claim, &format!("longshore://{to};transport=tcp"));
    worker.start(&[]);
    worker.wait_log(&["connected to a control node"]);
    let connect_time = start.elapsed();
    let open = open_fd_count(pid) - baseline_fds;
    let peak = memory_kib(pid, "VmHWM:");

    flood.stop.store(true, Relaxed);
    wait_for("the flood's connections to close", || match open_fd_count(pid).saturating_sub(baseline_fds) {
        // The worker's session and API connections remain.
        0..20 => Ok(()),
        held => Err(format!("the node still holds {held}")),
    });
    let closed = flood.closed.load(Relaxed);
    let oldest = Duration::from_millis(flood.max_age_ms.load(Relaxed));
    println!(
        "{count} silent peers from {SOURCE_ADDRESSES} addresses ({open} open when the worker connected after {connect_time:?}): \
         control node {before} KiB before, {peak} KiB at its peak; {closed} closed, the oldest after {oldest:?}"
    );
    record_time("the connection of the worker", connect_time, MAX_WORKER_CONNECT_TIME);
    assert!(peak - before < MAX_GROWTH_KIB, "{} KiB for {count} connections", peak - before);
    record_time("the oldest silent connection", oldest, MAX_CONNECTION_AGE);
    assert!(single.is_registered("worker-1"));
}

/// An address that opens too many connections is rejected, and other addresses are not affected.
#[test]
fn one_address_cannot_use_all_connections() {
    let single = SingleNode::start();
    let to = SocketAddr::new(single.subnet.host(1), TCP_PORT);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let secret = single.dir.path().join("made/worker.secret");
    let claim = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    runtime.block_on(async {
        let mut connections = Vec::new();
        for _ in 0..400 {
            let socket = TcpSocket::new_v4().unwrap();
            socket.set_zero_linger().unwrap();
            socket.bind(SocketAddr::new(single.subnet.host(77), 0)).unwrap();
            connections.push(socket.connect(to).await.unwrap());
        }
        let mut worker = single.peer("worker-1", claim, &format!("longshore://{to};transport=tcp"));
        worker.start(&[]);
        worker.wait_log(&["connected to a control node"]);
        // Connections beyond the address's share time out in the queue, and are rejected with a retry delay.
        let mut rejected = 0;
        for mut connection in connections {
            let mut response = Vec::new();
            let read = tokio::time::timeout(WAIT_TIMEOUT, connection.read_to_end(&mut response)).await;
            assert!(read.is_ok(), "a silent connection was not closed");
            if let Some(body) = response.get(4..) {
                let text = String::from_utf8_lossy(body);
                assert!(text.contains("reject") && text.contains("retry_after_ms"), "{text}");
                rejected += 1;
            }
        }
        println!("{rejected} of 400 were rejected with a retry delay");
        assert!(rejected > 200, "{rejected} of 400");
    });
}
