//! `longshore status` after faults of a machine: what was lost is listed, and what is not known is not shown as fine.

use super::status::{problem, problems, wait_problems, wait_status};
use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::join::{create_token, join, join_unnamed, start, wait_state};
use crate::harness::process::{Cli, TaskReaper, stderr, wait_for};
use crate::harness::secrets::wait_task;
use crate::harness::single::SingleNode;
use crate::harness::workers::{wait_responsive, worker};
use serde_json::json;
use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::{Path, PathBuf};

/// Deploys an app of one script, with further settings of its flow.
fn deploy(cli: &Cli, dir: &Path, (app, script): (&str, &str), settings: &str) {
    let dir = dir.join(app);
    apps::write(&dir, app, &format!("#!/bin/sh\ncd \"$LONGSHORE_DATA\"\n{script}\n"));
    let manifest = fs::read_to_string(dir.join("app.toml")).unwrap();
    fs::write(dir.join("app.toml"), format!("{manifest}{settings}\n")).unwrap();
    cli.text(&["app", "deploy", dir.to_str().unwrap()]);
}

/// Waits until the worker has seen files in an app's only data directory, and returns that.
fn wait_files(worker_dir: &Path, app: &str) -> PathBuf {
    wait_record(worker_dir, app, "has_files")
}

/// Waits until the record of an app's only data directory has a field, and returns that directory.
fn wait_record(worker_dir: &Path, app: &str, field: &str) -> PathBuf {
    wait_for(field, || {
        let tasks = fs::read_dir(worker_dir.join("tasks")).map_err(|error| error.to_string())?;
        let has_field = |dir: &PathBuf| {
            fs::read_to_string(dir.join(format!("data-{app}.json"))).is_ok_and(|record| record.contains(field))
        };
        let task = tasks.flatten().map(|entry| entry.path()).find(has_field);
        task.map(|dir| dir.join("data").join(app)).ok_or_else(String::new)
    })
}

#[test]
fn task_waits_for_a_missing_directory_and_wiped_data_or_a_cut_run_is_a_loss() {
    let single = SingleNode::start();
    let (cli, dir) = (single.cli(), single.dir.path());
    let mut shop = worker(&single, "shop", &single.wss_uri(), "");
    shop.start(&[]);
    wait_responsive(&single, "shop");
    let writer = "echo sale >> sales; exec sleep 3600";
    for app in [
        ("removed", writer),
        ("emptied", writer),
        ("intact", writer),
        ("spool", writer),
        ("stateless", "exec sleep 3600"),
    ] {
        deploy(&cli, dir, app, "");
        cli.text(&["flow", "start", app.0, "--on", "all"]);
    }
    deploy(&cli, dir, ("tidy", "trap 'rm pid; exit' TERM; echo $$ > pid; sleep 3600 & wait"), "");
    deploy(&cli, dir, ("backup", "echo begun; exec sleep 3600"), "schedule = { cron = '0 3 29 2 *' }");
    cli.text(&["flow", "start", "tidy", "--on", "all"]);
    cli.text(&["flow", "start", "backup", "--on", "all", "--wait"]);
    let [removed, emptied, ..] = ["removed", "emptied", "intact", "tidy"].map(|app| wait_files(&dir.join("shop"), app));
    fs::remove_file(wait_files(&dir.join("shop"), "spool").join("sales")).unwrap();
    wait_record(&dir.join("shop"), "spool", "is_spool");
    let tidy = format!("tidy-{}", cli.json(&["node", "show", "shop"])["short_id"]);
    cli.text(&["task", "restart", &tidy]);
    cli.text(&["flow", "run", "backup"]);
    apps::wait_logs(&cli, &["backup"], "begun");
    wait_status(&cli, |status| status["tasks"] == json!({"running": 7}));

    shop.kill();
    drop(TaskReaper(dir.join("shop")));
    let unmounted = dir.join("unmounted");
    fs::rename(&removed, &unmounted).unwrap();
    fs::remove_file(emptied.join("sales")).unwrap();
    shop.start(&[]);
    let wait_missing = || wait_task(&cli, "removed", "shop", |task| task.to_string().contains("its data is missing"));
    wait_missing();
    assert_eq!(fs::read_dir(&removed).unwrap().count(), 0);
    fs::rename(&unmounted, &removed).unwrap();
    wait_task(&cli, "removed", "shop", |task| task["state"] == "running");
    wait_problems(&cli, &["data_lost emptied", "run_lost backup", "task_failed backup"]);

    fs::remove_dir_all(&removed).unwrap();
    cli.text(&["task", "restart", "removed@shop"]);
    wait_missing();
    cli.text(&["data", "remove", "removed", "shop"]);
    wait_task(&cli, "removed", "shop", |task| task["state"] == "running");
    cli.text(&["status", "ack", "data_lost"]);
    cli.text(&["flow", "stop", "backup", "--wait"]);
    wait_problems(&cli, &["run_lost backup"]);
    cli.text(&["status", "ack", "run_lost", "backup"]);
    wait_problems(&cli, &[]);

    let database = "echo sale >> sales; while [ -e sales ]; do sleep 0.1; done; exit 1";
    deploy(&cli, dir, ("database", database), "");
    cli.text(&["flow", "start", "database", "--on", "all"]);
    fs::remove_file(wait_files(&dir.join("shop"), "database").join("sales")).unwrap();
    wait_problems(&cli, &["data_lost database"]);
}

#[test]
fn replacement_starts_without_its_data_only_if_that_is_intended() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.controls[0].start(&["--bootstrap"]);
    let cli = cluster.cli(0);
    let mut machine = start(&cluster, &join(&cluster, &create_token(&cluster, &["ulm"]), "shop"), "shop");
    wait_state(&cluster, "shop", "ready");
    deploy(&cli, cluster.dir.path(), ("db", "echo sale >> sales; exec sleep 3600"), "data = 'pinned'");
    cli.text(&["flow", "start", "db", "--on", "one", "--wait"]);
    for spare in ["first", "second"] {
        machine.kill();
        wait_state(&cluster, "shop", "not_connected");
        let line = create_token(&cluster, &[spare, "--replaces", "shop"]);
        let joined = join_unnamed(&cluster, &line, spare);
        let _old = std::mem::replace(&mut machine, start(&cluster, &joined, spare));
        let status = wait_problems(&cli, &["data_missing shop", "instance_down db"]);
        assert!(problem(&status, "instance_down")["detail"].to_string().contains("data load db shop"), "{status}");
        for target in [&["shop"][..], &["--where", "role=worker"]] {
            let output = cli.run(&[&["node", "ready"], target].concat());
            assert_eq!(output.status.code(), Some(4));
            assert!(stderr(&output).contains("`longshore data load db shop FILE`"), "{}", stderr(&output));
        }
        assert_eq!(cli.json(&["node", "show", "shop"])["state"], "standby");
        cli.text(&["node", "ready", "shop", "--empty"]);
        let status = wait_status(&cli, |status| status["tasks"] == json!({"running": 1}));
        assert!(problems(&status).is_empty(), "{status}");
    }
}

#[test]
fn restore_does_not_report_an_empty_start_that_was_accepted_after_its_snapshot() {
    let mut single = SingleNode::start();
    let (cli, dir) = (single.cli(), single.dir.path().to_owned());
    let mut shop = worker(&single, "shop", &single.wss_uri(), "");
    shop.start(&[]);
    wait_responsive(&single, "shop");
    deploy(&cli, &dir, ("db", "echo sale >> sales; exec sleep 3600"), "data = 'pinned'");
    cli.text(&["flow", "start", "db", "--on", "all", "--wait"]);
    let data = wait_files(&dir.join("shop"), "db");
    let [snapshot, restored] = ["backup", "restored"].map(|name| dir.join(name).display().to_string());
    cli.text(&["snapshot", "save", &snapshot]);
    cli.text(&["node", "drain", "shop"]);
    wait_for("the drain", || {
        let tasks = cli.json(&["task", "list"]);
        if tasks == json!([]) { Ok(()) } else { Err(tasks.to_string()) }
    });
    cli.text(&["data", "remove", "db", "shop"]);
    assert!(!data.exists());
    cli.text(&["node", "ready", "shop"]);
    assert!(problems(&wait_status(&cli, |status| status["tasks"] == json!({"running": 1}))).is_empty());

    cli.text(&["snapshot", "restore", &snapshot, "--data", &restored]);
    single.restart_on(Path::new(&restored));
    let cli = single.cli();
    wait_responsive(&single, "shop");
    // Only a report to the restored cluster can show this.
    cli.text(&["flow", "pause", "db", "--wait"]);
    let status = wait_status(&cli, |status| status["tasks"] == json!({"paused": 1}));
    assert!(!problems(&status).contains(&"data_lost db".to_owned()), "{status}");
}

#[test]
fn move_that_is_rolled_back_before_it_wrote_a_file_leaves_no_newer_data() {
    let single = SingleNode::start();
    let (cli, dir) = (single.cli(), single.dir.path());
    let _workers = ["old", "new"].map(|name| {
        let mut process = worker(&single, name, &single.wss_uri(), "");
        process.start(&[]);
        wait_responsive(&single, name);
        process
    });
    deploy(&cli, dir, ("db", "echo sale >> sales; exec sleep 3600"), "");
    cli.text(&["flow", "start", "db", "--on", "one", "--where", "name=old", "--min-ready=3s", "--wait"]);
    fs::remove_dir_all(dir.join("db")).unwrap();
    deploy(&cli, dir, ("db", "exit 1"), "");
    let update = ["flow", "update", "db", "--where", "name=new", "--app-version", "2", "--auto-rollback", "--wait"];
    assert!(!cli.run(&[&update[..], &["--empty"]].concat()).status.success());
    assert!(dir.join("new/tasks").read_dir().unwrap().next().is_some(), "the task has moved");
    let task = wait_for("the rollback", || {
        let task = cli.json(&["task", "list"])[0].clone();
        if task["state"] == "running" && task["version"] == 1 { Ok(task) } else { Err(task.to_string()) }
    });
    assert!(task["data_note"].is_null(), "{task}");
}

#[test]
fn worker_that_died_while_its_control_node_was_down_is_never_shown_as_ready() {
    let mut single = SingleNode::start();
    let cli = single.cli();
    let [mut dead, _alive] = ["dead", "alive"].map(|name| {
        let mut process = worker(&single, name, &single.wss_uri(), "");
        process.start(&[]);
        wait_responsive(&single, name);
        process
    });
    deploy(&cli, single.dir.path(), ("till", "exec sleep 3600"), "");
    cli.text(&["flow", "start", "till", "--on", "all", "--where", "name=alive", "--wait"]);
    single.control.kill();
    dead.kill();
    single.control.start(&[]);
    let status = wait_status(&cli, |status| status["quorum"] == true);
    let is_listed = |problem: &String| ["unchecked dead", "worker_offline dead"].contains(&problem.as_str());
    assert!(problems(&status).iter().any(is_listed), "{status}");
    assert_ne!(cli.json(&["node", "show", "dead"])["state"], "ready");
    wait_status(&cli, |status| status["workers"]["ready"] == 1 && status["tasks"] == json!({"running": 1}));
    assert_eq!(cli.json(&["task", "list"])[0]["restarts"], 0);
}

#[test]
fn unknown_local_time_zone_impairs_the_schedules_and_windows_that_use_it() {
    let single = SingleNode::start();
    let (cli, dir) = (single.cli(), single.dir.path());
    let _workers = [("typo", "Asia/Tokio"), ("tokyo", "JST-9")].map(|(name, zone)| {
        let mut process = worker(&single, name, &single.wss_uri(), "").with_env("TZ", zone);
        process.start(&[]);
        wait_responsive(&single, name);
        process
    });
    for (app, zone) in [("local", "local"), ("named", "Asia/Tokyo")] {
        deploy(&cli, dir, (app, "true"), &format!("schedule = {{ cron = '0 3 29 2 *', time_zone = '{zone}' }}"));
        cli.text(&["flow", "start", app, "--on", "all", "--wait"]);
    }
    deploy(&cli, dir, ("till", "exec sleep 3600"), "");
    cli.text(&["flow", "start", "till", "--on", "all", "--window", "02:00-05:00", "--time-zone", "local", "--wait"]);
    let status = wait_problems(&cli, &["task_impaired local", "task_impaired till"]);
    for problem in status["problems"].as_array().unwrap().iter().filter(|problem| problem["kind"] == "task_impaired") {
        let detail = problem["detail"].as_str().unwrap();
        assert!(problem["count"] == 1 && detail.starts_with("On typo: the worker's time zone is unknown"), "{status}");
    }
}

#[test]
fn app_that_is_removed_while_its_worker_is_off_starts_empty_without_a_loss() {
    let single = SingleNode::start();
    let (cli, dir) = (single.cli(), single.dir.path());
    let mut shop = worker(&single, "shop", &single.wss_uri(), "");
    shop.start(&[]);
    wait_responsive(&single, "shop");
    deploy(&cli, dir, ("db", "echo sale >> sales; exec sleep 3600"), "");
    cli.text(&["flow", "start", "db", "--on", "all"]);
    wait_files(&dir.join("shop"), "db");
    shop.kill();
    drop(TaskReaper(dir.join("shop")));
    cli.text(&["flow", "stop", "db"]);
    wait_for("the removal", || cli.try_json(&["app", "remove", "db"]));
    fs::remove_dir_all(dir.join("db")).unwrap();
    deploy(&cli, dir, ("db", "echo fresh; exec sleep 3600"), "");
    cli.text(&["flow", "start", "db", "--on", "all"]);
    shop.start(&[]);
    apps::wait_logs(&cli, &["db"], "fresh");

    // A run that hangs is the only problem.
    deploy(&cli, dir, ("report", "exec sleep 3600"), "schedule = { cron = '* * * * * *' }");
    cli.text(&["flow", "start", "report", "--on", "all"]);
    wait_problems(&cli, &["task_impaired report"]);
}

#[test]
fn data_of_a_connection_whose_user_is_unknown_is_a_loss() {
    if !longshore_testkit::has_root() {
        return;
    }
    let single = SingleNode::start();
    let cli = single.cli();
    let mut shop = worker(&single, "shop", &single.wss_uri(), "");
    shop.start(&[]);
    wait_responsive(&single, "shop");
    let settings = "serves.db = { port = 1, allow = ['till'] }\nuses.db = { service = 'till/db', reach = 'machine' }";
    deploy(&cli, single.dir.path(), ("till", "echo \"<$LONGSHORE_SERVICE_DB>\"; exec sleep 3600"), settings);
    cli.text(&["flow", "start", "till", "--on", "all", "--wait"]);
    let log = apps::wait_logs(&cli, &["till"], ">");
    // No kernel names root as the user of a closed socket.
    shop.suspend();
    TcpStream::connect(log.split(['<', '>']).nth(1).unwrap()).unwrap().write_all(b"sale").unwrap();
    shop.signal(rustix::process::Signal::CONT);
    let status = wait_status(&cli, |status| problems(status).contains(&"events_dropped till".to_owned()));
    assert!(problem(&status, "events_dropped")["detail"].to_string().contains("was discarded"), "{status}");
}

#[test]
fn task_that_waits_for_a_port_does_not_take_it_at_a_reboot() {
    let single = SingleNode::start();
    let (cli, dir) = (single.cli(), single.dir.path());
    let mut shop = worker(&single, "shop", &single.wss_uri(), "");
    shop.start(&[]);
    wait_responsive(&single, "shop");
    deploy(&cli, dir, ("db", "echo start >> starts; exec sleep 3600"), "serves.db = { port = 1, allow = ['db'] }");
    cli.text(&["flow", "start", "db", "--name", "working", "--on", "all", "--wait"]);
    let starts = wait_files(&dir.join("shop"), "db").join("starts");
    // A worker starts its tasks in the order of their names.
    cli.text(&["flow", "start", "db", "--name", "waiting", "--on", "all"]);
    wait_status(&cli, |status| status.to_string().contains("in use by task working"));
    shop.kill();
    drop(TaskReaper(dir.join("shop")));
    shop.start(&[]);
    wait_for("the second start", || {
        let text = fs::read_to_string(&starts).unwrap();
        if text.lines().count() == 2 { Ok(()) } else { Err(text) }
    });
}
