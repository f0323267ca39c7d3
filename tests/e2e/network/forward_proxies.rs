//! Workers that reach their cluster through a forward proxy.

use crate::harness::middleboxes::{Middlebox, knowing};
use crate::harness::process::wait_for;
use crate::harness::single::Single;
use crate::harness::workers::{arrivals, control, doctor, worker, works};
use longshore_testkit::program;
use std::net::SocketAddr;
use std::path::Path;

const PASSWORD: &str = "s3cr%2Dt";
/// The same password without percent-encoding, as configured in the proxy.
const PLAIN: &str = "s3cr-t";
const PORT: u16 = 3128;

fn at(single: &Single, host: u8, port: u16) -> SocketAddr {
    SocketAddr::new(single.subnet.host(host), port)
}

/// Returns the control node's URIs for all four transports, joined for use inside the `cluster.discovery` array.
fn all(single: &Single) -> String {
    let ip = single.subnet.host(1);
    let uris = [("tcp", 8140), ("tls", 8139), ("ws", 8180), ("wss", 8143)];
    uris.map(|(transport, port)| format!("longshore://{ip}:{port};transport={transport}")).join("\", \"")
}

fn no_password_in(text: &str, place: &str) {
    assert!(!text.contains("s3cr"), "the password is in {place}: {text}");
}

/// Asserts that `doctor` reaches all four transports through the proxy, that a worker runs through it, and that no
/// output reveals the password.
fn carries_everything(single: &Single, name: &str, url: &str) {
    let proxy = format!("[proxy]\nurl = \"{url}\"\n");
    let (let_in, text) = doctor(&worker(single, "examined", &all(single), &proxy));
    let reached = text.matches("\"lets_in\": true").count();
    assert!(let_in && reached == 4, "every transport should be reachable: {text}");

    let uri = format!("longshore://{}:8143;transport=wss", single.subnet.host(1));
    let mut proxied = worker(single, name, &uri, &proxy);
    proxied.start(&[]);
    works(single, name);
    proxied.wait_log(&["connected to a control node"]);
    assert_eq!(arrivals(&proxied), 1);
    for (text, place) in [(proxied.log(), "the worker's log"), (single.control.log(), "the control node's log")] {
        no_password_in(&text, place);
    }
    let config = String::from_utf8(proxied.command(&["config", "show"]).stdout).unwrap();
    assert!(config.contains("REDACTED"), "{config}");
    no_password_in(&config, "config show");
}

/// Runs `doctor` for a worker that dials WSS through `url`, asserts that it fails, and returns its output.
fn said(single: &Single, url: &str) -> String {
    let uri = format!("longshore://{}:8143;transport=wss", single.subnet.host(1));
    let (let_in, text) = doctor(&worker(single, "refused", &uri, &format!("[proxy]\nurl = \"{url}\"\n")));
    assert!(!let_in, "{text}");
    no_password_in(&text, "the output of doctor");
    text
}

fn tinyproxy(single: &Single, more: &str) -> Option<Middlebox> {
    let program = program("tinyproxy")?;
    let door = at(single, 20, PORT);
    let config = format!(
        "Port {PORT}\nListen {}\nTimeout 600\nMaxClients 50\nLogLevel Warning\nBasicAuth me {PLAIN}\n{more}",
        door.ip()
    );
    let file = single.dir.path().join("tinyproxy.conf");
    std::fs::write(&file, config).unwrap();
    let log = single.dir.path().join("tinyproxy.log");
    Some(Middlebox::start(program, &["-d", "-c", file.to_str().unwrap()], log, &[door]))
}

#[test]
fn a_worker_connects_through_an_http_proxy() {
    let single = control();
    let Some(mut proxy) = tinyproxy(&single, "") else { return };
    let door = at(&single, 20, PORT);
    carries_everything(&single, "proxied", &format!("http://me:{PASSWORD}@{door}"));
    let text = said(&single, &format!("http://{door}"));
    assert!(text.contains("wants a user and a password (HTTP 407)"), "{text}");
    let text = said(&single, &format!("http://me:s3cr@{door}"));
    assert!(text.contains("refuses the user or the password"), "{text}");

    // The proxy can also be set in the environment. Hosts in NO_PROXY are dialed directly.
    let uri = format!("longshore://{}:8143;transport=wss", single.subnet.host(1));
    let named = format!("http://me:{PASSWORD}@{door}");
    let by_environment = |name: &str| worker(&single, name, &uri, "").with("HTTPS_PROXY", &named);
    let mut proxied = by_environment("by-environment");
    proxied.start(&[]);
    works(&single, "by-environment");
    let excepted = by_environment("excepted").with("NO_PROXY", "127.0.0.0/8");
    proxy.kill();
    let (let_in, text) = doctor(&by_environment("cut-off"));
    assert!(!let_in && text.contains(&door.to_string()) && text.contains("HTTPS_PROXY"), "{text}");
    no_password_in(&text, "the output of doctor");
    let (let_in, text) = doctor(&excepted);
    assert!(let_in, "{text}");

    proxy.restart();
    wait_for("the worker to reconnect through the restarted proxy", || {
        if arrivals(&proxied) > 1 { Ok(()) } else { Err(proxied.log()) }
    });
    works(&single, "by-environment");
}

#[test]
fn proxy_that_forbids_the_port_is_reported() {
    let single = control();
    let Some(_proxy) = tinyproxy(&single, "ConnectPort 443\n") else { return };
    let text = said(&single, &format!("http://me:{PASSWORD}@{}", at(&single, 20, PORT)));
    assert!(text.contains("forbids connections to") && text.contains("443"), "{text}");
}

#[test]
fn a_worker_connects_through_a_socks_proxy() {
    let Some(program) = program("microsocks") else { return };
    let single = control();
    let door = at(&single, 21, 1080);
    let ip = door.ip().to_string();
    let arguments = ["-i", &ip, "-p", "1080", "-u", "me", "-P", PLAIN];
    let _proxy = Middlebox::start(program, &arguments, single.dir.path().join("microsocks.log"), &[door]);
    for scheme in ["socks5", "socks5h"] {
        carries_everything(&single, scheme, &format!("{scheme}://me:{PASSWORD}@{door}"));
    }
    let text = said(&single, &format!("socks5://me:s3cr@{door}"));
    assert!(text.contains("refuses the user or the password"), "{text}");
    let text = said(&single, &format!("socks5://{door}"));
    assert!(text.contains("wants a user and a password"), "{text}");
}

#[test]
fn the_proxy_resolves_names_that_dns_does_not_know() {
    let single = control();
    let proxy = at(&single, 22, PORT);
    let node = at(&single, 1, 8143);
    knowing(proxy, "inside.example:443", node);
    // There is no DNS server.
    let dns = format!("[dns]\nnameservers = [\"{}\"]\ntimeout = \"500ms\"\n", at(&single, 53, 53));
    let extra = format!("{dns}[proxy]\nurl = \"http://{proxy}\"\n");
    let mut inside = worker(&single, "inside", "longshore://inside.example:443;transport=wss", &extra);
    inside.start(&[]);
    works(&single, "inside");
    let (let_in, text) = doctor(&worker(&single, "lost", "longshore://inside.example:443;transport=wss", &dns));
    assert!(!let_in && text.contains("inside.example"), "the name should not resolve without the proxy: {text}");
    let (let_in, text) = doctor(&worker(&single, "wrong", "longshore://other.example:443;transport=wss", &extra));
    assert!(!let_in && text.contains("cannot reach other.example:443 itself (HTTP 502)"), "{text}");
}

#[test]
fn config_check_finds_wrong_proxy_settings() {
    let single = Single::start();
    let check = |name: &str, extra: &str| {
        let output = worker(&single, name, "longshore://127.0.0.1", extra).command(&["config", "check"]);
        assert!(!output.status.success(), "{extra}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let text = check("scheme", "[proxy]\nurl = \"ftp://me:s3cr@x\"\n");
    assert!(text.contains("scheme.toml:") && text.contains("socks5h"), "{text}");
    no_password_in(&text, "config check");
    let missing = Path::new("/nowhere/ca.pem");
    let text = check("file", &format!("[tls]\nverify = \"ca\"\nca_file = \"{}\"\n", missing.display()));
    assert!(text.contains("/nowhere/ca.pem"), "{text}");
}
