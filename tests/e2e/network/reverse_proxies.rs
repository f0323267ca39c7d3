//! Workers behind real nginx and HAProxy, with the configuration of docs/configuration.md.

use crate::harness::cluster::WSS_PORT as WSS;
use crate::harness::middleboxes::{Authority, Middlebox, forgetful, wait_silence_cut};
use crate::harness::process::{Process, wait_for};
use crate::harness::single::{Claim, Single, TCP_PORT};
use crate::harness::workers::{TIMERS, arrivals, control, doctor, worker, works};
use longshore_testkit::{program, skip};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The port on which the proxy terminates TLS. The docs use 443, which needs privileges.
const EDGE: u16 = 4443;
/// The host number of the load balancer, on the control node's subnet.
const BOX: u8 = 10;
/// The proxies' idle timeout. The docs use 60s.
const SILENCE: &str = "3s";

/// Returns the code block in `language` from the docs, with the test's addresses and files replacing the examples.
fn documented(language: &str, single: &Single) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/configuration.md");
    let text = std::fs::read_to_string(path).unwrap();
    let block = text.split(&format!("```{language}\n")).nth(1).and_then(|rest| rest.split("```").next());
    let mut block = block.expect("the docs should contain a configuration").to_owned();
    let folder = single.dir.path().display().to_string();
    let node = single.subnet.host(1).to_string();
    let edge = single.subnet.host(BOX).to_string();
    for (example, ours) in [
        ("192.0.2.10:443", format!("{edge}:{EDGE}")),
        ("192.0.2.10", edge),
        ("10.0.0.1", node),
        ("/etc/longshore", folder),
        ("60s", SILENCE.to_owned()),
    ] {
        assert!(block.contains(example), "{example} is missing in the documented {language}");
        block = block.replace(example, &ours);
    }
    block
}

/// A cluster behind one proxy.
struct Between {
    single: Single,
    edge: IpAddr,
}

impl Between {
    fn new() -> Self {
        let single = control();
        let edge = single.subnet.host(BOX);
        let authority = Authority::new();
        authority.write(&single.dir.path().join("ca.pem"));
        authority.issue(&edge.to_string(), &single.dir.path().join("edge"));
        Self { single, edge }
    }

    fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.single.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    fn start(&self, program: PathBuf, arguments: &[&str]) -> Middlebox {
        let doors = [EDGE, 8139, WSS].map(|port| SocketAddr::new(self.edge, port));
        Middlebox::start(program, arguments, self.single.dir.path().join("box.log"), &doors)
    }

    fn worker(&self, name: &str, port: u16, options: &str) -> Process {
        let uri = format!("longshore://{}:{port};{options}", self.edge);
        let ca = self.single.dir.path().join("ca.pem");
        worker(&self.single, name, &uri, &format!("[tls]\nca_file = \"{}\"\n", ca.display()))
    }

    /// Runs the checks that must pass behind every proxy.
    fn check(&self, mut middlebox: Middlebox) {
        let single = &self.single;
        let mut workers = vec![
            // The proxy terminates TLS: the worker verifies its certificate, and it forwards plain WebSocket.
            self.worker("ended", EDGE, "transport=wss;tls_verify=ca"),
            // TLS passes through, so channel binding authenticates the control node itself.
            self.worker("passed-wss", WSS, "transport=wss"),
            self.worker("passed-tls", 8139, "transport=tls"),
        ];
        for worker in &mut workers {
            worker.start(&[]);
        }
        for worker in &workers {
            works(single, &worker.name);
        }

        let (let_in, text) = doctor(&self.worker("unbound", EDGE, "transport=wss;tls_verify=binding"));
        assert!(
            !let_in && text.contains("balancer"),
            "channel binding should fail through a TLS-terminating proxy: {text}"
        );
        let (let_in, text) = doctor(&self.worker("astray", EDGE, "transport=wss;path=/other;tls_verify=ca"));
        assert!(!let_in && text.contains("HTTP 404") && text.contains("path"), "{text}");

        for _ in 0..2 {
            wait_silence_cut(SocketAddr::new(self.edge, 8139));
        }
        for worker in &workers {
            assert_eq!(arrivals(worker), 1, "pings should keep the idle session of {} open", worker.name);
        }

        middlebox.restart();
        for worker in &workers {
            wait_for(&format!("{} to reconnect", worker.name), || {
                if arrivals(worker) > 1 { Ok(()) } else { Err(worker.log()) }
            });
            works(single, &worker.name);
        }
    }
}

/// A firewall that drops idle connections repeatedly breaks a session with rare pings, but not one with frequent pings.
#[test]
fn pings_keep_a_session_alive_through_a_firewall() {
    const FORGETS: Duration = Duration::from_secs(2);
    const RARE: &str = "[timers]\nping_every = \"60s\"\nsession_lost_after = \"90s\"\n";
    let start = |timers: &'static str| {
        let single = Single::start_with(|_, _| timers.to_owned());
        let firewall = SocketAddr::new(single.subnet.host(BOX), TCP_PORT);
        forgetful(firewall, SocketAddr::new(single.subnet.host(1), TCP_PORT), FORGETS);
        let secret = single.dir.path().join("made/worker.secret");
        let claim = Claim { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
        let mut worker = single.peer("worker-1", claim, &format!("longshore://{firewall};transport=tcp"));
        let file = single.dir.path().join("worker-1.toml");
        let config = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, format!("{config}{timers}")).unwrap();
        worker.start(&[]);
        works(&single, "worker-1");
        (worker, single)
    };
    let (silent, _first_cluster) = start(RARE);
    let (lively, _second_cluster) = start(TIMERS);
    wait_for("the firewall to disconnect the silent worker twice", || {
        if arrivals(&silent) > 2 { Ok(()) } else { Err(silent.log()) }
    });
    assert_eq!(arrivals(&lively), 1, "{}", lively.log());
}

#[test]
fn a_worker_connects_through_nginx() {
    let Some(program) = program("nginx") else { return };
    if !std::path::Path::new("/usr/share/nginx/modules/ngx_stream_module.so").exists() {
        return skip("nginx has no stream module (Debian: libnginx-mod-stream)");
    }
    let between = Between::new();
    let folder = between.single.dir.path();
    let config = documented("nginx", &between.single);
    let temp_paths: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {}/nginx-{kind};\n", folder.display()))
        .concat();
    let config = config.replace("http {", &format!("http {{\naccess_log off;\n{temp_paths}"));
    let preamble = format!("daemon off;\nmaster_process off;\npid {}/nginx.pid;\n", folder.display());
    let file = between.file("nginx.conf", &format!("{preamble}{config}"));
    let errors = folder.join("nginx.err");
    let arguments = ["-e", errors.to_str().unwrap(), "-c", file.to_str().unwrap()];
    between.check(between.start(program, &arguments));
}

#[test]
fn a_worker_connects_through_haproxy() {
    let Some(program) = program("haproxy") else { return };
    let between = Between::new();
    let file = between.file("haproxy.cfg", &documented("haproxy", &between.single));
    between.check(between.start(program, &["-db", "-f", file.to_str().unwrap()]));
}

#[test]
fn a_tls_terminating_proxy_is_detected() {
    let Some(program) = program("haproxy") else { return };
    let between = Between::new();
    let edge = between.edge;
    let node = between.single.subnet.host(1);
    let both = between.single.dir.path().join("edge.both.pem");
    // The proxy presents a certificate from its own CA, and opens a separate TLS connection to the control node.
    let config = format!(
        "defaults\n  mode tcp\n  timeout connect 5s\n  timeout client 60s\n  timeout server 60s\nlisten tls\n  bind {edge}:{EDGE} ssl crt {both}\n  server s {node}:8139 ssl verify none\n",
        both = both.display()
    );
    let file = between.file("haproxy.cfg", &config);
    let doors = [SocketAddr::new(edge, EDGE)];
    let log = between.single.dir.path().join("box.log");
    let _proxy = Middlebox::start(program, &["-db", "-f", file.to_str().unwrap()], log, &doors);
    let (let_in, text) = doctor(&between.worker("bound", EDGE, "transport=tls"));
    assert!(!let_in && text.contains("opens their TLS"), "{text}");
    let mut trusting = between.worker("trusting", EDGE, "transport=tls;tls_verify=ca");
    trusting.start(&[]);
    works(&between.single, "trusting");
}
