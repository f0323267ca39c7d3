//! Finding the cluster while DNS or some addresses fail, and the commands that explain discovery.

use crate::harness::cluster::{Cluster, Reachability, WSS_PORT};
use crate::harness::dns::Dns;
use crate::harness::process::{BINARY, Cli, Process, stderr, wait_for};
use crate::harness::single::{SingleNode, TCP_PORT};
use serde_json::Value;
use std::net::{IpAddr, TcpListener};
use std::process::Command;

/// The host number of the DNS server in the single node's subnet.
const DNS_HOST: u8 = 53;
/// The host number of the listener that never responds.
const DEAD_HOST: u8 = 66;

/// Configures a worker that resolves `uri` through the name server `dns`, with a connect timeout of 60 s.
fn worker(single: &SingleNode, dns: IpAddr, uri: &str) -> Process {
    let config = format!(
        r#"[node]
name = "worker-1"
roles = ["worker"]
data_dir = "{data}"
[cluster]
name = "test"
discovery = ["{uri}"]
[dns]
nameservers = ["{dns}:5353"]
timeout = "1s"
[auth]
secret_file = "{secrets}/worker.secret"
[timers]
connect_timeout = "60s"
"#,
        data = single.dir.path().join("worker-1").display(),
        secrets = single.dir.path().join("made").display(),
    );
    let file = single.dir.path().join("worker-1.toml");
    std::fs::write(&file, config).unwrap();
    Process::new("worker-1", file)
}

fn wait_worker_ready(single: &SingleNode) {
    wait_for("the worker to be ready", || {
        let nodes = single.cli().get("/v1/nodes")?;
        let ready = nodes
            .as_array()
            .is_some_and(|nodes| nodes.iter().any(|node| node["name"] == "worker-1" && node["state"] == "ready"));
        if ready { Ok(()) } else { Err(nodes.to_string()) }
    });
}

/// Binds a listener that never responds. To a TLS client it looks like a host behind a firewall that drops packets.
fn bind_unresponsive_listener(single: &SingleNode) -> TcpListener {
    TcpListener::bind((single.subnet.host(DEAD_HOST), WSS_PORT)).unwrap()
}

#[test]
fn dead_addresses_delay_a_worker_only_briefly() {
    let single = SingleNode::start();
    let live = single.subnet.host(1);
    let dead_ip = single.subnet.host(DEAD_HOST);
    let dns = single.subnet.host(DNS_HOST);
    let _dead = bind_unresponsive_listener(&single);
    let mut zone = format!("@ IN NAPTR 1 1 \"s\" \"LSS+D2W\" \"\" _longshore._wss.cluster.test.\nlive IN A {live}\n");
    for number in 0..8 {
        zone +=
            &format!("dead{number} IN A {dead_ip}\n_longshore._wss IN SRV 1 1 {WSS_PORT} dead{number}.cluster.test.\n");
    }
    zone += &format!("_longshore._wss IN SRV 2 1 {WSS_PORT} live.cluster.test.\n");
    let _dns = Dns::serve(dns, &zone);
    let mut worker = worker(&single, dns, "longshore://cluster.test");
    worker.start(&[]);
    // Trying the dead addresses sequentially would take eight minutes.
    wait_worker_ready(&single);
}

#[test]
fn a_worker_survives_dns_failures_and_changes() {
    let single = SingleNode::start();
    let live = single.subnet.host(1);
    let dns_ip = single.subnet.host(DNS_HOST);
    let mut worker = worker(&single, dns_ip, "longshore://cluster.test;transport=wss");
    worker.start(&[]);
    worker.wait_log(&["not connected to the cluster", "DNS does not answer"]);
    // The DNS server starts, but returns an address on which nothing listens.
    let dns = Dns::serve(dns_ip, &format!("@ IN A {}\n", single.subnet.host(77)));
    worker.wait_log(&["not connected to the cluster", "cannot connect to wss://"]);
    drop(dns);
    let _dns = Dns::serve(dns_ip, &format!("@ IN A {live}\n"));
    wait_worker_ready(&single);
}

#[test]
fn dns_can_turn_encryption_on_but_not_off() {
    let single = SingleNode::start();
    let (live, dns_ip) = (single.subnet.host(1), single.subnet.host(DNS_HOST));
    let serve = |service: &str, port: u16| {
        let naptr = format!("@ IN NAPTR 1 1 \"s\" \"{service}\" \"\" _any.cluster.test.");
        Dns::serve(dns_ip, &format!("{naptr}\n_any IN SRV 1 1 {port} live.cluster.test.\nlive IN A {live}\n"))
    };
    let wait_unencrypted = |count: u64| {
        wait_for("the count of unencrypted workers", || {
            let status = single.cli().get("/v1/problems")?;
            let is_counted = status["workers"]["ready"] == 1 && status["unencrypted_workers"] == count;
            if is_counted { Ok(()) } else { Err(status.to_string()) }
        });
    };
    let mut worker = worker(&single, dns_ip, "longshore://cluster.test");
    for (service, port, unencrypted) in [("LS+D2T", TCP_PORT, 1), ("LSS+D2W", WSS_PORT, 0)] {
        let _dns = serve(service, port);
        worker.start(&[]);
        wait_unencrypted(unencrypted);
        crate::harness::workers::wait_responsive(&single, "worker-1");
        worker.terminate();
    }
    let _dns = serve("LS+D2T", TCP_PORT);
    worker.start(&[]);
    worker.wait_log(&["DNS offers only unencrypted transports"]);
}

#[test]
fn a_node_that_dials_itself_logs_no_warning() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.start_controls();
    for control in &cluster.controls {
        let log = control.log();
        assert!(!log.contains("this node's own") && !log.contains("handshake rejected"), "{log}");
    }
}

#[test]
fn discover_explains_every_dns_record() {
    let single = SingleNode::start();
    let dns_ip = single.subnet.host(DNS_HOST);
    let _dns = Dns::serve(
        dns_ip,
        "@ 60 IN NAPTR 10 10 \"s\" \"LSS+D2W\" \"\" _longshore._wss.cluster.test.
@ 60 IN NAPTR 10 20 \"s\" \"SIP+D2U\" \"\" _sip._udp.cluster.test.
_longshore._wss 30 IN SRV 10 10 8143 a.cluster.test.
_longshore._wss 30 IN SRV 20 0 8143 b.cluster.test.
_longshore._wss 30 IN SRV 30 0 0 .
a 20 IN A 127.0.0.1
a 20 IN AAAA ::1
b 20 IN CNAME c
c 10 IN A 127.0.0.2
",
    );
    let cli = Cli::new("http://127.0.0.1:9");
    let dns = format!("{dns_ip}:5353");
    let arguments = ["discover", "longshore://cluster.test", "--dns", &dns];
    let text = cli.text(&arguments);
    println!("{text}");
    let lines: Vec<&str> = text.lines().collect();
    for (expected, description) in [
        (&["NAPTR cluster.test", "LSS+D2W", "60 s", "wss, by SRV"][..], "a used record and its transport"),
        (&["SIP+D2U", "skipped: not a Longshore service"], "a skipped record and the reason"),
        (
            &["SRV _longshore._wss.cluster.test", "10 10 8143 a.cluster.test", "30 s", "lowest priority first"],
            "the ordering rule",
        ),
        (&["30 0 0 .", "the service is not available"], "a target of ."),
        (&["A b.cluster.test", "alias of c.cluster.test"], "aliases"),
        (&["none: no such record", "1 s"], "a missing record and its TTL"),
        (
            &["1 ", "wss://[::1]:8143/longshore (a.cluster.test)", "NAPTR 10 10 > SRV 10 10 > AAAA"],
            "the first endpoint",
        ),
        (&["3 ", "wss://127.0.0.2:8143/longshore (b.cluster.test)", "SRV 20 0 > A"], "the last endpoint"),
        (&["3 endpoints; nodes try them in this order"], "the advice"),
    ] {
        assert!(
            lines.iter().any(|line| expected.iter().all(|part| line.contains(part))),
            "{description}: {expected:?}\n{text}"
        );
    }
    assert!(!text.contains("Some(") && !text.contains('{'), "the output should contain no debug formatting: {text}");
    let json = cli.json(&arguments);
    assert_eq!(json["endpoints"].as_array().unwrap().len(), 3);
    assert_eq!(
        (&json["steps"][0]["ttl_s"], &json["ttl_s"]),
        (&Value::from(60), &Value::from(1)),
        "a missing record's TTL should also limit the overall TTL"
    );
    assert_eq!(json["steps"][0]["records"][1]["skipped"], true);

    let nowhere = cli.run(&["discover", "longshore://nowhere.cluster.test", "--dns", &dns]);
    assert_eq!(nowhere.status.code(), Some(3));
    assert!(
        String::from_utf8_lossy(&nowhere.stdout).contains("no such name"),
        "the steps should be printed on failure too"
    );
    assert!(stderr(&nowhere).contains("no address found"), "{}", stderr(&nowhere));
    let silent = cli.run(&["discover", "longshore://cluster.test", "--dns", "127.0.0.1:9"]);
    assert_eq!(silent.status.code(), Some(6));
}

/// Runs `doctor` with a configuration file. Returns its exit code, and its stdout followed by its stderr.
fn doctor(config: &std::path::Path, extra_args: &[&str]) -> (i32, String) {
    let output = Command::new(BINARY).args(["doctor", "-c"]).arg(config).args(extra_args).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output))
}

#[test]
fn doctor_reports_the_result_of_every_address() {
    let single = SingleNode::start();
    let ip = single.subnet.host(1);
    let secret = single.dir.path().join("made/worker.secret");
    let wrong = single.dir.path().join("wrong.secret");
    std::fs::write(&wrong, "a secret that is not the cluster's").unwrap();
    let config = |name: &str, uris: &[String], secret: &std::path::Path| {
        let file = single.dir.path().join(name);
        let text = format!(
            "[node]\nname = \"w\"\nroles = [\"worker\"]\ndata_dir = \"{}\"\n[cluster]\nname = \"test\"\ndiscovery = {uris:?}\n[auth]\nsecret_file = \"{}\"\n",
            single.dir.path().join("w").display(),
            secret.display()
        );
        std::fs::write(&file, text).unwrap();
        file
    };
    let good = format!("longshore://{ip}:{WSS_PORT};transport=wss");
    let all = config(
        "all.toml",
        &[good.clone(), format!("longshore://{ip}:1;transport=tls"), format!("{good};path=/x")],
        &secret,
    );
    let (code, text) = doctor(&all, &[]);
    println!("{text}");
    assert_eq!(code, 0, "{text}");
    for parts in [
        &["TCP", "ok"][..],
        &["TLS", "ok", "TLS 1.3, certificate", "valid until", "tls_verify=binding"],
        &["WebSocket", "ok", "HTTP 101 at /longshore"],
        &["proof", "ok", "control node", "protocol"],
        &["TCP", "FAILED", "refused"],
        &["WebSocket", "FAILED", "HTTP 404"],
        &["OK: 1 endpoint accepted this node. 2 endpoints failed", ";path="],
    ] {
        assert!(text.lines().any(|line| parts.iter().all(|part| line.contains(part))), "{parts:?}\n{text}");
    }
    let (_, json) = doctor(&all, &["-o", "json"]);
    let json: Value = serde_json::from_str(&json).unwrap();
    let stages = json["uris"][0]["candidates"][0]["stages"].as_array().unwrap();
    assert_eq!(
        stages.iter().map(|stage| stage["stage"].as_str().unwrap()).collect::<Vec<_>>(),
        ["TCP", "TLS", "WebSocket", "proof"]
    );
    assert!(stages.iter().all(|stage| stage["ok"] == true && stage["ms"].as_f64().unwrap() > 0.0), "{stages:?}");
    assert_eq!(json["uris"][1]["candidates"][0]["lets_in"], false);

    let (code, text) = doctor(&config("wrong.toml", &[good], &wrong), &[]);
    println!("{text}");
    assert_eq!(code, 6);
    assert!(text.contains("This node cannot join. The secret is wrong: compare auth.secret_file"), "{text}");
    assert!(text.contains("may be intercepting TLS"), "the advice should mention TLS interception: {text}");
    assert!(!text.contains("a secret that is not"), "the secret must not be printed: {text}");
    // Running `doctor` does not register the node.
    assert!(!single.is_registered("w"));
}
