//! What commands report about flows and drains, on a machine with both roles and a second worker.

use crate::harness::apps;
use crate::harness::process::{Cli, Process, stderr, wait_for};
use crate::harness::single::{PeerIdentity, SingleNode};
use serde_json::{Value, json};
use std::fs;

/// The name that the control node shares with the worker on its machine.
const DUAL_ROLE_NODE: &str = "control-1";
const PRINT_ARGS_SCRIPT: &str = "#!/bin/sh\necho \"$LONGSHORE_ARGS\"\nexec sleep 600\n";

#[test]
fn commands_report_what_runs_and_what_does_not() {
    let single = SingleNode::start();
    let cli = single.cli();
    // A worker on the control node's machine, as with the package's two systemd services. Its secret has a BOM and
    // CRLF, as if saved with Notepad.
    let secret = single.dir.path().join("pasted.secret");
    fs::write(&secret, format!("\u{feff}{} \r\n", single.secret("worker.secret"))).unwrap();
    let identity = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let mut colocated =
        single.peer("beside", identity, &single.wss_uri()).with_env("LONGSHORE_NODE__NAME", DUAL_ROLE_NODE);
    let mut edge =
        single.peer("edge", identity, &single.wss_uri()).with_env("LONGSHORE_NODE__LABELS", "fw=4.20, ram=008");
    colocated.start(&[]);
    edge.start(&[]);
    wait_nodes(&cli, "role=worker && state=ready", 2);

    a_machine_with_both_roles_has_one_name(&cli);
    arguments_arrive_as_typed(&single);
    a_version_that_exits_is_not_rolled_out(&single);
    drains_name_the_stranded_flow(&single);
    a_start_names_offline_workers_and_a_bad_version(&cli, &mut edge);

    colocated.kill();
    wait_nodes(&cli, "state=not_connected", 2);
    assert!(run_expecting(&cli, &["node", "remove", DUAL_ROLE_NODE], 4).contains("short id"));
    assert_eq!(node_names(&cli, "name=control-1").len(), 2, "neither role may be removed while one is connected");
}

fn a_machine_with_both_roles_has_one_name(cli: &Cli) {
    assert!(cli.text(&["request", DUAL_ROLE_NODE, "echo", "ahoy"]).contains("ahoy"));
    assert_eq!(cli.json(&["node", "show", DUAL_ROLE_NODE])["other_role"]["role"], "control");
    cli.text(&["node", "label", DUAL_ROLE_NODE, "ram=32"]);
    assert_eq!(node_names(cli, "!(ram<16)"), [DUAL_ROLE_NODE, DUAL_ROLE_NODE]);
    assert_eq!(node_names(cli, "fw==4.20 && ram=008 && ram<16"), ["edge"]);
    let table = cli.text(&["node", "list"]);
    assert!(table.lines().count() == 3 && table.contains("control,worker") && !table.contains("also used"), "{table}");
    for role in ["control", "worker"] {
        let credential = cli.json(&["credential", "create", role, "--node", DUAL_ROLE_NODE, "--iterations", "4096"]);
        assert_eq!(credential["node_name"], DUAL_ROLE_NODE);
    }
}

/// Checks that the arguments of a flow reach its task as the operator typed them.
fn arguments_arrive_as_typed(single: &SingleNode) {
    let cli = single.cli();
    let dir = single.dir.path().join("till");
    apps::write(&dir, "till", PRINT_ARGS_SCRIPT);
    let manifest = fs::read_to_string(dir.join("app.toml")).unwrap();
    fs::write(dir.join("app.toml"), manifest + "args = { release = \"\", shop = \"\", count = 1 }\n").unwrap();
    cli.text(&["app", "deploy", dir.to_str().unwrap()]);
    assert!(run_expecting(&cli, &["flow", "start", "till", "--arg=count=89310410106543789301"], 2).contains("rounded"));
    cli.text(&[
        "flow",
        "start",
        "till",
        "--where=ram>=16",
        "--arg=release=4.20",
        "--arg=shop=12",
        "--arg=count=3",
        "--min-ready=3s",
        "--wait",
    ]);
    let expected = json!({"count": 3, "release": "4.20", "shop": "12"}).to_string();
    wait_for("the task to print its arguments", || {
        let log = cli.text(&["task", "logs", "till"]);
        if log.contains(&expected) { Ok(()) } else { Err(log) }
    });
}

fn a_version_that_exits_is_not_rolled_out(single: &SingleNode) {
    let cli = single.cli();
    let dir = single.dir.path().join("till");
    fs::write(dir.join("run.sh"), "#!/bin/sh\n").unwrap();
    // On the second attempt, the only task is already complete.
    for _ in 0..2 {
        let failure = run_expecting(&cli, &["app", "deploy", dir.to_str().unwrap(), "--upgrade"], 1);
        assert!(failure.contains("exited with code 0"), "{failure}");
    }
    cli.text(&["flow", "rollback", "till"]);
}

/// Checks that both drain commands warn about a flow that is left without a worker to run on.
fn drains_name_the_stranded_flow(single: &SingleNode) {
    let cli = single.cli();
    let socket = single.dir.path().join("beside/s/worker.sock");
    for drain in [["drain", "--socket", socket.to_str().unwrap()], ["node", "drain", DUAL_ROLE_NODE]] {
        cli.text(&["flow", "resume", "till", "--wait"]);
        let warning = run_expecting(&cli, &drain, 0);
        assert!(warning.contains("till is no longer running on any worker"), "{warning}");
        let node = cli.json(&["node", "show", DUAL_ROLE_NODE]);
        assert!(node["state"] == "stopped" && node["tasks"] == 0, "the drain must be committed: {node}");
        cli.text(&["node", "ready", DUAL_ROLE_NODE]);
    }
    cli.text(&["flow", "stop", "till", "--wait"]);
}

/// Checks that `flow start` and `flow show` report a disconnected worker and an app version that was rolled back.
fn a_start_names_offline_workers_and_a_bad_version(cli: &Cli, edge: &mut Process) {
    edge.kill();
    wait_nodes(cli, "state=not_connected", 1);
    assert!(
        run_expecting(cli, &["flow", "start", "till"], 4).contains("version 2 of till has failed or was rolled back")
    );
    let start = ["flow", "start", "till", "--force"];
    for command in [&["flow", "start", "till", "--dry-run"][..], &start, &["flow", "show", "till"]] {
        let text = run_expecting(cli, command, 0);
        assert!(text.contains("1 not connected: edge") && text.contains("version 2 of till was rolled back"), "{text}");
    }
    cli.text(&["flow", "stop", "till", "--wait"]);
}

/// Runs a command that must exit with `code`. Returns its stdout followed by its stderr.
fn run_expecting(cli: &Cli, arguments: &[&str], code: i32) -> String {
    let output = cli.run(arguments);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output)
}

/// Returns the names of the nodes that match `selector`.
fn node_names(cli: &Cli, selector: &str) -> Vec<Value> {
    let nodes = cli.json(&["node", "list", "--where", selector]);
    nodes.as_array().unwrap().iter().map(|node| node["name"].clone()).collect()
}

/// Waits until exactly `count` nodes match `selector`.
fn wait_nodes(cli: &Cli, selector: &str, count: usize) {
    wait_for(selector, || {
        let found = node_names(cli, selector);
        if found.len() == count { Ok(()) } else { Err(format!("{found:?}")) }
    });
}
