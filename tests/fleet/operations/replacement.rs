//! A machine is replaced while its task still runs, and returns after the cluster was restored from an earlier snapshot.

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::join::{create_token, join, join_unnamed, start, wait_state};
use crate::harness::process::{Cli, stderr, wait_for};
use std::fs;
use std::path::PathBuf;

/// Records in its data directory whether it is running.
const SCRIPT: &str = r#"#!/bin/sh
cd "$LONGSHORE_DATA"
trap 'echo stopped > state; exit' TERM
echo running > state
echo "state=$PWD/state"
sleep 300 & wait
"#;

/// Waits for the task of `db`, and returns the path of its state file.
fn state_file(cli: &Cli) -> PathBuf {
    apps::wait_logs(cli, &["db"], "state=").split_once("state=").unwrap().1.lines().next().unwrap().into()
}

fn wait_listed(cli: &Cli, name: &str, reason: &str) {
    wait_for(&format!("{name} to wait for admission"), || {
        let waiting = cli.try_json(&["node", "waiting"])?;
        if waiting[0]["name"] == name && waiting[0]["reason"] == reason { Ok(()) } else { Err(waiting.to_string()) }
    });
}

#[test]
fn replaced_machine_stops_its_tasks_and_keeps_its_data_even_after_a_restore() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.controls[0].start(&["--bootstrap"]);
    let cli = cluster.cli(0);
    let line = create_token(&cluster, &["ulm", "--label", "site=ulm"]);
    let mut old = start(&cluster, &join(&cluster, &line, "shop"), "shop");
    wait_state(&cluster, "shop", "ready");
    let app = cluster.dir.path().join("db");
    apps::write(&app, "db", SCRIPT);
    cli.text(&["app", "deploy", app.to_str().unwrap()]);
    cli.text(&["flow", "start", "db", "--where", "site=ulm", "--wait"]);
    let old_state = state_file(&cli);
    for (scope, node, code) in
        [("join", "shop", 4), ("join", "nobody", 3), ("join", "control-1", 2), ("read", "shop", 2)]
    {
        let output = cli.run(&["token", "create", "spare", "--scope", scope, "--replaces", node]);
        assert_eq!(output.status.code(), Some(code), "{node}: {}", stderr(&output));
    }
    old.kill();
    wait_state(&cluster, "shop", "not_connected");
    let snapshot = cluster.dir.path().join("before.snap");
    cli.text(&["snapshot", "save", snapshot.to_str().unwrap()]);

    let queued = cli.text(&["exec", "--queue", "shop", "--", "true"]);
    // The token alone must name the machine.
    let line = create_token(&cluster, &["spare", "--replaces", "shop"]).replace(" --name shop", "");
    assert_eq!(join(&cluster, &line, "other").status.code(), Some(2));
    assert!(stderr(&join(&cluster, &line, "shop")).contains("already a worker"));
    let joined = join_unnamed(&cluster, &line, "spare");
    assert!(stderr(&cli.run(&["exec", "--queue", "shop", "--", "true"])).contains("is being replaced"));
    let mut new = start(&cluster, &joined, "spare");
    wait_state(&cluster, "shop", "standby");
    assert_eq!(cli.json(&["queue", "show", queued.trim()])["counts"]["not_done"], 1);
    assert!(stderr(&join_unnamed(&cluster, &line, "spare")).contains("has already joined"));

    new.kill();
    cluster.controls[0].kill();
    let data = cluster.dir.path().join("control-1");
    fs::remove_dir_all(&data).unwrap();
    cli.text(&["snapshot", "restore", snapshot.to_str().unwrap(), "--data", data.to_str().unwrap()]);
    cluster.controls[0].start(&[]);
    new.start(&[]);
    wait_listed(&cli, "shop", "unknown_secret");
    cli.text(&["node", "admit", "--all"]);
    wait_state(&cluster, "shop", "standby");
    assert_eq!(cli.json(&["task", "list"]), serde_json::json!([]));
    cli.text(&["node", "ready", "shop", "--empty"]);
    assert_ne!(state_file(&cli), old_state);

    assert_eq!(fs::read_to_string(&old_state).unwrap(), "running\n");
    old.start(&[]);
    old.wait_log(&["this machine was replaced"]);
    wait_for("the old task to stop", || match fs::read_to_string(&old_state).unwrap() {
        state if state == "stopped\n" => Ok(()),
        state => Err(state),
    });
    wait_listed(&cli, "shop.replaced", "replaced");
    assert!(cli.text(&["events", "--kind", "node.returned"]).contains("shop"));
    assert!(cli.json(&["node", "admit", "--all"])["admitted"][0].is_null());
    // The restart skips the delay between its attempts.
    old.kill();
    cli.text(&["node", "admit", "shop.replaced"]);
    old.start(&[]);
    wait_state(&cluster, "shop.replaced", "standby");
    assert_eq!(cli.json(&["node", "show", "shop.replaced"])["labels"], "");
    assert_eq!(cli.json(&["data", "list", "--where", "name=shop.replaced"])[0]["instance"], "db");
}
