//! Flows from an operator's view: plans, completion, pauses, upgrades, partitions. `LONGSHORE_FULL=1` runs the full
//! sizes.

mod apply;
mod data;
mod data_transfer;
mod health;
mod leases;
mod lists;
mod log_growth;
mod partitions;
mod placement;
mod reports;
mod rollout;
mod schedules;
mod shop;
mod site;
mod update;

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{Cli, stderr, wait_for};
use serde_json::Value;
use std::fs;

/// Helper functions for a test app in Python. The app exits when its data directory is removed.
const PYTHON_PRELUDE: &str = r#"#!/usr/bin/env python3
import http.client, json, os, signal, socket, threading, time
def call(method, path, body=None, headers={}):
    connection = http.client.HTTPConnection("app")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect(os.environ["LONGSHORE_SOCKET"])
    connection.request(method, path, body, headers)
    return connection.getresponse()
def repeat(step):
    while os.path.exists(os.environ["LONGSHORE_DATA"]):
        try: step()
        except (OSError, http.client.HTTPException): time.sleep(0.5)
    os._exit(0)
"#;

/// A task script that exits with code 0 as soon as its worker starts draining. That exit must not mark the task as
/// complete.
const EXIT_ON_DRAIN_SCRIPT: &str = r#"trap 'exit 0' USR1
curl -sN --unix-socket "$LONGSHORE_SOCKET" http://app/v1/status | { grep -q stopping; kill -USR1 $$; } &
wait"#;

/// Writes an app, replacing its previous version, with `extra_manifest` appended to its flow. Returns its directory.
fn write_app(cluster: &Cluster, app: &str, script: &str, extra_manifest: &str) -> String {
    let dir = cluster.dir.path().join(format!("app-{app}"));
    drop(fs::remove_dir_all(&dir));
    apps::write(&dir, app, script);
    let manifest = dir.join("app.toml");
    fs::write(&manifest, fs::read_to_string(&manifest).unwrap() + extra_manifest).unwrap();
    dir.to_str().unwrap().to_owned()
}

/// Runs a command line that must exit with `code`. Returns its stdout followed by its stderr.
fn run(cli: &Cli, line: &str, code: i32) -> String {
    let output = cli.run(&["--timeout", "90s"].into_iter().chain(line.split(' ')).collect::<Vec<_>>());
    let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), stderr(&output));
    println!("$ longshore {line}\n{text}");
    assert_eq!(output.status.code(), Some(code), "{line}");
    text
}

/// Returns the `tasks` array from an instance's JSON.
fn tasks(instance: &Value) -> &[Value] {
    instance["tasks"].as_array().unwrap()
}

/// Returns the instance's JSON if it satisfies `predicate`, and otherwise an error that contains the JSON.
fn check_instance(cli: &Cli, name: &str, predicate: impl Fn(&Value) -> bool) -> Result<Value, String> {
    let instance = cli.get(&format!("/v1/instances/{name}"))?;
    if predicate(&instance) { Ok(instance) } else { Err(format!("{instance:#}")) }
}

#[test]
fn flows_are_planned_paused_restarted_and_stopped() {
    let cluster = Cluster::start(2, Reachability::All);
    let cli = cluster.cli(1);
    for (app, script) in [("idle", EXIT_ON_DRAIN_SCRIPT), ("job", "true"), ("bad", "exit 3")] {
        let extra_manifest = if app == "bad" { "ready = \"socket\"\nrestart.policy = \"never\"\n" } else { "" };
        cli.text(&["app", "deploy", &write_app(&cluster, app, &format!("#!/bin/sh\n{script}\n"), extra_manifest)]);
    }
    let wait_state = |name: &str, state: &str| {
        let has_state = |flow: &Value| tasks(flow).len() == 1 && flow["tasks"][0]["state"] == state;
        wait_for(state, || check_instance(&cli, name, has_state))["tasks"][0].clone()
    };
    let plan = run(&cli, "flow start idle --on 3 --dry-run", 0);
    assert!(plan.contains("worker-2") && plan.contains("pending: 1 task: no worker fits"));
    run(&cli, "flow show idle", 3);
    assert!(run(&cli, "flow start bad --wait", 1).contains("code 3"));

    assert!(run(&cli, "flow start idle --on one --paused --wait", 0).contains("--when-lost wait"));
    wait_state("idle", "paused");
    run(&cli, "flow resume idle --wait", 0);
    run(&cli, "flow pause idle --wait", 0);
    run(&cli, "flow stop idle", 0);
    run(&cli, "flow start idle --on one --wait", 0);
    let first = wait_state("idle", "running");
    let task = first["task"].as_str().unwrap();
    run(&cli, &format!("task stop {task}"), 0);
    wait_state("idle", "stopped");
    run(&cli, &format!("task restart {task}"), 0);
    assert!(wait_state("idle", "running")["lease"].as_u64() > first["lease"].as_u64());

    // A drain moves running tasks, and does not rerun completed ones.
    let worker = first["node_name"].as_str().unwrap();
    run(&cli, &format!("flow start job --on one --where name={worker} --wait"), 0);
    let done = wait_state("job", "complete");
    run(&cli, &format!("node drain {worker}"), 0);
    run(&cli, &format!("node ready {worker}"), 0);
    assert_ne!(wait_state("idle", "running")["lease"], first["lease"]);
    assert_eq!(wait_state("job", "complete")["since"], done["since"]);
    assert!(run(&cli, "flow list", 0).contains("1 complete"));
    run(&cli, "flow stop idle --wait", 0);
}
