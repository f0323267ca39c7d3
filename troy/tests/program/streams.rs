//! Tests that a byte stream sink acknowledges only the events that have reached the peer.

use crate::files::lines;
use crate::network::address;
use crate::running::{JSON_LINES, PASS, PATIENCE, Running, connector, main_flow, through};
use rustix::process::Signal;
use serde_json::json;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write, read_to_string};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio_tungstenite::tungstenite::{self, Message};

/// This many padded events fit into the sender's socket buffer, but not into that of a receiver that does not read.
const EVENTS: usize = 1000;
const PADDED: &str = r##"use std::array; use std::range;
    select [event, array::join(for range::range(0, 100) of case (i, x) => "0123456789" end, "")] from in into out;"##;
/// Long enough for a source to checkpoint its position, which it does twice a second.
const STORED: Duration = Duration::from_millis(1500);

fn numbers(data: &Path) -> String {
    let path = data.join("numbers");
    fs::write(&path, lines(0..EVENTS as _)).unwrap();
    connector("numbers", "file", &format!(r#"{JSON_LINES}, config = {}"#, json!({"path": path, "mode": "read"})))
}

fn received(stream: impl Read) -> Vec<usize> {
    let number = |line: String| serde_json::from_str::<(usize, String)>(&line).unwrap().0;
    BufReader::new(stream).lines().map(Result::unwrap).map(number).collect()
}

/// Kills a flow whose peer has stopped reading, and returns the first event of its next run.
fn resumes_at<S: Read>(data: &Path, sink: String, accept: impl Fn() -> Option<S>) -> usize {
    let statements = [numbers(data), sink, through("numbers", "p", PADDED, "sink")];
    let mut flow = Running::with_data(data, &statements);
    let mut deaf = flow.wait(|_| accept());
    deaf.read_exact(&mut [0]).unwrap();
    std::thread::sleep(STORED);
    drop((flow, deaf));
    let mut flow = Running::with_data(data, &statements);
    let arrived = received(flow.wait(|_| accept()));
    flow.end(0);
    let first = *arrived.first().expect("the source must not advance past events that the peer never received");
    assert!(arrived.into_iter().eq(first..EVENTS));
    first
}

#[test]
fn killed_tcp_client_resends_unacknowledged_events() {
    let listener = TcpListener::bind(address()).unwrap();
    let data = tempfile::tempdir().unwrap();
    listener.set_nonblocking(true).unwrap();
    rustix::net::sockopt::set_socket_recv_buffer_size(&listener, 16 << 10).unwrap();
    let settings = format!(r#"{JSON_LINES}, config = {{"url": "{}"}}"#, listener.local_addr().unwrap());
    let accept = || listener.accept().ok().map(|(stream, _)| stream);
    assert!(resumes_at(data.path(), connector("sink", "tcp_client", &settings), accept) <= 32);
}

#[test]
fn killed_unix_client_resends_unread_events() {
    let data = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(data.path().join("socket")).unwrap();
    listener.set_nonblocking(true).unwrap();
    let sink = connector("sink", "unix_socket_client", &format!(r#"{JSON_LINES}, config = {{"path": "socket"}}"#));
    assert_eq!(resumes_at(data.path(), sink, || listener.accept().ok().map(|(stream, _)| stream)), 0);
}

/// Asserts that three responses count as dropped. The callback sends three requests, which the flow also prints, and
/// disconnects without reading the responses.
fn answers_are_counted(kind: &str, config: &serde_json::Value, ask: impl FnOnce(&mut Running)) {
    let server = connector("server", kind, &format!("{JSON_LINES}, config = {config}"));
    let mut flow = Running::flow(&[
        server,
        through("server", "p", PASS, "server"),
        through("server", "q", "select 1 from in into out;", "io"),
    ]);
    ask(&mut flow);
    flow.wait(|flow| flow.file("log").contains("error: connector main::server").then_some(()));
    flow.signal(Signal::TERM);
    let log = flow.end(1);
    assert!(log.contains("3 events dropped (3 at connector main::server)"), "{kind}: {log}");
}

#[test]
fn undelivered_responses_are_counted_as_dropped() {
    let tcp = address();
    let ws = address();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let large = format!("\"{}\"\n", "x".repeat(10_000));
    let connect = |flow: &mut Running, address: std::net::SocketAddr| {
        flow.wait(|_| {
            let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
            // Smaller than one response.
            socket.set_recv_buffer_size(2048).unwrap();
            socket.set_read_timeout(Some(PATIENCE)).unwrap();
            socket.connect(&address.into()).ok().map(|()| TcpStream::from(socket))
        })
    };
    answers_are_counted("tcp_server", &json!({"url": tcp}), |flow| {
        let mut stream = connect(flow, tcp);
        stream.write_all(large.repeat(3).as_bytes()).unwrap();
        flow.wait_events(3);
        stream.peek(&mut [0]).unwrap();
    });
    answers_are_counted("ws_server", &json!({"url": ws}), |flow| {
        let mut socket = tungstenite::client(format!("ws://{ws}"), connect(flow, ws)).unwrap().0;
        (0..3).for_each(|_| socket.send(Message::text(&large)).unwrap());
        flow.wait_events(3);
        socket.get_ref().peek(&mut [0]).unwrap();
    });
    answers_are_counted("unix_socket_server", &json!({"path": path}), |flow| {
        let mut stream = flow.wait(|_| UnixStream::connect(&path).ok());
        stream.write_all(b"1\n2\n3\n").unwrap();
        flow.wait_events(3);
        stream.read_exact(&mut [0]).unwrap();
    });
}

#[test]
fn exit_does_not_wait_for_pipe_reader_and_closed_pipe_counts_unread_events() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("main.troy"), main_flow(&through("io", "p", PASS, "io"))).unwrap();
    let start = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_longshore-flow"));
        command.args(["run", "main.troy"]).current_dir(&dir);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.as_mut().unwrap().write_all(b"1\n2\n3\n").unwrap();
        child
    };
    let mut late = start();
    assert!(late.wait().unwrap().success());
    assert_eq!(read_to_string(late.stdout.unwrap()).unwrap(), "1\n2\n3\n");

    let mut leaving = start();
    leaving.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    let log = read_to_string(leaving.stderr.take().unwrap()).unwrap();
    assert!(!leaving.wait().unwrap().success() && log.contains("3 events dropped"), "{log}");
}

#[test]
fn two_connectors_write_whole_lines_to_one_pipe() {
    let dir = tempfile::tempdir().unwrap();
    let statements = [
        numbers(dir.path()),
        connector("second", "stdio", JSON_LINES),
        through("numbers", "a", PADDED, "io"),
        through("numbers", "b", PADDED, "second"),
    ];
    fs::write(dir.path().join("main.troy"), main_flow(&statements.join("\n"))).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_longshore-flow"));
    let mut child = command.args(["run", "main.troy"]).current_dir(&dir).stdout(Stdio::piped()).spawn().unwrap();
    // Reading one byte at a time keeps the pipe full.
    let mut output = child.stdout.take().unwrap();
    let mut byte = [0];
    let mut all = Vec::new();
    while output.read(&mut byte).unwrap() == 1 {
        all.extend(byte);
    }
    assert!(child.wait().unwrap().success());
    assert_eq!(received(&*all).len(), 2 * EVENTS);
}
