//! Runs the tests in tests/clients: the Python and JavaScript clients, and `examples/dispatcher`.

use crate::harness::process::{BINARY, stderr};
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
fn the_dispatcher_example_loses_no_job_when_nodes_are_killed() {
    run("test_dispatcher");
}
