//! Tests that a byte stream sink acknowledges only the events that have reached the peer.

use crate::files::lines;
use crate::harness::{FlowProcess, JSON_LINES, PASSTHROUGH, WAIT_TIMEOUT, connector, main_flow, route_through};
use crate::network::unique_address;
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
const EVENT_COUNT: usize = 1000;
/// A pipeline body that turns each event into a pair of the event and 1000 bytes of padding.
const PADDING_QUERY: &str = r##"use std::array; use std::range;
    select [event, array::join(for range::range(0, 100) of case (i, x) => "0123456789" end, "")] from in into out;"##;
/// Long enough for a source to checkpoint its position, which it does twice a second.
const CHECKPOINT_WAIT: Duration = Duration::from_millis(1500);

/// Writes `EVENT_COUNT` numbers to a file in `data`, and defines a connector `numbers` that reads it.
fn numbers(data: &Path) -> String {
    let path = data.join("numbers");
    fs::write(&path, lines(0..EVENT_COUNT as _)).unwrap();
    connector("numbers", "file", &format!(r#"{JSON_LINES}, config = {}"#, json!({"path": path, "mode": "read"})))
}

/// Reads the output of `PADDING_QUERY` until EOF, and returns the numbers without their padding.
fn received(stream: impl Read) -> Vec<usize> {
    let number = |line: String| serde_json::from_str::<(usize, String)>(&line).unwrap().0;
    BufReader::new(stream).lines().map(Result::unwrap).map(number).collect()
}

/// Kills a flow whose peer has stopped reading, and returns the first event of its next run.
fn first_event_after_kill<S: Read>(data: &Path, sink: String, accept: impl Fn() -> Option<S>) -> usize {
    let statements = [numbers(data), sink, route_through("numbers", "p", PADDING_QUERY, "sink")];
    let mut flow = FlowProcess::with_data_dir(data, &statements);
    let mut stalled_peer = flow.wait(|_| accept());
    stalled_peer.read_exact(&mut [0]).unwrap();
    std::thread::sleep(CHECKPOINT_WAIT);
    drop((flow, stalled_peer));
    let mut flow = FlowProcess::with_data_dir(data, &statements);
    let arrived = received(flow.wait(|_| accept()));
    flow.wait_for_exit(0);
    let first = *arrived.first().expect("the source must not advance past events that the peer never received");
    assert!(arrived.into_iter().eq(first..EVENT_COUNT));
    first
}

#[test]
fn killed_tcp_client_resends_unacknowledged_events() {
    let listener = TcpListener::bind(unique_address()).unwrap();
    let data = tempfile::tempdir().unwrap();
    listener.set_nonblocking(true).unwrap();
    rustix::net::sockopt::set_socket_recv_buffer_size(&listener, 16 << 10).unwrap();
    let settings = format!(r#"{JSON_LINES}, config = {{"url": "{}"}}"#, listener.local_addr().unwrap());
    let accept = || listener.accept().ok().map(|(stream, _)| stream);
    assert!(first_event_after_kill(data.path(), connector("sink", "tcp_client", &settings), accept) <= 32);
}

/// Starts a flow that sends `EVENT_COUNT` numbers to a service, with `listener` in the place of its worker.
fn start_service_flow(data: &Path, listener: &TcpListener) -> FlowProcess {
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let sink = connector("sink", "tcp_client", &format!(r#"{JSON_LINES}, config = {{"url": "{address}"}}"#));
    let text = main_flow(&[numbers(data), sink, route_through("numbers", "p", PASSTHROUGH, "sink")].concat());
    let env = [("LONGSHORE_DATA", data.to_str().unwrap()), ("LONGSHORE_SERVICE_DB", &address)];
    FlowProcess::spawn(&["run", "main.troy", "--stop-timeout", "10s"], &[("main.troy", &text)], &env)
}

#[test]
fn events_for_a_service_are_resent_until_the_provider_has_closed_the_connection() {
    let (data, worker) = (tempfile::tempdir().unwrap(), TcpListener::bind(unique_address()).unwrap());
    let expected = lines(0..EVENT_COUNT as _);
    // The worker's kernel acknowledges everything while the worker looks for a provider.
    let mut flow = start_service_flow(data.path(), &worker);
    let (dialing, _) = flow.wait(|_| worker.accept().ok());
    dialing.peek(&mut [0]).unwrap();
    std::thread::sleep(CHECKPOINT_WAIT);
    drop((flow, dialing));
    // The source must still have them, too.
    let mut paths = fs::read_dir(data.path()).unwrap().map(|entry| entry.unwrap().path());
    fs::remove_dir_all(paths.find(|path| path.extension() == Some("resend".as_ref())).unwrap()).unwrap();

    let mut flow = start_service_flow(data.path(), &worker);
    let (cut, _) = flow.wait(|_| worker.accept().ok());
    assert_eq!(read_to_string(&cut).unwrap(), expected);
    rustix::net::sockopt::set_socket_linger(&cut, Some(Duration::ZERO)).unwrap();
    drop(cut);
    assert_eq!(read_to_string(flow.wait(|_| worker.accept().ok()).0).unwrap(), expected);
    flow.wait_for_exit(0);
}

#[test]
fn events_for_a_service_are_resent_once_after_a_kill_during_an_undetected_cut() {
    let (data, worker) = (tempfile::tempdir().unwrap(), TcpListener::bind(unique_address()).unwrap());
    let expected = lines(0..EVENT_COUNT as _);
    let mut flow = start_service_flow(data.path(), &worker);
    let (cut, _) = flow.wait(|_| worker.accept().ok());
    assert_eq!(read_to_string(&cut).unwrap(), expected);
    std::thread::sleep(CHECKPOINT_WAIT);
    drop((flow, cut));

    let mut flow = start_service_flow(data.path(), &worker);
    let resent = read_to_string(flow.wait(|_| worker.accept().ok()).0).unwrap();
    assert!(resent.starts_with(&expected), "{resent}");
    flow.wait_for_exit(0);
    // Nobody accepts a connection, so this run could not confirm another resend.
    start_service_flow(data.path(), &worker).wait_for_exit(0);
}

#[test]
fn events_for_a_service_count_as_dropped_if_the_flow_stops_during_an_undetected_cut() {
    let (data, worker) = (tempfile::tempdir().unwrap(), TcpListener::bind(unique_address()).unwrap());
    let mut flow = start_service_flow(data.path(), &worker);
    let (cut, _) = flow.wait(|_| worker.accept().ok());
    read_to_string(&cut).unwrap();
    let log = flow.wait_for_exit(1);
    assert!(log.contains("1000 events dropped"), "{log}");
}

#[test]
fn killed_unix_client_resends_unread_events() {
    let data = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(data.path().join("socket")).unwrap();
    listener.set_nonblocking(true).unwrap();
    let sink = connector("sink", "unix_socket_client", &format!(r#"{JSON_LINES}, config = {{"path": "socket"}}"#));
    assert_eq!(first_event_after_kill(data.path(), sink, || listener.accept().ok().map(|(stream, _)| stream)), 0);
}

/// Asserts that three responses count as dropped. The callback sends three requests, which the flow also prints, and
/// disconnects without reading the responses.
fn assert_responses_dropped(kind: &str, config: &serde_json::Value, send_requests: impl FnOnce(&mut FlowProcess)) {
    let server = connector("server", kind, &format!("{JSON_LINES}, config = {config}"));
    let mut flow = FlowProcess::flow(&[
        server,
        route_through("server", "p", PASSTHROUGH, "server"),
        route_through("server", "q", "select 1 from in into out;", "io"),
    ]);
    send_requests(&mut flow);
    flow.wait(|flow| flow.read_file("log").contains("error: connector main::server").then_some(()));
    flow.signal(Signal::TERM);
    let log = flow.wait_for_exit(1);
    assert!(log.contains("3 events dropped (3 at connector main::server)"), "{kind}: {log}");
}

#[test]
fn undelivered_responses_are_counted_as_dropped() {
    let tcp = unique_address();
    let ws = unique_address();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let large = format!("\"{}\"\n", "x".repeat(10_000));
    let connect = |flow: &mut FlowProcess, address: std::net::SocketAddr| {
        flow.wait(|_| {
            let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
            // Smaller than one response.
            socket.set_recv_buffer_size(2048).unwrap();
            socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            socket.connect(&address.into()).ok().map(|()| TcpStream::from(socket))
        })
    };
    assert_responses_dropped("tcp_server", &json!({"url": tcp}), |flow| {
        let mut stream = connect(flow, tcp);
        stream.write_all(large.repeat(3).as_bytes()).unwrap();
        flow.wait_events(3);
        stream.peek(&mut [0]).unwrap();
    });
    assert_responses_dropped("ws_server", &json!({"url": ws}), |flow| {
        let mut socket = tungstenite::client(format!("ws://{ws}"), connect(flow, ws)).unwrap().0;
        (0..3).for_each(|_| socket.send(Message::text(&large)).unwrap());
        flow.wait_events(3);
        socket.get_ref().peek(&mut [0]).unwrap();
    });
    assert_responses_dropped("unix_socket_server", &json!({"path": path}), |flow| {
        let mut stream = flow.wait(|_| UnixStream::connect(&path).ok());
        stream.write_all(b"1\n2\n3\n").unwrap();
        flow.wait_events(3);
        stream.read_exact(&mut [0]).unwrap();
    });
}

#[test]
fn exit_does_not_wait_for_pipe_reader_and_closed_pipe_counts_unread_events() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("main.troy"), main_flow(&route_through("io", "p", PASSTHROUGH, "io"))).unwrap();
    let start = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_longshore-flow"));
        command.args(["run", "main.troy"]).current_dir(&dir);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.as_mut().unwrap().write_all(b"1\n2\n3\n").unwrap();
        child
    };
    let mut read_after_exit = start();
    assert!(read_after_exit.wait().unwrap().success());
    assert_eq!(read_to_string(read_after_exit.stdout.unwrap()).unwrap(), "1\n2\n3\n");

    let mut closed_early = start();
    closed_early.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    let log = read_to_string(closed_early.stderr.take().unwrap()).unwrap();
    assert!(!closed_early.wait().unwrap().success() && log.contains("3 events dropped"), "{log}");
}

#[test]
fn two_connectors_write_whole_lines_to_one_pipe() {
    let dir = tempfile::tempdir().unwrap();
    let statements = [
        numbers(dir.path()),
        connector("second", "stdio", JSON_LINES),
        route_through("numbers", "a", PADDING_QUERY, "io"),
        route_through("numbers", "b", PADDING_QUERY, "second"),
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
    assert_eq!(received(&*all).len(), 2 * EVENT_COUNT);
}
