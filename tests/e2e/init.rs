//! The files of `longshore init --control` make a cluster of three control nodes, without any change.

use crate::harness::guides::Machine;
use crate::harness::process::stderr;

const HOSTS: [&str; 3] = ["127.0.0.2", "127.0.0.3", "127.0.0.4"];

#[test]
fn three_control_nodes_run_from_unchanged_files_and_serve_the_api_over_tls() {
    let Some(mut machine) = Machine::new() else { return };
    let hosts = HOSTS.join(",");
    let steps = machine.retry(&format!("longshore init prod --cluster prod --iterations 4096 --control {hosts}"));
    // A node must need nothing outside its own directory.
    machine.retry("mv prod/control-1 prod/control-2 prod/control-3 .");

    // A token cannot be created twice, so do it while no election can interrupt it.
    machine.start("longshore run -c control-1/control.toml --bootstrap");
    machine.retry("longshore cluster status | grep 'quorum *yes'");
    let join = machine.retry("longshore token create site --scope join");
    machine.retry("longshore token create admin --scope admin > admin.token");
    machine.start("longshore run -c control-2/control.toml");
    machine.start("longshore run -c control-3/control.toml");

    let add_context = steps.lines().find(|line| line.contains(" context add ")).unwrap();
    machine.retry(add_context);
    machine.retry("longshore --context prod cluster status | grep 'voters *3 of 3'");
    let run_worker = machine.retry(&format!("{join} --dir worker --name shop"));
    machine.start(&run_worker);
    for host in HOSTS {
        let api = format!("--api https://{host}:8138 --token-file admin.token");
        machine.retry(&format!("longshore context add one --replace --ca-file prod/ca.pem {api}"));
        machine.retry("longshore --context one node list --where state=ready | grep shop");
    }

    let untrusted = machine.run("longshore --api https://127.0.0.2:8138 --token-file admin.token node list");
    assert!(!untrusted.status.success() && stderr(&untrusted).contains("certificate"), "{untrusted:?}");
    let plain = machine.run("longshore --api http://127.0.0.2:8138 node list");
    assert!(!plain.status.success(), "{plain:?}");

    // The first node is not special once the cluster exists.
    machine.kill(0);
    machine.retry("longshore --context prod kv put price 4.20");
    machine.retry("longshore --context prod node list --where state=ready | grep shop");
}
