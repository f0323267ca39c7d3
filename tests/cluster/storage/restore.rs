//! A restored cluster has older state than its workers, and must still uphold its guarantees.

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::join::{join, start, wait_state};
use crate::harness::process::{Cli, stderr, wait_for};
use serde_json::Value;
use std::fs;
use std::path::Path;

/// A task script that logs its fencing number (`LONGSHORE_LEASE`, which is higher for each new holder of the lease),
/// and runs until its data directory is deleted.
const FENCE_SCRIPT: &str =
    "#!/bin/sh\necho fence=$LONGSHORE_LEASE\nwhile [ -e \"$LONGSHORE_DATA\" ]; do sleep 0.2; done\n";

/// Starts one control node and one worker with a short reconnect backoff.
fn small_cluster() -> Cluster {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.controls[0].start(&["--bootstrap=force"]);
    let worker = cluster.worker("worker-1", "worker.secret", "");
    cluster.workers.push(worker.with_env("LONGSHORE_TIMERS__RECONNECT_MAX", "500ms"));
    cluster.workers[0].start(&[]);
    cluster.wait_workers_ready();
    cluster
}

/// Repeats a command until it succeeds with JSON output that satisfies `predicate`, and returns that output.
fn wait_json(cli: &Cli, arguments: &[&str], predicate: impl Fn(&Value) -> bool) -> Value {
    wait_for(&arguments.join(" "), || {
        let response = cli.try_json(arguments)?;
        if predicate(&response) { Ok(response) } else { Err(response.to_string()) }
    })
}

/// Waits until the instance's only task runs on `worker` and logs a fencing number above `previous`, which shows that
/// it holds a newer lease. Returns that number.
fn wait_holder(cli: &Cli, instance: &str, worker: &str, previous: u64) -> u64 {
    let details = wait_json(cli, &["flow", "show", instance], |details| {
        let tasks = &details["tasks"];
        tasks[1].is_null() && tasks[0]["node_name"] == worker && tasks[0]["state"] == "running"
    });
    wait_for("a higher fencing number", || {
        let log = cli.text(&["task", "logs", details["tasks"][0]["task"].as_str().unwrap()]);
        let fence = log.lines().rev().find_map(|line| line.split_once("fence=")?.1.parse().ok());
        fence.filter(|fence| *fence > previous).ok_or(log)
    })
}

/// Deletes the control node's data, restores the snapshot, and starts the node. Returns the restore command's output.
fn restore(cluster: &mut Cluster, file: &str) -> String {
    let data = cluster.dir.path().join("control-1");
    cluster.controls[0].kill();
    fs::remove_dir_all(&data).unwrap();
    let output = cluster.cli(0).text(&["snapshot", "restore", file, "--data", data.to_str().unwrap()]);
    cluster.controls[0].start(&[]);
    output
}

#[test]
fn a_restore_locks_nobody_out_runs_nothing_twice_and_reuses_no_revision() {
    let mut cluster = small_cluster();
    let cli = cluster.cli(0);
    let app = cluster.dir.path().join("solo");
    let file = cluster.dir.path().join("backup.snap");
    let file = file.to_str().unwrap();
    apps::write(&app, "solo", FENCE_SCRIPT);
    cli.text(&["app", "deploy", app.to_str().unwrap()]);
    for name in ["moved", "gone"] {
        cli.text(&["flow", "start", "solo", "--name", name, "--on", "one", "--when-lost", "wait", "--wait"]);
    }
    let line = cli.text(&["token", "create", "site", "--scope", "join"]);
    let digest = cli.json(&["snapshot", "save", file])["archives"][0]["digest"].as_str().unwrap().to_owned();

    // The restore will lose the following changes.
    fs::write(cluster.secrets_dir().join("control.secret"), cli.text(&["credential", "rotate", "control"])).unwrap();
    let lost = cli.json(&["kv", "put", "lock", "lost"])["revision"].as_u64().unwrap();
    let edge = start(&cluster, &join(&cluster, line.trim(), "edge"), "edge");
    cluster.workers.push(edge);
    cli.text(&["token", "revoke", "site"]);
    cli.text(&["flow", "stop", "gone", "--wait"]);
    wait_state(&cluster, "edge", "ready");
    cli.text(&["node", "drain", "worker-1"]);
    let fence = wait_holder(&cli, "moved", "edge", 0);

    let output = restore(&mut cluster, file);
    assert!(output.contains("site (scope join)") && output.contains("gone, moved"), "{output}");
    assert!(cluster.dir.path().join("control-1/blobs").join(&digest).exists(), "{output}");
    wait_state(&cluster, "worker-1", "ready");
    wait_json(&cli, &["node", "waiting"], |waiting| waiting[0]["name"] == "edge");
    assert!(stderr(&cli.run(&["node", "list"])).contains("`longshore node admit`: edge"));
    // The task's state is unknown until the reconnected worker has reported.
    wait_json(&cli, &["flow", "show", "moved"], |held| {
        held["tasks"][0]["state"] == "pending" && held["reason"].to_string().contains("flow release")
    });
    cli.text(&["node", "admit", "edge"]);
    wait_holder(&cli, "moved", "edge", fence);
    cli.text(&["flow", "release", "gone"]);
    wait_holder(&cli, "gone", "worker-1", fence);
    assert!(cli.json(&["kv", "put", "lock", "new"])["revision"].as_u64().unwrap() > lost);

    cluster.controls[1].start(&[]);
    wait_json(&cluster.cli(1), &["kv", "get", "lock"], |_| true);

    fs::write(Path::new(&format!("{file}.archives")).join(&digest), "rot").unwrap();
    let verified = cli.run(&["snapshot", "verify", file]);
    assert!(verified.status.code() == Some(1) && stderr(&verified).contains(&digest), "{verified:?}");
    cli.text(&["snapshot", "save", file]);
    assert!(cli.text(&["snapshot", "verify", file]).contains("is complete"));
    fs::remove_dir_all(format!("{file}.archives")).unwrap();
    assert!(cli.text(&["snapshot", "verify", file]).contains("lacks archives"));
}

#[test]
fn a_worker_with_its_own_secret_survives_corrupt_files_and_its_removal() {
    let mut cluster = small_cluster();
    let cli = cluster.cli(0);
    cli.text(&["credential", "rotate", "worker"]);
    wait_json(&cli, &["credential", "rotate", "worker", "--finish"], |_| true);
    let id = cli.json(&["node", "show", "worker-1"])["id"].clone();
    cluster.workers[0].kill();
    wait_json(&cli, &["node", "remove", "worker-1"], |_| true);
    for name in ["cluster.json", "node-id", "secrets", "tickets"] {
        fs::File::options().write(true).truncate(true).open(cluster.dir.path().join("worker-1").join(name)).unwrap();
    }
    cluster.workers[0].start(&[]);
    wait_json(&cli, &["node", "waiting"], |waiting| waiting[0]["id"] == id && waiting[0]["reason"] == "removed");
    assert_eq!(
        cli.run(&["node", "show", "worker-1"]).status.code(),
        Some(3),
        "a removed worker must wait for admission"
    );
    assert!(cli.json(&["node", "admit", "--all"])["admitted"][0].is_null(), "--all must skip a removed worker");
    cli.text(&["node", "admit", "worker-1"]);
    wait_state(&cluster, "worker-1", "ready");
    assert!(cli.json(&["node", "waiting"])[0].is_null());
}
