//! Abusive clients try to exhaust a node's resources while a well-behaved client writes. See docs/limits.md.

mod idle_connections;
mod sessions;

use crate::harness::http;
use crate::harness::process::{BINARY, wait_for};
use crate::harness::single::{Claim, Single};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinSet;

const ATTACK: Duration = Duration::from_secs(4);
/// The limit on the peak memory of a control node under attack.
const MOST: u64 = 400;
const MIB: usize = 1024 * 1024;

/// Returns the peak resident memory of a process.
fn peak(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the process should be running");
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

/// A well-behaved client that writes small values sequentially, each on a new connection.
struct Honest {
    stop: Arc<AtomicBool>,
    writing: JoinHandle<(usize, Duration)>,
}

impl Honest {
    fn start(api: SocketAddr, token: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let bearer = format!("authorization: Bearer {token}");
        let stopped = Arc::clone(&stop);
        let writing = std::thread::spawn(move || {
            let mut writes = 0;
            let mut longest = Duration::ZERO;
            while !stopped.load(Ordering::Relaxed) {
                let begun = Instant::now();
                let lines = [bearer.as_str(), "connection: close"];
                let answer = http::Connection::tcp(api).call("PUT", "/v1/kv/honest", &lines, b"value");
                answer.and_then(http::Answer::good).unwrap_or_else(|why| panic!("an honest write failed: {why}"));
                writes += 1;
                longest = longest.max(begun.elapsed());
            }
            (writes, longest)
        });
        Self { stop, writing }
    }

    /// Stops writing. Returns the number of writes and their maximum latency.
    fn end(self) -> (usize, Duration) {
        self.stop.store(true, Ordering::Relaxed);
        self.writing.join().expect("all honest writes should succeed")
    }
}

/// Opens `count` connections that send `bytes` and then stall, neither reading nor closing.
async fn hang<S, F>(connect: impl Fn() -> F, many: usize, bytes: &Arc<[u8]>) -> JoinSet<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = std::io::Result<S>> + Send + 'static,
{
    let mut hanging = JoinSet::new();
    for _ in 0..many {
        let connecting = connect();
        let bytes = Arc::clone(bytes);
        hanging.spawn(async move {
            let Ok(mut stream) = connecting.await else { return };
            // The node may close the connection at any time.
            let _ = stream.write_all(&bytes).await;
            std::future::pending::<()>().await;
        });
    }
    hanging
}

/// A control node, and the token that attackers and the honest client share.
struct Target {
    single: Single,
    api: SocketAddr,
    token: String,
}

impl Target {
    fn start() -> Self {
        Self::on(Single::start())
    }

    fn on(single: Single) -> Self {
        let api = SocketAddr::new(single.subnet.host(1), 8138);
        let token = single.cli().text(&["token", "create", "app", "--scope", "operate"]).trim().to_owned();
        Self { single, api, token }
    }

    /// Builds an HTTP request head that carries the token.
    fn head(&self, line: &str, length: usize) -> String {
        let token = &self.token;
        format!("{line} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {token}\r\ncontent-length: {length}\r\n\r\n")
    }

    /// Stalls `count` connections after they send `bytes`. Asserts that honest writes continue and memory
    /// stays bounded.
    fn withstands(&self, what: &str, many: usize, bytes: impl Into<Arc<[u8]>>) {
        self.withstands_while(what, many, bytes, || ());
    }

    /// Like [`Self::withstands`], but also runs `during_attack`.
    fn withstands_while(&self, what: &str, many: usize, bytes: impl Into<Arc<[u8]>>, meanwhile: impl FnOnce()) {
        let api = self.api;
        let bytes = bytes.into();
        let begun = Instant::now();
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let attackers = runtime.block_on(hang(move || TcpStream::connect(api), many, &bytes));
        let honest = Honest::start(self.api, &self.token);
        meanwhile();
        std::thread::sleep(ATTACK.saturating_sub(begun.elapsed()));
        let (writes, longest) = honest.end();
        drop(attackers);
        let most = peak(self.single.control.pid());
        println!("{what}: {many} connections; peak memory {most} MiB; {writes} honest writes, max latency {longest:?}");
        assert!(most < MOST, "{what}: the node's memory peaked at {most} MiB");
        assert!(writes > 0, "{what}: no honest write in {longest:?}");
    }
}

#[test]
fn node_withstands_unterminated_request_heads() {
    let lines: String = (0..95).map(|number| format!("x-{number}: {}\r\n", "a".repeat(4000))).collect();
    let head = format!("GET /v1/nodes HTTP/1.1\r\nhost: x\r\n{lines}");
    Target::start().withstands("unterminated request heads, without a token", 2000, head.into_bytes());
}

#[test]
fn node_withstands_incomplete_request_bodies() {
    let target = Target::start();
    let body = [target.head("PUT /v1/kv/large", MIB).into_bytes(), vec![b'a'; MIB - 1]].concat();
    target.withstands("incomplete request bodies", 800, body);
}

#[test]
fn node_withstands_many_concurrent_large_writes() {
    let target = Target::start();
    let one = [target.head("PUT /v1/kv/large", MIB).into_bytes(), vec![b'a'; MIB]].concat();
    target.withstands("concurrent writes of 1 MiB", 800, one.repeat(2));
}

#[test]
fn node_withstands_unread_responses_and_watches() {
    let target = Target::start();
    let large = vec![b'a'; MIB];
    let write = || {
        let answer = http::call(target.single.socket(), "PUT", "/v1/kv/large", &large);
        answer.and_then(http::Answer::good).unwrap();
    };
    write();
    target.withstands("unread responses of 1 MiB", 800, target.head("GET /v1/kv/large", 0).repeat(4).into_bytes());
    let watch = target.head("GET /v1/kv/watch?prefix=large", 0).into_bytes();
    target.withstands_while("unread watches", 800, watch, || (0..8).for_each(|_| write()));
}

/// With a low file descriptor limit, API connections still leave the node enough descriptors for its own work.
#[test]
fn idle_connections_do_not_exhaust_file_descriptors() {
    let mut single = Single::start();
    single.control.kill();
    single.control.limit_open_files(1200);
    single.control.start(&[]);
    wait_for("the control node", || single.cli().try_json(&["cluster", "status"]).map(drop));
    Target::on(single).withstands("idle connections, without a token", 1500, Vec::<u8>::new());
}

/// Clients that connect and never start the TLS handshake do not delay other clients.
#[test]
fn silent_clients_do_not_delay_https() {
    let target = Target::on(Single::start_with(|_, _| "tls = \"on\"".to_owned()));
    let token = target.single.dir.path().join("token");
    std::fs::write(&token, &target.token).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let api = target.api;
    let nothing = Arc::from(Vec::<u8>::new());
    let _silent = runtime.block_on(hang(move || TcpStream::connect(api), 1000, &nothing));
    let begun = Instant::now();
    let answer = Command::new(BINARY)
        .args(["node", "list", "--api", &format!("https://{api}")])
        .env("SSL_CERT_FILE", target.single.dir.path().join("data/tls.crt"))
        .env("LONGSHORE_TOKEN_FILE", token)
        .output()
        .unwrap();
    println!("responded after {:?} with 1000 silent clients connected", begun.elapsed());
    assert!(answer.status.success(), "{}", String::from_utf8_lossy(&answer.stderr));
}

fn greeter() -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/greeter").display().to_string()
}

#[test]
fn stalled_uploads_do_not_block_other_deployments() {
    let target = Target::start();
    let upload = [target.head("PUT /v1/apps", 100 * MIB).into_bytes(), vec![0; 1000]].concat();
    target.withstands_while("stalled uploads", 20, upload, || {
        target.single.cli().text(&["app", "deploy", &greeter()]);
    });
}

/// A task sends incomplete request bodies to its app socket.
#[test]
fn task_cannot_exhaust_its_workers_memory() {
    let single = Single::start();
    let secret = single.dir.path().join("made/worker.secret");
    let claim = Claim { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let mut worker = single.peer("worker-1", claim, &single.wss());
    worker.start(&[]);
    worker.wait_log(&["connected to a control node"]);
    single.cli().text(&["app", "deploy", &greeter()]);
    single.cli().text(&["flow", "start", "greeter"]);
    let sockets = single.dir.path().join("worker-1/s");
    let socket = wait_for("the task's socket", || {
        let found = std::fs::read_dir(&sockets).map_err(|error| error.to_string())?.flatten();
        found.map(|entry| entry.path().join("app.sock")).find(|path| path.exists()).ok_or_else(String::new)
    });
    let head = format!("PUT /v1/kv/large HTTP/1.1\r\nhost: x\r\ncontent-length: {MIB}\r\n\r\n");
    let body = [head.into_bytes(), vec![b'a'; MIB - 1]].concat().into();
    let before = peak(worker.pid());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let _stalled = runtime.block_on(hang(|| UnixStream::connect(socket.clone()), 400, &body));
    std::thread::sleep(ATTACK / 2);
    let most = peak(worker.pid());
    let answer = http::call(&socket, "PUT", "/v1/kv/small", b"value");
    println!("incomplete bodies on an app socket: the worker's peak memory went from {before} to {most} MiB");
    assert!(answer.is_ok_and(|answer| answer.status == 200), "the task's own small write should succeed");
    assert!(most < before + 64, "the worker's memory peaked at {most} MiB");
    single.cli().text(&["flow", "stop", "greeter", "--wait"]);
}
