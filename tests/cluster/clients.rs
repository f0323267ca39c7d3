//! The Python and JavaScript clients, `longshore map`, and the examples that use them. Most tests are in
//! tests/clients.

use crate::harness::apps::{copy_example, wait_logs};
use crate::harness::compose::Fleet;
use crate::harness::process::{BINARY, stderr, wait_for};
use longshore_testkit::has_executables;
use std::path::Path;
use std::process::Command;

/// Runs a module or class of Python tests against the current binary, and asserts that it passes.
fn run(tests: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::new("python3")
        .args(["-B", "-m", "unittest", tests])
        .current_dir(root.join("tests/clients"))
        .env("PYTHONPATH", root.join("tests/compat"))
        .env("LONGSHORE_NEW", BINARY)
        .env_remove("PYTHONOPTIMIZE")
        .output()
        .expect("python3 is installed");
    assert!(output.status.success(), "{}", stderr(&output));
}

#[test]
fn the_python_client_passes_the_suite() {
    run("test_clients.Python");
}

#[test]
fn the_javascript_client_passes_the_suite() {
    if has_executables(&["node"]) {
        run("test_clients.JavaScript");
    }
}

#[test]
fn the_clients_install_from_a_package_and_from_git() {
    if has_executables(&["git", "node", "npm"]) {
        run("test_packages");
    }
}

#[test]
fn the_dispatcher_example_loses_no_event_when_a_control_node_is_killed() {
    run("test_dispatcher");
}

#[test]
fn map_hands_out_files_and_lines() {
    run("test_map.Commands");
}

#[test]
fn map_and_its_examples_survive_killed_nodes() {
    run("test_map.Failures");
}

#[test]
fn the_compose_example_sells_through_a_restart_of_the_worker() {
    if !has_executables(&["curl", "node"]) {
        return;
    }
    let Some(mut fleet) = Fleet::start() else { return };
    // The service runs this machine's Node.js, with the dynamic loader that comes with curl.
    fleet.engine.import("node:26-alpine", &["curl"]);
    let app = copy_example("compose-till", fleet.engine.dir.path());
    std::fs::write(app.join("compose.override.yaml"), "services: {till: {volumes: ['/usr:/usr:ro']}}").unwrap();
    fleet.cli.text(&["topic", "create", "sales"]);
    fleet.cli.text(&["kv", "put", "apps/compose-till/prices/tea", "3"]);
    fleet.engine.shell(&format!("'{BINARY}' --api {} app deploy examples/compose-till", fleet.cli.api));
    fleet.cli.text(&["flow", "start", "compose-till", "--wait"]);
    wait_logs(&fleet.cli, &["compose-till"], "the till is open");

    let sell = "curl -sS -X POST http://127.0.0.1/tea";
    assert_eq!(fleet.exec("till", sell), "sold tea for 3");
    let till = fleet.process("till");
    fleet.worker.kill();
    fleet.worker.start(&[]);
    assert_eq!(fleet.exec("till", sell), "sold tea for 3");
    wait_for("both sales", || {
        let sales = fleet.cli.text(&["topic", "read", "sales"]);
        if sales.matches("tea").count() == 2 { Ok(()) } else { Err(sales) }
    });
    assert_eq!(fleet.process("till"), till);
}
