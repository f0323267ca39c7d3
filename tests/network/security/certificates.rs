//! Certificates: reloading, verification by the system store, and old TLS versions.

use crate::harness::middleboxes::{Middlebox, TestCa};
use crate::harness::process::{Process, wait_for};
use crate::harness::single::SingleNode;
use crate::harness::workers::{connection_count, doctor, wait_responsive, worker};
use longshore_testkit::find_executable;
use rustix::process::Signal;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Starts a control node with a certificate that `authority` issued for its address.
fn start_with_certificate(authority: &TestCa) -> SingleNode {
    SingleNode::start_with(|dir, ip| {
        authority.issue(&ip.to_string(), &dir.join("node"));
        authority.write(&dir.join("ca.pem"));
        let cert = dir.join("node.pem");
        let key = dir.join("node.key");
        format!("[tls]\ncert_file = \"{}\"\nkey_file = \"{}\"\n", cert.display(), key.display())
    })
}

/// Returns the control node's WSS URI with `tls_verify` set to `verify`.
fn uri(single: &SingleNode, verify: &str) -> String {
    format!("longshore://{}:8143;transport=wss;tls_verify={verify}", single.subnet.host(1))
}

/// Configures a worker that verifies the control node against the CA file `authority`.
fn worker_trusting(single: &SingleNode, name: &str, authority: &Path) -> Process {
    worker(single, name, &uri(single, "ca"), &format!("[tls]\nca_file = \"{}\"\n", authority.display()))
}

#[test]
fn a_running_node_reloads_its_certificate() {
    let first = TestCa::new();
    let second = TestCa::new();
    let third = TestCa::new();
    let single = start_with_certificate(&first);
    let dir = single.dir.path();
    let ip = single.subnet.host(1).to_string();
    let file = |name: &str| dir.join(name);
    second.write(&file("second.pem"));
    third.write(&file("third.pem"));
    let mut connected = worker_trusting(&single, "standing", &file("ca.pem"));
    connected.start(&[]);
    wait_responsive(&single, "standing");

    // An invalid certificate file is logged and otherwise ignored.
    std::fs::write(file("node.pem"), "no certificate\n").unwrap();
    single.control.signal(Signal::HUP);
    let line = single.control.wait_log(&["reload failed", "node.pem"]);
    assert!(line.contains("ERROR"), "{line}");
    let (accepted, text) = doctor(&worker_trusting(&single, "meanwhile", &file("ca.pem")));
    assert!(accepted, "the old certificate should still be served: {text}");
    let diagnosis = single.control.command(&["doctor", "-o", "json"]);
    let report =
        [diagnosis.stdout, diagnosis.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    assert!(report.contains("node.pem"), "doctor should also name the file: {report}");

    second.issue(&ip, &file("node"));
    single.control.signal(Signal::HUP);
    let newcomer = worker_trusting(&single, "newcomer", &file("second.pem"));
    wait_for("the new certificate", || {
        let (accepted, text) = doctor(&newcomer);
        if accepted { Ok(()) } else { Err(text) }
    });
    let (accepted, text) = doctor(&worker_trusting(&single, "late", &file("ca.pem")));
    assert!(!accepted && text.contains("not signed by any CA in tls.ca_file"), "{text}");

    // A changed file is also reloaded without a signal.
    third.issue(&ip, &file("node"));
    let newest = worker_trusting(&single, "newest", &file("third.pem"));
    wait_for("the newest certificate", || {
        let (accepted, text) = doctor(&newest);
        if accepted { Ok(()) } else { Err(text) }
    });
    wait_responsive(&single, "standing");
    assert_eq!(connection_count(&connected), 1, "the session should survive all reloads");

    // A worker reloads its trusted CAs in the same way.
    std::fs::copy(file("third.pem"), file("ca.pem")).unwrap();
    connected.signal(Signal::HUP);
    connected.wait_log(&["trusted certificates", "reloaded"]);
}

#[test]
fn a_certificate_is_verified_by_the_system_store() {
    let authority = TestCa::new();
    let single = start_with_certificate(&authority);
    let store = single.dir.path().join("ca.pem");
    let node = |name: &str| worker(&single, name, &uri(&single, "system"), "");
    let (accepted, text) = doctor(&node("known").with_env("SSL_CERT_FILE", store.to_str().unwrap()));
    assert!(accepted, "{text}");
    let other = single.dir.path().join("other.pem");
    TestCa::new().write(&other);
    let (accepted, text) = doctor(&node("unknown").with_env("SSL_CERT_FILE", other.to_str().unwrap()));
    assert!(!accepted && text.contains("system's trust store") && text.contains("tls.ca_file"), "{text}");
}

#[test]
fn a_running_worker_trusts_a_root_that_its_system_store_has_gained() {
    let mut single = start_with_certificate(&TestCa::new());
    let store = single.dir.path().join("ca.pem");
    let mut shop =
        worker(&single, "shop", &uri(&single, "system"), "").with_env("SSL_CERT_FILE", store.to_str().unwrap());
    shop.start(&[]);
    wait_responsive(&single, "shop");
    let next = TestCa::new();
    next.write(&store);
    single.control.kill();
    next.issue(&single.subnet.host(1).to_string(), &single.dir.path().join("node"));
    single.control.start(&[]);
    wait_responsive(&single, "shop");
}

#[test]
fn status_warns_of_any_certificate_in_the_chain() {
    let single = start_with_certificate(&TestCa::new());
    let mut issuer = rcgen::CertificateParams::new(Vec::new()).unwrap();
    issuer.not_after = rcgen::date_time_ymd(2020, 1, 2);
    let issuer = issuer.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    let chain = single.dir.path().join("node.pem");
    std::fs::write(&chain, std::fs::read_to_string(&chain).unwrap() + &issuer.pem()).unwrap();
    single.control.signal(Signal::HUP);
    wait_for("the problem", || {
        let status = single.cli().get("/v1/problems")?.to_string();
        if status.contains("certificate_expiring") && status.contains("2020-01-02") { Ok(()) } else { Err(status) }
    });
}

/// Writes an OpenSSL configuration that applies `settings` to a TLS server or client, and returns its path.
fn openssl_conf(dir: &Path, settings: &str) -> PathBuf {
    let path = dir.join(format!("{:x}.cnf", settings.len()));
    let text = format!(
        "openssl_conf = start\n[start]\nssl_conf = ssl\n[ssl]\nsystem_default = how\n[how]\nCipherString = ALL:@SECLEVEL=0\n{settings}\n"
    );
    std::fs::write(&path, text).unwrap();
    path
}

/// OpenSSL settings for TLS 1.2 without the extended master secret.
const NO_EMS: &str = "MaxProtocol = TLSv1.2\nOptions = -ExtendedMasterSecret";

#[test]
fn dialer_rejects_old_tls_versions() {
    let Some(openssl) = find_executable("openssl") else { return };
    let authority = TestCa::new();
    let single = start_with_certificate(&authority);
    let dir = single.dir.path();
    let cases = [
        ("old", 30, "MinProtocol = TLSv1\nMaxProtocol = TLSv1.1", "TLS 1.1 or older"),
        ("unbound", 31, NO_EMS, "extended master secret"),
    ];
    for (name, host, settings, expected_error) in cases {
        let address = SocketAddr::new(single.subnet.host(host), 8139);
        let conf = openssl_conf(dir, settings);
        let pem = dir.join("node.pem");
        let key = dir.join("node.key");
        let accept = address.to_string();
        let environment = format!("OPENSSL_CONF={}", conf.display());
        let server = [
            &environment,
            openssl.to_str().unwrap(),
            "s_server",
            "-quiet",
            "-accept",
            &accept,
            "-cert",
            pem.to_str().unwrap(),
            "-key",
            key.to_str().unwrap(),
        ];
        let _server = Middlebox::start("/usr/bin/env".into(), &server, dir.join("openssl.log"), &[address]);
        let (accepted, text) = doctor(&worker(&single, name, &format!("longshore://{address};transport=tls"), ""));
        assert!(!accepted && text.contains(expected_error), "{text}");
    }
}

#[test]
fn listener_rejects_old_tls_versions() {
    let Some(openssl) = find_executable("openssl") else { return };
    let single = start_with_certificate(&TestCa::new());
    let address = SocketAddr::new(single.subnet.host(1), 8143);
    let try_handshake = |settings: &str| {
        let mut client = Command::new(&openssl)
            .args(["s_client", "-connect", &address.to_string()])
            .env("OPENSSL_CONF", openssl_conf(single.dir.path(), settings))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        drop(client.stdin.take().unwrap().write_all(b"Q\n"));
        let output = client.wait_with_output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        // After a failed handshake, OpenSSL prints `New, (NONE)`.
        let succeeded = text.lines().any(|line| line.starts_with("New, TLSv1"));
        (succeeded, text)
    };
    for settings in ["MaxProtocol = TLSv1.2", "MinProtocol = TLSv1.3"] {
        let (succeeded, text) = try_handshake(settings);
        assert!(succeeded, "{settings}: {text}");
    }
    for settings in ["MinProtocol = TLSv1\nMaxProtocol = TLSv1.1", NO_EMS] {
        let (succeeded, text) = try_handshake(settings);
        assert!(!succeeded, "{settings}: {text}");
    }
}
