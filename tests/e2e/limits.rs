//! Others try to fill a node, each in another way, while an honest client writes. What a node may hold is in docs/limits.md.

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

/// How long an attack lasts.
const ATTACK: Duration = Duration::from_secs(4);
/// Most memory of an attacked control node, in MiB.
const MOST: u64 = 400;
const MIB: usize = 1024 * 1024;

/// MiB that a process has had in memory at most.
fn peak(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the process lives");
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

/// Writes small values one after the other, each over a connection of its own.
struct Honest {
    stop: Arc<AtomicBool>,
    writing: JoinHandle<(usize, Duration)>,
}

impl Honest {
    fn start(api: SocketAddr, token: &str) -> Self {
        let (stop, bearer) = (Arc::new(AtomicBool::new(false)), format!("authorization: Bearer {token}"));
        let stopped = Arc::clone(&stop);
        let writing = std::thread::spawn(move || {
            let (mut writes, mut longest) = (0, Duration::ZERO);
            while !stopped.load(Ordering::Relaxed) {
                let begun = Instant::now();
                let lines = [bearer.as_str(), "connection: close"];
                let answer = http::Connection::tcp(api).call("PUT", "/v1/kv/honest", &lines, b"value");
                answer.and_then(http::Answer::good).unwrap_or_else(|why| panic!("an honest write: {why}"));
                (writes, longest) = (writes + 1, longest.max(begun.elapsed()));
            }
            (writes, longest)
        });
        Self { stop, writing }
    }

    /// Writes and the longest time of one.
    fn end(self) -> (usize, Duration) {
        self.stop.store(true, Ordering::Relaxed);
        self.writing.join().expect("all honest writes succeed")
    }
}

/// Opens so many connections that send these bytes, and then neither read nor end.
async fn hang<S, F>(connect: impl Fn() -> F, many: usize, bytes: &Arc<[u8]>) -> JoinSet<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = std::io::Result<S>> + Send + 'static,
{
    let mut hanging = JoinSet::new();
    for _ in 0..many {
        let (connecting, bytes) = (connect(), Arc::clone(bytes));
        hanging.spawn(async move {
            let Ok(mut stream) = connecting.await else { return };
            // The node may end the connection at any time.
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

    /// The head of a request with the token.
    fn head(&self, line: &str, length: usize) -> String {
        let token = &self.token;
        format!("{line} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {token}\r\ncontent-length: {length}\r\n\r\n")
    }

    /// So many connections send these bytes and then hang. Meanwhile honest writes go on, and the node stays small.
    fn withstands(&self, what: &str, many: usize, bytes: impl Into<Arc<[u8]>>) {
        self.withstands_while(what, many, bytes, || ());
    }

    /// The same, with something that happens meanwhile.
    fn withstands_while(&self, what: &str, many: usize, bytes: impl Into<Arc<[u8]>>, meanwhile: impl FnOnce()) {
        let (api, bytes, begun) = (self.api, bytes.into(), Instant::now());
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let attackers = runtime.block_on(hang(move || TcpStream::connect(api), many, &bytes));
        let honest = Honest::start(self.api, &self.token);
        meanwhile();
        std::thread::sleep(ATTACK.saturating_sub(begun.elapsed()));
        let (writes, longest) = honest.end();
        drop(attackers);
        let most = peak(self.single.control.pid());
        println!(
            "{what}: {many} connections; the node had {most} MiB at most; {writes} honest writes, the longest {longest:?}"
        );
        assert!(most < MOST, "{what}: the node had {most} MiB");
        assert!(writes > 0, "{what}: no honest write in {longest:?}");
    }
}

#[test]
fn heads_that_never_end() {
    let lines: String = (0..95).map(|number| format!("x-{number}: {}\r\n", "a".repeat(4000))).collect();
    let head = format!("GET /v1/nodes HTTP/1.1\r\nhost: x\r\n{lines}");
    Target::start().withstands("heads that never end, without a token", 2000, head.into_bytes());
}

#[test]
fn bodies_without_their_last_byte() {
    let target = Target::start();
    let body = [target.head("PUT /v1/kv/large", MIB).into_bytes(), vec![b'a'; MIB - 1]].concat();
    target.withstands("bodies without their last byte", 800, body);
}

#[test]
fn many_large_writes_at_once() {
    let target = Target::start();
    let one = [target.head("PUT /v1/kv/large", MIB).into_bytes(), vec![b'a'; MIB]].concat();
    target.withstands("writes of 1 MiB at once", 800, one.repeat(2));
}

#[test]
fn answers_and_changes_that_nobody_reads() {
    let target = Target::start();
    let large = vec![b'a'; MIB];
    let write = || {
        let answer = http::call(target.single.socket(), "PUT", "/v1/kv/large", &large);
        answer.and_then(http::Answer::good).unwrap();
    };
    write();
    target.withstands(
        "answers of 1 MiB that nobody reads",
        800,
        target.head("GET /v1/kv/large", 0).repeat(4).into_bytes(),
    );
    let watch = target.head("GET /v1/kv/watch?prefix=large", 0).into_bytes();
    target.withstands_while("watches that nobody reads", 800, watch, || (0..8).for_each(|_| write()));
}

/// The node has few file descriptors; connections to its API leave it enough for its own work.
#[test]
fn idle_connections_leave_file_descriptors() {
    let mut single = Single::start();
    single.control.kill();
    single.control.limit_open_files(1200);
    single.control.start(&[]);
    wait_for("the control node", || single.cli().try_json(&["cluster", "status"]).map(drop));
    Target::on(single).withstands("idle connections, without a token", 1500, Vec::<u8>::new());
}

/// Callers that connect and say nothing delay nobody, also not before TLS.
#[test]
fn silent_callers_do_not_hold_up_https() {
    let target = Target::on(Single::start_with(|_, _| "tls = \"on\"".to_owned()));
    let token = target.single.dir.path().join("token");
    std::fs::write(&token, &target.token).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let (api, nothing) = (target.api, Arc::from(Vec::<u8>::new()));
    let _silent = runtime.block_on(hang(move || TcpStream::connect(api), 1000, &nothing));
    let begun = Instant::now();
    let answer = Command::new(BINARY)
        .args(["node", "list", "--api", &format!("https://{api}")])
        .env("SSL_CERT_FILE", target.single.dir.path().join("data/tls.crt"))
        .env("LONGSHORE_TOKEN_FILE", token)
        .output()
        .unwrap();
    println!("answered after {:?} beside 1000 silent callers", begun.elapsed());
    assert!(answer.status.success(), "{}", String::from_utf8_lossy(&answer.stderr));
}

fn greeter() -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/greeter").display().to_string()
}

#[test]
fn crawling_uploads_do_not_keep_others_from_deploying() {
    let target = Target::start();
    let upload = [target.head("PUT /v1/apps", 100 * MIB).into_bytes(), vec![0; 1000]].concat();
    target.withstands_while("uploads that crawl", 20, upload, || {
        target.single.cli().text(&["app", "deploy", &greeter()]);
    });
}

/// A task sends bodies without their last byte to its own socket.
#[test]
fn a_task_cannot_fill_its_worker() {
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
    let _hanging = runtime.block_on(hang(|| UnixStream::connect(socket.clone()), 400, &body));
    std::thread::sleep(ATTACK / 2);
    let most = peak(worker.pid());
    let answer = http::call(&socket, "PUT", "/v1/kv/small", b"value");
    println!("bodies without their last byte on an app socket: the worker had {before} MiB, then {most} MiB at most");
    assert!(answer.is_ok_and(|answer| answer.status == 200), "the task's own small write");
    assert!(most < before + 64, "the worker had {most} MiB");
    single.cli().text(&["flow", "stop", "greeter", "--wait"]);
}
