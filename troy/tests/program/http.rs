//! Tests of `http_client` with slow, silent and refusing servers.

use crate::harness::{FlowProcess, JSON_LINES, PASSTHROUGH, WAIT_TIMEOUT, connector, main_flow, route_through};
use crate::http_mock::{MockServer, Reply, Request};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::Duration;

/// Starts a flow that reads `lines` from a file, and sends them through `pipeline` to the connector `sink`.
pub(crate) fn start_file_flow(lines: &str, pipeline: &str, statements: &[String]) -> FlowProcess {
    let file = connector("input", "file", &format!(r#"{JSON_LINES}, config = {{"path": "input", "mode": "read"}}"#));
    let text = main_flow(&[file, statements.concat(), route_through("input", "p", pipeline, "sink")].concat());
    FlowProcess::start(&["run", "main.troy"], &[("main.troy", &text), ("input", lines)])
}

fn http_sink(server: &MockServer, config: &str) -> String {
    connector("sink", "http_client", &format!(r#"config = {{"url": "{}"{config}}}"#, server.address))
}

fn status(code: u16) -> Reply {
    Reply::Status(code, String::new())
}

fn attempts(requests: &[Request], body: &str) -> usize {
    requests.iter().filter(|request| request.body == body).count()
}

#[test]
fn an_event_is_blamed_only_if_the_server_accepts_others() {
    let errors = route_through("sink/err", "errors", "select event.`event` from in into out;", "io");
    let start =
        |server: &MockServer| start_file_flow("1\n2\n3\n", PASSTHROUGH, &[http_sink(server, ""), errors.clone()]);
    // Six failures of one event would exhaust its retries.
    let outages = [400, 404, 422].map(|code| {
        start(&MockServer::start(move |_, earlier| status(if earlier.len() < 3 * 6 { code } else { 200 })))
    });
    let crashing = MockServer::start(|request, _| if request.body == "1" { Reply::Disconnect } else { status(200) });
    let mut flow = start(&crashing);
    flow.wait_for_exit(0);
    assert_eq!(flow.events(), [1]);
    assert_eq!(["2", "3"].map(|body| attempts(&crashing.requests(), body)), [1, 1]);
    for mut flow in outages {
        flow.wait_for_exit(0);
        assert_eq!(flow.read_file("out"), "");
    }
}

#[test]
fn an_upload_may_take_longer_than_the_timeout() {
    // 64 reads take at least 3.2 s.
    let server = MockServer::with_read_delay(Duration::from_millis(50), |_, _| status(200));
    let line = format!("\"{}\"", "x".repeat(1 << 20));
    start_file_flow(&line, PASSTHROUGH, &[http_sink(&server, r#", "timeout": 2000000000"#)]).wait_for_exit(0);
    assert!(attempts(&server.requests(), &line) > 0);
}

#[test]
fn an_upload_is_completed_if_the_server_responds_before_reading_it() {
    // More than the socket buffers hold.
    const BODY_BYTES: usize = 8 << 20;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    socket2::SockRef::from(&listener).set_recv_buffer_size(64 << 10).unwrap();
    listener.set_nonblocking(true).unwrap();
    let sink =
        connector("sink", "http_client", &format!(r#"config = {{"url": "{}"}}"#, listener.local_addr().unwrap()));
    let mut flow = start_file_flow(&format!("\"{}\"", "x".repeat(BODY_BYTES)), PASSTHROUGH, &[sink]);
    let (mut stream, _) = flow.wait(|_| listener.accept().ok());
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    stream.read_exact(&mut [0]).unwrap();
    stream.write_all(b"HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n").unwrap();
    assert!(stream.read_to_end(&mut Vec::new()).unwrap() > BODY_BYTES);
    flow.wait_for_exit(0);
}

#[test]
fn a_request_without_a_response_times_out_while_other_connections_are_busy() {
    let server = MockServer::start(|_, earlier| if earlier.is_empty() { Reply::Silence } else { status(200) });
    let sink = http_sink(&server, r#", "timeout": 1000000000"#);
    let mut flow = FlowProcess::flow(&[sink, route_through("io", "p", PASSTHROUGH, "sink")]);
    flow.send("0");
    flow.wait(|_| server.requests().pop());
    flow.wait(|flow| {
        flow.send(&format!("\"{}\"", "x".repeat(1000)));
        (attempts(&server.requests(), "0") > 1).then_some(())
    });
    assert!(flow.close_input().wait_for_exit(0).contains("without progress"));
}

#[test]
fn requests_reuse_their_connection_and_take_credentials_from_the_url() {
    let server = MockServer::start(|_, _| status(200));
    let config = format!(r#"config = {{"url": "http://ann:p%40ss@{}/a?b=c", "concurrency": 1}}"#, server.address);
    start_file_flow(&"1\n".repeat(500), PASSTHROUGH, &[connector("sink", "http_client", &config)]).wait_for_exit(0);
    let requests = server.requests();
    assert!(requests.len() == 500 && requests.iter().all(|request| request.connection == 0));
    let host = format!("host: {}", server.address);
    for line in ["POST /a?b=c HTTP/1.1", "authorization: Basic YW5uOnBAc3M=", &host] {
        assert!(requests[0].head.iter().any(|sent| sent == line), "{line}: {:?}", requests[0]);
    }
}

#[test]
fn with_out_connected_an_error_status_is_retried_unless_the_flow_handles_it() {
    let print = route_through("sink", "print", "select $http_client.response.status from in into out;", "io");
    for (config, errors, statuses) in [
        ("", [503, 500], [200, 200]),
        ("", [404, 200], [200, 200]),
        (r#", "method": "GET""#, [500, 404], [404, 200]),
        (r#", "method": "GET", "retry_errors": true"#, [500, 404], [200, 200]),
        (r#", "retry_errors": false"#, [503, 500], [503, 500]),
    ] {
        let server = MockServer::start(move |_, earlier| {
            Reply::Status(errors.get(earlier.len()).copied().unwrap_or(200), "{}".to_owned())
        });
        let sink = http_sink(&server, &format!(r#", "concurrency": 1{config}"#));
        let mut flow = start_file_flow("1\n2\n", PASSTHROUGH, &[sink, print.clone()]);
        flow.wait_for_exit(0);
        assert_eq!(flow.events(), statuses, "{config}");
    }
}
