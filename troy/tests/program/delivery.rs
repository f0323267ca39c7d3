//! Tests that no event is lost silently: reconnects, retries, dead letters, exact drop counts, and draining on stop.

use crate::harness::{FlowProcess, JSON_LINES, PASSTHROUGH, WAIT_TIMEOUT, connector, main_flow, route_through};
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write, read_to_string};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, frame::coding::CloseCode};
use tokio_tungstenite::tungstenite::{self, Message};

/// The number in each request that the HTTP sink received, and the status that it responded with.
type Attempts = Arc<Mutex<Vec<(u64, u16)>>>;

/// Starts an HTTP server that accepts numbers, and defines a connector `sink` for it. `status` receives each number
/// and the count of earlier requests. A status of 0 closes the connection without a response.
fn http_sink(settings: &str, status: impl Fn(u64, usize) -> u16 + Send + 'static) -> (String, Attempts) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let attempts = Attempts::default();
    let address = listener.local_addr().unwrap();
    let recorded = attempts.clone();
    let serve = move |count, mut stream: TcpStream| {
        let mut reader = BufReader::new(&stream);
        let head: Vec<_> = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: "))?.parse().ok()?;
        let number = read_to_string(reader.take(length)).ok()?.parse().ok()?;
        let status = status(number, count);
        recorded.lock().unwrap().push((number, status));
        (status > 0).then(|| write!(stream, "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"))
    };
    std::thread::spawn(move || listener.incoming().flatten().enumerate().for_each(|(at, it)| drop(serve(at, it))));
    (connector("sink", "http_client", &format!(r#"{settings} config = {{"url": "{address}"}}"#)), attempts)
}

/// Returns the numbers that got status 200, sorted and including duplicates.
fn delivered(attempts: &Attempts) -> Vec<u64> {
    let mut numbers: Vec<_> = attempts.lock().unwrap().iter().filter(|it| it.1 == 200).map(|it| it.0).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns the numbers `0..count`, one per line.
fn lines(count: u64) -> String {
    (0..count).map(|number| format!("{number}\n")).collect()
}

/// Starts a flow with a connector `numbers` that reads `count` numbers from a file.
fn start_file_flow(count: u64, statements: &[String], options: &[&str]) -> FlowProcess {
    let file =
        connector("numbers", "file", &format!(r#"{JSON_LINES}, config = {{"path": "numbers", "mode": "read"}}"#));
    let files = [("main.troy", &*main_flow(&(file + &statements.concat()))), ("numbers", &lines(count))];
    FlowProcess::start(&[&["run", "main.troy"], options].concat(), &files)
}

/// Starts a flow that forwards TCP input to `sink`, and sends it `count` numbers.
/// `host` is the last octet of the loopback address to listen on, and must differ between tests.
fn start_tcp_flow(count: u64, sink: String, host: u8, stop_timeout: &str) -> FlowProcess {
    let [.., high, low] = std::process::id().to_be_bytes();
    let address = SocketAddr::from(([127, high | 0x80, low, host], 14243));
    let server = connector(
        "server",
        "tcp_server",
        &format!(r#"{JSON_LINES}, config = {{"url": "{address}", "buf_size": 100}}"#),
    );
    let text = main_flow(&[server, sink, route_through("server", "p", PASSTHROUGH, "sink")].concat());
    let mut flow = FlowProcess::start(&["run", "main.troy", "--stop-timeout", stop_timeout], &[("main.troy", &text)]);
    flow.wait(|_| TcpStream::connect(address).ok()).write_all(lines(count).as_bytes()).unwrap();
    flow
}

#[test]
fn unavailable_http_server_does_not_consume_event_retries() {
    let reconnect = r#"reconnect = {"retry": {"interval_ms": 1, "growth_rate": 1.0}},"#;
    let (sink, attempts) = http_sink(reconnect, |_, count| if count < 60 { [0, 503][count % 2] } else { 200 });
    start_file_flow(300, &[sink, route_through("numbers", "p", PASSTHROUGH, "sink")], &[]).wait_for_exit(0);
    assert_eq!(delivered(&attempts), Vec::from_iter(0..300));
}

#[test]
fn flow_fails_when_reconnect_attempts_are_exhausted() {
    let (sink, attempts) = http_sink(r#"reconnect = {"retry": {"interval_ms": 1, "max_retries": 2}},"#, |_, _| 503);
    let log = start_file_flow(1, &[sink, route_through("numbers", "p", PASSTHROUGH, "sink")], &[]).wait_for_exit(1);
    assert!(log.contains("1 undelivered events remain in their sources") && !log.contains("dropped"), "{log}");
    assert_eq!(attempts.lock().unwrap().len(), 3);
}

#[test]
fn failed_event_is_retried_then_dead_lettered_or_counted_as_dropped() {
    let dead_letters = route_through("numbers/err", "dead", "select event.`event` from in into out;", "io");
    let runs = [dead_letters, String::new()].map(|errors| {
        let (sink, attempts) = http_sink("", |number, count| if number == 7 || count == 0 { 500 } else { 200 });
        let fails_on_9 = "select match event of case 9 => event.missing case _ => event end from in into out;";
        (start_file_flow(10, &[sink, route_through("numbers", "p", fails_on_9, "sink"), errors], &[]), attempts)
    });
    let [(mut handled, attempts), (mut unhandled, _)] = runs;
    handled.wait_for_exit(0);
    assert_eq!((delivered(&attempts), handled.events()), (vec![0, 1, 2, 3, 4, 5, 6, 8], vec![json!(9), json!(7)]));
    assert_eq!(attempts.lock().unwrap().iter().filter(|it| it.0 == 7).count(), 6);
    assert!(unhandled.wait_for_exit(1).contains("error: 1 events dropped (1 at connector main::sink)"));
}

#[test]
fn wal_loses_no_events_while_server_fails_all_requests() {
    // Six errors per event would normally exhaust its retries.
    let (sink, attempts) = http_sink("", |_, count| if count < 6 * 10 { 500 } else { 200 });
    let wal = connector("buffer", "wal", r#"config = {"path": "wal", "chunk_size": 4096, "max_chunks": 4}"#);
    let statements = [
        sink,
        wal,
        route_through("numbers", "p", PASSTHROUGH, "buffer"),
        route_through("buffer", "q", PASSTHROUGH, "sink"),
    ];
    let mut flow = start_file_flow(10, &statements, &[]);
    for round in 1..=6 {
        flow.wait(|_| (attempts.lock().unwrap().len() >= round * 10).then_some(()));
    }
    flow.wait_for_exit(0);
    assert_eq!(delivered(&attempts), Vec::from_iter(0..10));
}

#[test]
fn server_that_refuses_everything_loses_no_events_of_a_source_that_cannot_replay() {
    let (sink, attempts) = http_sink("", |_, count| if count < 40 { 404 } else { 200 });
    let errors = route_through("sink/err", "dead", PASSTHROUGH, "io");
    let mut flow = FlowProcess::flow(&[sink, route_through("io", "p", PASSTHROUGH, "sink"), errors]);
    flow.send(lines(200).trim_end());
    flow.close_input().wait_for_exit(0);
    assert_eq!((delivered(&attempts), flow.events()), (Vec::from_iter(0..200), vec![]));
}

#[test]
fn stop_does_not_wait_for_a_blocked_sink_behind_a_wal() {
    for status in [404, 503] {
        let (sink, attempts) = http_sink("", move |_, _| status);
        let statements = [
            sink,
            connector("buffer", "wal", r#"config = {"path": "wal", "chunk_size": 4096, "max_chunks": 4}"#),
            route_through("numbers", "p", PASSTHROUGH, "buffer"),
            route_through("buffer", "q", PASSTHROUGH, "sink"),
        ];
        let mut flow = start_file_flow(10, &statements, &["--stop-timeout=1h"]);
        flow.wait(|_| attempts.lock().unwrap().pop());
        flow.signal(Signal::TERM);
        let log = flow.wait_for_exit(0);
        assert!(log.contains("without waiting for a blocked sink") && !log.contains("dropped"), "{log}");
    }
}

#[test]
fn websocket_message_on_which_the_server_disconnects_does_not_block_the_others() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let settings = format!(r#"codec = "json", config = {{"url": "{}"}}"#, listener.local_addr().unwrap());
    let received = Arc::new(Mutex::new(BTreeSet::new()));
    let recorded = received.clone();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten().flat_map(tungstenite::accept) {
            while let Ok(message) = socket.read() {
                match message {
                    Message::Text(text) if text == "70" => {
                        let _ = socket.close(Some(CloseFrame { code: CloseCode::Size, reason: "too big".into() }));
                        while socket.read().is_ok() {}
                    }
                    Message::Text(text) => _ = recorded.lock().unwrap().insert(text.parse::<u64>().unwrap()),
                    _ => {}
                }
            }
        }
    });
    let statements = [connector("sink", "ws_client", &settings), route_through("numbers", "p", PASSTHROUGH, "sink")];
    let log = start_file_flow(100, &statements, &[]).wait_for_exit(1);
    assert!(log.contains("code 1009 too big") && log.contains("error: 1 events dropped"), "{log}");
    assert_eq!(received.lock().unwrap().len(), 99);
}

#[test]
fn stop_delivers_received_tcp_data_to_slow_sink() {
    let (sink, attempts) = http_sink("", |_, _| {
        std::thread::sleep(Duration::from_millis(2));
        200
    });
    let mut flow = start_tcp_flow(1000, sink, 1, "10m");
    flow.wait(|_| delivered(&attempts).pop());
    flow.signal(Signal::TERM);
    flow.wait_for_exit(0);
    assert_eq!(delivered(&attempts), Vec::from_iter(0..1000));
}

#[test]
fn stalled_stop_reports_exact_drop_count() {
    let (sink, attempts) = http_sink("", |number, _| if number < 10 { 200 } else { 503 });
    let mut flow = start_tcp_flow(1000, sink, 2, "20s");
    flow.wait(|_| (delivered(&attempts).len() == 10).then_some(()));
    flow.signal(Signal::TERM);
    let log = flow.wait_for_exit(1);
    assert!(log.contains("no progress") && log.contains("; 990 events dropped"), "{log}");
}

#[test]
fn stop_timeout_drops_no_replayable_events() {
    let (sink, attempts) = http_sink("", |_, _| 503);
    let count = "define window w from tumbling with size = 100 end; select aggr::stats::count() from in[w] into out;";
    let statements =
        [sink, route_through("numbers", "p", PASSTHROUGH, "sink"), route_through("numbers", "count", count, "io")];
    let mut flow = start_file_flow(20, &statements, &["--stop-timeout=6s"]);
    flow.wait(|_| attempts.lock().unwrap().pop());
    flow.signal(Signal::TERM);
    let log = flow.wait_for_exit(0);
    assert!(log.contains("stop timeout") && log.contains(" undelivered events remain in their sources"), "{log}");
    assert_eq!(flow.events(), [20], "the healthy sink must receive the open window");
}

#[test]
fn events_discarded_by_tcp_reset_are_resent() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let settings = format!(r#"{JSON_LINES}, config = {{"url": "{}"}}"#, listener.local_addr().unwrap());
    let statements = [connector("sink", "tcp_client", &settings), route_through("numbers", "p", PASSTHROUGH, "sink")];
    let mut flow = start_file_flow(20_000, &statements, &[]);
    let mut received = BTreeSet::new();
    // Closing with unread bytes resets the connection.
    for line_count in [100, 5000, usize::MAX] {
        let (stream, _) = flow.wait(|_| listener.accept().ok());
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let lines = BufReader::with_capacity(1, stream).lines();
        received.extend(lines.take(line_count).map(|line| line.unwrap().parse::<u64>().unwrap()));
    }
    flow.wait_for_exit(0);
    assert!(received.into_iter().eq(0..20_000));
}

#[test]
fn an_open_window_emits_at_its_maximum_age_and_at_a_stop() {
    let count = |name: &str, extra_settings: &str| {
        let window = format!("define window {name} from tumbling with size = 100 {extra_settings} end;");
        route_through(
            "io",
            name,
            &format!("{window} select [window, aggr::stats::count()] from in[{name}] into out;"),
            "io",
        )
    };
    let mut flow = FlowProcess::flow(&[count("aged", ", max_age = 1000000"), count("open", "")]);
    flow.send("1\n2\n3");
    flow.wait_events(1);
    flow.signal(Signal::TERM);
    flow.wait_for_exit(0);
    assert_eq!(flow.events(), [json!(["aged", 3]), json!(["open", 3])]);
}

#[test]
fn unused_setting_is_rejected_but_only_warns_in_archive() {
    for (kind, settings) in [
        ("exit", r#"codec = "json""#),
        ("exit", r#"reconnect = {"retry": {}}"#),
        ("stdio", r#"codec = "json", config = {"prefix": ">"}"#),
        ("http_client", r#"config = {"url": "127.0.0.1:1", "tls": {"domain": "other"}}"#),
    ] {
        let files = [("main.troy", &*format!("define flow main flow {} end;", connector("c", kind, settings)))];
        assert!(
            FlowProcess::start(&["describe", "main.troy"], &files)
                .wait_for_exit(1)
                .contains("has no effect; remove it")
        );
        // The task proceeds until it needs the worker's socket.
        let log = FlowProcess::start(&["task"], &files).wait_for_exit(1);
        assert!(log.starts_with("warning: ") && log.contains("LONGSHORE_SOCKET is not set"), "{log}");
    }
}

#[test]
fn unused_window_setting_is_rejected_but_only_warns_in_archive() {
    for rest in [", emit_empty_windows = true", "script from tick true script 1"] {
        let count = format!(
            "define window w from tumbling with size = 2 {rest} end; select aggr::stats::count() from in[w] into out;"
        );
        let files = [("main.troy", &*main_flow(&route_through("io", "p", &count, "io")))];
        for command in ["describe", "run"] {
            let log = FlowProcess::start(&[command, "main.troy"], &files).wait_for_exit(1);
            assert!(log.contains("has no effect; remove it") && log.contains("main.troy:2:"), "{log}");
        }
        let files = [("main.troy", &*files[0].1.replace("use tremor::pipelines;", ""))];
        let log = FlowProcess::start(&["task"], &files).wait_for_exit(1);
        assert!(log.starts_with("warning: ") && log.contains("LONGSHORE_SOCKET is not set"), "{log}");
    }
}

#[test]
fn describe_omits_topics_that_depend_on_missing_arguments() {
    let text = r#"define flow main args missing, given = "b" flow
        define connector t from cluster_topic args name = "a" with codec = "json", config = {"topic": args.name} end;
        create connector a from t;
        create connector b from t with name = args.given end;
        create connector c from t with name = args.missing end;
      end;"#;
    let mut describe = FlowProcess::start(&["describe", "main.troy"], &[("main.troy", text)]);
    describe.wait_for_exit(0);
    assert_eq!(describe.events()[0]["topics"], json!({"main": ["a", "b"]}));
}

#[test]
fn a_topic_source_joins_the_group_of_its_instance_or_of_its_task() {
    for (setting, group) in [("", "shop"), (r#", "group": "task""#, "shop-7")] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let worker = UnixListener::bind(&path).unwrap();
        worker.set_nonblocking(true).unwrap();
        let variables = [
            ("LONGSHORE_SOCKET", path.to_str().unwrap()),
            ("LONGSHORE_INSTANCE", "shop"),
            ("LONGSHORE_TASK", "shop-7"),
        ];
        let source = connector("t", "cluster_topic", &format!(r#"codec = "json", config = {{"topic": "t"{setting}}}"#));
        let request =
            FlowProcess::with_env(&variables, &[source, route_through("t", "p", PASSTHROUGH, "io")]).wait(|_| {
                let (mut stream, _) = worker.accept().ok()?;
                let request = BufReader::new(&stream).lines().next()?.ok()?;
                let body = serde_json::to_string(&longshore_api::socket::TaskIdentity::default()).unwrap();
                let response =
                    format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                stream.write_all(response.as_bytes()).ok()?;
                request.contains("/groups/").then_some(request)
            });
        assert_eq!(request, format!("PUT /v1/topics/t/groups/{group} HTTP/1.1"));
    }
}

#[test]
fn a_topic_sink_that_gets_no_response_says_that_the_worker_may_be_offline() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let _worker = UnixListener::bind(&path).unwrap();
    let sink = connector("t", "cluster_topic", r#"codec = "json", config = {"topic": "t"}"#);
    let statements = [sink, route_through("io", "p", PASSTHROUGH, "t")];
    let mut flow = FlowProcess::with_env(&[("LONGSHORE_SOCKET", path.to_str().unwrap())], &statements);
    flow.send("1");
    let warning = "main::t is blocked: the cluster does not respond; the worker may be offline";
    flow.wait(|flow| flow.read_file("log").contains(warning).then_some(()));
}
