//! Tests of the TCP and HTTP connectors.

use crate::harness::{FlowProcess, JSON_LINES, PASSTHROUGH, WAIT_TIMEOUT, connector, main_flow, route_through};
use rustix::process::Signal;
use serde_json::json;
use std::io::{BufRead, BufReader, Write, read_to_string};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

/// A loopback address that no other test uses.
pub(crate) fn unique_address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    ([127, high | 0x80, low, NEXT.fetch_add(1, Ordering::Relaxed)], 14242).into()
}

/// Defines a JSON lines connector of type `kind`, which is `tcp_client` or `tcp_server`.
fn tcp(name: &str, kind: &str, address: SocketAddr) -> String {
    connector(name, kind, &format!(r#"{JSON_LINES}, config = {{"url": "{address}"}}"#))
}

/// Connects to `address`, retrying until the flow listens there.
fn connect(flow: &mut FlowProcess, address: SocketAddr) -> TcpStream {
    let stream = flow.wait(|_| TcpStream::connect(address).ok());
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream
}

/// Sends `text`, half-closes the connection, and reads the whole response.
fn round_trip(flow: &mut FlowProcess, address: SocketAddr, text: &str) -> String {
    let mut stream = connect(flow, address);
    stream.write_all(text.as_bytes()).and_then(|()| stream.shutdown(Shutdown::Write)).unwrap();
    read_to_string(stream).unwrap()
}

#[test]
fn tcp_peer_that_does_not_read_blocks_only_itself() {
    let address = unique_address();
    let mut flow = FlowProcess::flow(&[
        tcp("server", "tcp_server", address),
        route_through("server", "echo", PASSTHROUGH, "server"),
    ]);
    let mut stalled_peer = connect(&mut flow, address);
    stalled_peer.set_write_timeout(Some(Duration::from_millis(500))).unwrap();
    let line = format!("\"{}\"\n", "x".repeat(10_000));
    assert!(
        (0..10_000).any(|_| stalled_peer.write_all(line.as_bytes()).is_err()),
        "the flow accepted 100 MB without back-pressure"
    );
    assert_eq!(round_trip(&mut flow, address, "1\nbroken\n[2]"), "1\n[2]\n");
    drop(stalled_peer);
    let _idle = connect(&mut flow, address);
    flow.signal(Signal::TERM);
    assert!(flow.wait_for_exit(1).contains("events dropped ("), "responses to the stalled peer must count as dropped");
}

#[test]
fn round_robin_waits_for_a_tcp_server_and_skips_one_that_is_down() {
    let late = unique_address();
    let never = unique_address();
    let round_robin = r#"define operator o from qos::roundrobin with outputs = ["a", "b"] end; create operator o;
                   select event from in into o; select event from o/a into out; select event from o/b into out/b;"#;
    let mut flow = FlowProcess::flow(&[
        tcp("late", "tcp_client", late),
        tcp("never", "tcp_client", never),
        route_through("io", "p", round_robin, "late"),
        "connect /pipeline/p/b to /connector/never;".to_owned(),
    ]);
    for logged in [format!("cannot connect to {late}"), "the server closed the connection".to_owned()] {
        flow.wait(|flow| flow.read_file("log").contains(&logged).then_some(()));
        flow.send("1\n2\n3");
        let listener = TcpListener::bind(late).unwrap();
        listener.set_nonblocking(true).unwrap();
        let (stream, _) = flow.wait(|_| listener.accept().ok());
        drop(listener);
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        assert_eq!(BufReader::new(stream).lines().take(3).map(Result::unwrap).collect::<Vec<_>>(), ["1", "2", "3"]);
    }
    flow.signal(Signal::TERM);
    flow.wait_for_exit(0);
}

#[test]
fn http_status_reflects_event_acknowledgement() {
    let address = unique_address();
    let sum = "define window w from tumbling with interval = 1000000 end;
               select aggr::stats::sum(event.n) from in[w] where event.n > 0 into out;";
    let server = connector("server", "http_server", &format!(r#"config = {{"url": "http://{address}"}}"#));
    let mut flow = FlowProcess::flow(&[server, route_through("server", "p", sum, "io")]);
    for (body, status) in [(r#"{"n": 5}"#, 202), (r#"{"n": 0}"#, 202), ("{}", 500), ("{", 400)] {
        let head = format!("POST / HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
        let response = round_trip(&mut flow, address, &format!("{head}\r\n\r\n{body}"));
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{body}: {response}");
        assert_eq!(flow.events(), [5.0]);
    }
}

/// Standard input → TCP client → TCP server → HTTP client → HTTP server, and all the way back.
#[test]
fn replies_are_routed_back_through_tls_clients_and_servers() {
    let inner = unique_address();
    let outer = unique_address();
    let certificate = rcgen::generate_simple_self_signed([inner.ip().to_string(), "dock".to_owned()]).unwrap();
    let tls = r#""tls": {"cert": "cert.pem", "key": "key.pem"}"#;
    let ca = r#""tls": {"cafile": "cert.pem"}"#;
    let ca_with_domain = r#""tls": {"cafile": "cert.pem", "domain": "dock"}"#;
    let client = r#""auth": {"bearer": "t"}, "retry_errors": false"#;
    let respond = r#"define script s script
        let $http_server.response = {"status": 418}; [event + 1, $http_server.request.headers.authorization[0]]
      end; create script s; select event from in into s; select event from s into out;"#;
    let statements = [
        connector("a", "tcp_client", &format!(r#"{JSON_LINES}, config = {{"url": "{outer}", {ca_with_domain}}}"#)),
        connector("b", "tcp_server", &format!(r#"{JSON_LINES}, config = {{"url": "{outer}", {tls}}}"#)),
        connector("c", "http_client", &format!(r#"config = {{"url": "{inner}", {client}, {ca}}}"#)),
        connector("d", "http_server", &format!(r#"config = {{"url": "https://{inner}", {tls}}}"#)),
        route_through("io", "p1", PASSTHROUGH, "a"),
        route_through("b", "p2", PASSTHROUGH, "c"),
        route_through("d", "p3", respond, "d"),
        route_through("c", "p4", "select [$http_client.response.status, event] from in into out;", "b"),
        route_through("a", "p5", PASSTHROUGH, "io"),
    ];
    let cert = certificate.cert.pem();
    let key = certificate.signing_key.serialize_pem();
    let files = [("main.troy", &*main_flow(&statements.concat())), ("cert.pem", &cert), ("key.pem", &key)];
    let mut flow = FlowProcess::start(&["run", "main.troy"], &files);
    (0..500).for_each(|number| flow.send(&number.to_string()));
    let mut events = flow.wait_events(500);
    events.sort_by_key(|event| event[1][0].as_u64());
    assert_eq!(events, (1..=500).map(|number| json!([418, [number, "Bearer t"]])).collect::<Vec<_>>());
    flow.signal(Signal::TERM);
    flow.wait_for_exit(0);
}

#[test]
fn each_client_gets_only_its_own_part_of_a_batch() {
    let address = unique_address();
    // The script removes the metadata that identifies the client.
    let pairs = "define script s script let $tcp_server = null; event end; create script s;
                 define operator b from generic::batch with count = 2 end; create operator b;
                 select event from in into s; select event from s into b; select event from b into out;";
    let mut flow =
        FlowProcess::flow(&[tcp("server", "tcp_server", address), route_through("server", "p", pairs, "server")]);
    let mut first = connect(&mut flow, address);
    first.write_all(b"1\n").and_then(|()| first.shutdown(Shutdown::Write)).unwrap();
    assert_eq!(round_trip(&mut flow, address, "2\n"), "2\n");
    assert_eq!(read_to_string(first).unwrap(), "1\n");
}
