//! `longshore status`: problems appear on every control node, stay within their site, and clear when they are fixed.

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{BINARY, Cli, Process, stderr, wait_for};
use crate::harness::single::SingleNode;
use crate::harness::workers::{wait_responsive, worker};
use serde_json::{Value, json};
use std::process::Command;

/// The sorted problems as `KIND NAME`, without those of the test machine's own disk.
pub(super) fn problems(status: &Value) -> Vec<String> {
    let describe = |problem: &Value| format!("{} {}", problem["kind"], problem["name"]).replace('"', "");
    let mut found: Vec<_> = status["problems"].as_array().unwrap().iter().map(describe).collect();
    found.retain(|problem| !problem.starts_with("disk_"));
    found.sort();
    found
}

/// The first problem of a kind, or null.
pub(super) fn problem(status: &Value, kind: &str) -> Value {
    status["problems"].as_array().unwrap().iter().find(|problem| problem["kind"] == kind).cloned().unwrap_or_default()
}

/// Waits for a status that `accepts` approves of, and checks the exit code of each attempt.
pub(super) fn wait_status(cli: &Cli, accepts: impl Fn(&Value) -> bool) -> Value {
    wait_for("the expected status", || {
        let output = cli.run(&["status", "-o", "json"]);
        let status: Value = serde_json::from_slice(&output.stdout).map_err(|_| stderr(&output))?;
        let code = if status["quorum"] == false { 6 } else { i32::from(status["problems"] != json!([])) };
        assert_eq!(output.status.code(), Some(code), "{status}");
        if accepts(&status) { Ok(status) } else { Err(status.to_string()) }
    })
}

pub(super) fn wait_problems(cli: &Cli, expected: &[&str]) -> Value {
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

/// Starts a worker that is alone at the site of its name.
fn start_site(single: &SingleNode, name: &str) -> Process {
    let mut process = worker(single, name, &single.wss_uri(), "[worker]\nexec = \"any\"\n");
    process.start(&[]);
    wait_responsive(single, name);
    single.cli().text(&["node", "label", name, &format!("site={name}")]);
    process
}

#[test]
fn past_incidents_are_dismissed_within_the_callers_site_and_present_faults_are_not() {
    let single = SingleNode::start();
    let cli = single.cli();
    let _workers = ["north", "south"].map(|name| start_site(&single, name));
    let deploy = |version: &str, script: &str| {
        let dir = single.dir.path().join(version);
        apps::write(&dir, "till", &format!("#!/bin/sh\n{script}\n"));
        cli.text(&["app", "deploy", dir.to_str().unwrap()]);
    };
    deploy("good", "exec sleep 3600");
    cli.text(&["flow", "start", "till", "--on", "all", "--min-ready=3s", "--wait"]);
    deploy("bad", "exit 3");
    assert!(!cli.run(&["flow", "upgrade", "till", "--auto-rollback"]).status.success());
    let entry = cli.text(&["exec", "--queue", "--all", "--", "false"]);
    let queue_failed = format!("queue_failed {}", entry.trim());
    let status = wait_status(&cli, |status| {
        let [rollback, queue] = ["rollout_failed", "queue_failed"].map(|kind| problem(status, kind));
        problems(status) == [&queue_failed, "rollout_failed till"]
            && rollback["dismissible"] == true
            && queue["count"] == 2
    });
    assert!(status.to_string().contains("`longshore status ack rollout_failed till`"), "{status}");

    let token = cli.text(&["token", "create", "manager", "--scope", "operate", "--where", "site=north"]);
    for kind in ["rollout_failed", "queue_failed"] {
        let api = format!("http://{}:8138", single.subnet.host(1));
        let mut command = Command::new(BINARY);
        command.args(["status", "ack", kind]).env("LONGSHORE_API", api).env("LONGSHORE_TOKEN", token.trim());
        assert_eq!(command.output().unwrap().stdout, b"dismissed 1 problem\n");
    }
    wait_site_problems(&single, "north", &[]);
    wait_site_problems(&single, "south", &[&queue_failed, "rollout_failed till"]);
    let audit = cli.text(&["events", "--kind", "status.ack"]);
    assert!(audit.contains("manager") && audit.contains("dismissed rollout_failed of till on north"), "{audit}");

    let ack = |arguments: &[&str]| cli.run(&[&["status", "ack"], arguments].concat()).status.code().unwrap();
    assert_eq!([ack(&["rollout_failed", "other"]), ack(&["rollout"])], [3, 2]);
    assert_eq!([ack(&["rollout_failed", "till"]), ack(&["queue_failed"]), ack(&["queue_failed"])], [0; 3]);
    wait_problems(&cli, &[]);

    assert!(!cli.run(&["flow", "upgrade", "till", "--auto-rollback", "--force"]).status.success());
    wait_status(&cli, |status| {
        problems(status) == ["rollout_failed till"] && problem(status, "rollout_failed")["dismissible"] == true
    });
    cli.text(&["task", "stop", &format!("till-{}", cli.json(&["node", "show", "south"])["short_id"])]);
    wait_status(&cli, |status| problems(status).contains(&"task_stopped till".to_owned()));
    assert_eq!([ack(&["task_stopped"]), ack(&["task_stopped", "till"])], [4; 2]);
}

#[test]
fn problems_stay_within_their_site_and_clear_when_fixed() {
    let single = SingleNode::start();
    let cli = single.cli();
    let _workers = ["north", "south"].map(|name| start_site(&single, name));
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
