//! `longshore status`: problems appear on every control node, stay within their site, and clear when they are fixed.

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{Cli, stderr, wait_for};
use crate::harness::single::SingleNode;
use crate::harness::workers::{wait_responsive, worker};
use serde_json::{Value, json};
use std::process::Command;

/// The sorted problems as `KIND NAME`, without those of the test machine's own disk.
fn problems(status: &Value) -> Vec<String> {
    let describe = |problem: &Value| format!("{} {}", problem["kind"], problem["name"]).replace('"', "");
    let mut found: Vec<_> = status["problems"].as_array().unwrap().iter().map(describe).collect();
    found.retain(|problem| !problem.starts_with("disk_"));
    found.sort();
    found
}

/// Waits for a status that `accepts` approves of, and checks the exit code of each attempt.
fn wait_status(cli: &Cli, accepts: impl Fn(&Value) -> bool) -> Value {
    wait_for("the expected status", || {
        let output = cli.run(&["status", "-o", "json"]);
        let status: Value = serde_json::from_slice(&output.stdout).map_err(|_| stderr(&output))?;
        let code = if status["quorum"] == false { 6 } else { i32::from(status["problems"] != json!([])) };
        assert_eq!(output.status.code(), Some(code), "{status}");
        if accepts(&status) { Ok(status) } else { Err(status.to_string()) }
    })
}

fn wait_problems(cli: &Cli, expected: &[&str]) -> Value {
    wait_status(cli, |status| problems(status) == expected)
}

/// Waits for the problems that a new token of a site sees, and returns its status by site.
fn wait_site_problems(single: &SingleNode, site: &str, expected: &[&str]) -> Value {
    let token = single.cli().text(&["token", "create", site, "--scope", "read", "--where", &format!("site={site}")]);
    let url = format!("http://{}:8138/v1/problems?by=site", single.subnet.host(1));
    wait_for("the site's problems", || {
        let arguments = ["-sf", "--noproxy", "*", "-m", "60", "--oauth2-bearer", token.trim(), &url];
        let output = Command::new("curl").args(arguments).output().unwrap();
        let status = serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())?;
        if problems(&status) == expected { Ok(status) } else { Err(status.to_string()) }
    })
}

#[test]
fn problems_stay_within_their_site_and_clear_when_fixed() {
    let single = SingleNode::start();
    let cli = single.cli();
    let _workers = ["north", "south"].map(|name| {
        let mut process = worker(&single, name, &single.wss_uri(), "[worker]\nexec = \"any\"\n");
        process.start(&[]);
        wait_responsive(&single, name);
        cli.text(&["node", "label", name, &format!("site={name}")]);
        process
    });
    for (app, script, selector) in
        [("till", "exit 3", "site=north"), ("ledger", "exec sleep 3600", "site=south"), ("job", "true", "site=north")]
    {
        let dir = single.dir.path().join(app);
        apps::write(&dir, app, &format!("#!/bin/sh\n{script}\n"));
        cli.text(&["app", "deploy", dir.to_str().unwrap()]);
        cli.text(&["flow", "start", app, "--on", "one", "--per", "site", "--where", selector]);
    }
    wait_problems(&cli, &["task_crashing till"]);
    cli.text(&["node", "drain", "south"]);
    wait_problems(&cli, &["instance_down ledger", "task_crashing till"]);
    let north = wait_site_problems(&single, "north", &["task_crashing till"]);
    assert_eq!(north["groups"]["north"]["severity"], "critical", "{north}");
    assert!(!north.to_string().contains("south") && north["control_nodes"] == json!({}), "{north}");
    let south = wait_site_problems(&single, "south", &["instance_down ledger"]);
    assert_eq!(south["groups"]["south"]["problems"]["instance_down"], 1, "{south}");
    let text = String::from_utf8(cli.run(&["status", "--where", "site=south"]).stdout).unwrap();
    assert!(text.contains("ledger does not run for every site") && !text.contains("till:"), "{text}");

    cli.text(&["flow", "stop", "till"]);
    cli.text(&["node", "ready", "south"]);
    wait_status(&cli, |status| status["tasks"] == json!({"complete": 1, "running": 1}));
    let task = format!("ledger-{}", cli.json(&["node", "show", "south"])["short_id"]);
    cli.text(&["task", "stop", &task]);
    let marker = single.dir.path().join("fixed");
    let queue = || cli.text(&["exec", "--queue", "north", "--", "test", "-e", marker.to_str().unwrap()]);
    wait_problems(&cli, &[&format!("queue_failed {}", queue().trim()), "task_stopped ledger"]);
    std::fs::write(&marker, "").unwrap();
    queue();
    cli.text(&["task", "restart", &task]);
    wait_problems(&cli, &[]);
}

#[test]
fn every_control_node_reports_a_failing_webhook_even_without_quorum() {
    let mut cluster = Cluster::start(0, Reachability::All);
    let cli = cluster.cli(0);
    let status = wait_status(&cli, |status| status["dashboards"].as_array().unwrap().len() == 2);
    // The dashboard accepts no POST, which makes it a failing receiver.
    cli.text(&["webhook", "add", "ops", status["dashboards"][0]["url"].as_str().unwrap()]);
    cli.text(&["kv", "put", "a", "1"]);
    for index in 0..3 {
        wait_problems(&cluster.cli(index), &["webhook_failing ops"]);
    }
    let [second, third] = [1, 2].map(|index| {
        cluster.controls[index].kill();
        format!("control_node_down {}", cluster.controls[index].name)
    });
    wait_problems(&cli, &[&second, &third, "no_quorum null", "webhook_failing ops"]);
}
