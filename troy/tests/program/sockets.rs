//! Tests of the UDP, WebSocket, Unix socket and `crononome` connectors.

use crate::files::lines;
use crate::harness::{FlowProcess, JSON_LINES, PASSTHROUGH, WAIT_TIMEOUT, connector, main_flow, route_through};
use crate::network::unique_address;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::process::Command;
use tokio_tungstenite::tungstenite::{self, Message};

/// Defines a connector with the `json` codec and no preprocessors or postprocessors.
pub(crate) fn json_connector(name: &str, kind: &str, config: &Value) -> String {
    connector(name, kind, &format!(r#"codec = "json", config = {config}"#))
}

/// Starts a flow, and waits for a probe event, which shows that its ports are open.
fn start_and_wait(statements: &[String]) -> FlowProcess {
    let mut flow = FlowProcess::flow(&[statements.join("\n"), route_through("io", "probe", PASSTHROUGH, "io")]);
    flow.send("\"ready\"");
    flow.wait_events(1);
    flow
}

#[test]
fn syslog_from_logger_arrives_over_udp_tcp_and_a_unix_socket() {
    let Some(logger) = longshore_testkit::find_executable("logger") else { return };
    let address = unique_address();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let octet_counting = r#"preprocessors = ["textual-length-prefixed"],"#;
    let source = |kind, framing, config| {
        connector(kind, kind, &format!(r#"codec = "syslog", {framing} config = {config}"#))
            + &route_through(kind, &format!("of_{kind}"), "select [event.appname, event.msg] from in into out;", "io")
    };
    let mut flow = start_and_wait(&[
        source("udp_server", "", json!({"url": address})),
        source("tcp_server", octet_counting, json!({"url": address})),
        source("unix_socket_server", octet_counting, json!({"path": path})),
    ]);
    let remote = format!("-n {} -P {}", address.ip(), address.port());
    let transports = [
        format!("-d {remote}"),
        format!("-T --octet-count {remote}"),
        format!("-T --octet-count -u {}", path.display()),
    ];
    for (index, transport) in transports.iter().enumerate() {
        assert!(
            Command::new(&logger)
                .args(transport.split(' '))
                .args(["--rfc5424", "-t", "till", "drawer open"])
                .status()
                .unwrap()
                .success()
        );
        assert_eq!(flow.wait_events(index + 2)[index + 1], json!(["till", "drawer open"]), "{transport}");
    }
}

#[test]
fn every_datagram_is_delivered_or_counted() {
    let address = unique_address();
    let server = connector("a", "udp_server", &format!(r#"codec = "binary", config = {{"url": "{address}"}}"#));
    let mut flow = start_and_wait(&[server, route_through("a", "p", "select 1 from in into out;", "io")]);
    flow.signal(Signal::STOP);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    (0..900).for_each(|_| _ = socket.send_to(&vec![0; 60_000], address).unwrap());
    flow.signal(Signal::CONT);
    flow.wait(|flow| flow.read_file("log").contains("overflowed").then_some(()));
    flow.signal(Signal::TERM);
    flow.wait(|flow| {
        flow.read_file("log").contains(&format!("({} at connector", 901 - flow.events().len())).then_some(())
    });
}

#[test]
fn websocket_unix_and_udp_clients_interoperate_with_their_servers() {
    let address = unique_address();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    drop(UnixListener::bind(&path).unwrap());
    let certificate = rcgen::generate_simple_self_signed([address.ip().to_string()]).unwrap();
    let unix = |name, kind, config| connector(name, kind, &format!("{JSON_LINES}, config = {config}"));
    let next = "select event + 1 from in into out;";
    let statements = [
        json_connector("a", "ws_client", &json!({"url": format!("wss://{address}/x"), "tls": {"cafile": "cert"}})),
        json_connector("b", "ws_server", &json!({"url": address, "tls": {"cert": "cert", "key": "key"}})),
        unix("c", "unix_socket_client", json!({"path": path})),
        unix("d", "unix_socket_server", json!({"path": path, "permissions": "a=rw,o-rw"})),
        json_connector("e", "udp_client", &json!({"url": address})),
        json_connector("f", "udp_server", &json!({"url": address})),
        [("io", "a"), ("b", "b"), ("a", "c"), ("d", "d"), ("c", "e"), ("f", "io")]
            .map(|(from, to)| route_through(from, &format!("of_{from}"), next, to))
            .concat(),
    ];
    let files = [
        ("main.troy", &*main_flow(&statements.concat())),
        ("cert", &certificate.cert.pem()),
        ("key", &certificate.signing_key.serialize_pem()),
    ];
    let mut flow = FlowProcess::start(&["run", "main.troy"], &files);
    flow.send(lines(0..100).trim_end());
    flow.wait_events(100);
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o660);
    flow.signal(Signal::TERM);
    flow.wait_for_exit(0);
    assert_eq!((flow.read_file("out"), path.exists()), (lines(6..106), false));
}

#[test]
fn websocket_client_resends_unacknowledged_messages() {
    let listener = TcpListener::bind(unique_address()).unwrap();
    listener.set_nonblocking(true).unwrap();
    let client = json_connector("a", "ws_client", &json!({"url": listener.local_addr().unwrap()}));
    let mut flow = FlowProcess::flow(&[client, route_through("io", "p", PASSTHROUGH, "a")]);
    flow.send("1\n2");
    flow.close_input();
    let mut receive = |count| {
        let (stream, _) = flow.wait(|_| listener.accept().ok());
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let mut socket = tungstenite::accept(stream).unwrap();
        Vec::from_iter(std::iter::from_fn(|| socket.read().ok()).filter(Message::is_text).take(count))
    };
    assert_eq!(receive(1), [Message::text("1")]);
    assert_eq!(receive(usize::MAX), ["1", "2"].map(Message::text));
    flow.wait_for_exit(0);
}

#[test]
fn a_crononome_emits_its_trigger() {
    let config = json!({"entries": [{"name": "past", "expr": "* * * * * * 1999"}, {"name": "often", "expr": "* * * * * *", "payload": [1]}]});
    let show = "select [event.id, event.trigger, $crononome.trigger] from in into out;";
    let mut flow = FlowProcess::flow(&[
        connector("a", "crononome", &format!("config = {config}")),
        route_through("a", "p", show, "io"),
    ]);
    assert_eq!(flow.wait_events(2)[1], json!([1, {"name": "often", "payload": [1]}, "often"]));
}
