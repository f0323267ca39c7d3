//! The guides to moving a cluster, and to rebooting a fleet.

use crate::harness::guides::{Machine, code_blocks, find_command};
use crate::harness::process::MACHINE_SCRIPT;
use longshore_testkit::has_executables;
use std::fs;

#[test]
fn the_guide_to_moving_the_cluster_works_as_written() {
    if !has_executables(&["openssl"]) {
        return;
    }
    let Some(mut machine) = Machine::new() else { return };
    let hosts = |names: &str| fs::write(machine.dir.path().join("hosts"), format!("127.0.0.1 {names}\n")).unwrap();
    hosts("old.example.com new.example.com");
    machine.retry("mount --bind hosts /etc/hosts");
    let issue = |machine: &Machine, ca: &str, names: &str| {
        machine.retry(&format!(
            "openssl req -x509 -newkey ed25519 -nodes -subj /CN=c -CA {ca}-ca.pem -CAkey {ca}.key -addext basicConstraints=CA:FALSE \
             -addext subjectAltName={names} -keyout prod/node.key -out prod/node.pem"
        ));
    };
    for ca in ["old", "new"] {
        machine.retry(&format!(
            "openssl req -x509 -newkey ed25519 -nodes -subj /CN={ca} -keyout {ca}.key -out {ca}-ca.pem"
        ));
    }
    machine.retry("longshore init prod");
    issue(&machine, "old", "DNS:old.example.com");
    let control = "env LONGSHORE_TLS__CERT_FILE=node.pem LONGSHORE_TLS__KEY_FILE=node.key longshore run -c prod/control.toml --bootstrap";
    machine.start(
        "env LONGSHORE_CLUSTER__DISCOVERY='longshore://old.example.com:8143;transport=wss' LONGSHORE_TLS__VERIFY=ca \
         LONGSHORE_TLS__CA_FILE=../old-ca.pem LONGSHORE_TIMERS__RECONNECT_MAX=500ms longshore run -c prod/worker.toml",
    );
    machine.start(control);
    machine.retry("longshore node info worker-1");

    let blocks = code_blocks("topics/discovery.md#moving-the-cluster-to-a-new-address");
    machine.follow_blocks(&blocks[..1]);
    machine.kill(1);
    issue(&machine, "new", "DNS:old.example.com,DNS:new.example.com");
    machine.start(control);
    machine.follow_blocks(&blocks[1..]);
    machine.kill(1);
    issue(&machine, "new", "DNS:new.example.com");
    machine.start(control);
    machine.retry("longshore node show worker-1 | grep 'new.example.com.*overlay'");
}

#[test]
fn the_guide_to_rebooting_works_as_written() {
    if !has_executables(&["setpriv"]) {
        return;
    }
    let Some(mut machine) = Machine::new() else { return };
    machine.retry("longshore init prod");
    machine.start("longshore run -c prod/control.toml --bootstrap");
    machine.start(&format!("{MACHINE_SCRIPT} machines/ulm longshore run -c prod/worker.toml"));
    machine.retry("longshore node label worker-1 site=ulm");
    machine.retry("touch machines/ulm/run/reboot-required");
    machine.follow_guide("guides/changing-a-fleet.md#patching-and-rebooting");
    machine.retry("grep -c 'down ulm' machines/power.log | grep -x 1");
    let weekly = find_command("guides/changing-a-fleet.md#patching-and-rebooting", "longshore node reboot --all");
    assert!(weekly.contains("--if-required"), "{weekly}");
    machine.retry("longshore queue list | grep 'node reboot --window'");
}
