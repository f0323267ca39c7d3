//! A shop that loses its task is announced, unless an operator has named that end.

use crate::harness::changes::{Fleet, assert_mentions};
use crate::harness::http::Connection;
use crate::harness::process::{BINARY, Process, wait_feature_level, wait_for};
use crate::harness::receiver::{Receiver, event_fields};
use crate::harness::workers::wait_responsive;
use serde_json::Value;
use std::process::Command;

pub(super) fn join(fleet: &Fleet, machine: &str, options: &[&str]) -> Process {
    let token = fleet.cli.json(&[&["token", "create", machine, "--scope", "join"], options].concat());
    let mut join = Command::new(BINARY);
    join.args(["join", &fleet.single.wss_uri(), "--name", "ulm", "--token", token["token"].as_str().unwrap()]);
    assert!(join.arg("--dir").arg(fleet.path(machine)).output().unwrap().status.success());
    let mut worker = Process::new(machine, fleet.path(machine).join("worker.toml"));
    worker.start(&[]);
    worker
}

fn wait_running(fleet: &Fleet, instance: &str, count: usize) {
    fleet.wait_instance(instance, |flow| {
        let tasks = flow["tasks"].as_array().unwrap();
        tasks.len() == count && tasks.iter().all(|task| task["state"] == "running")
    });
}

fn problems(fleet: &Fleet) -> Vec<Value> {
    let status: Value = serde_json::from_slice(&fleet.cli.run(&["status", "-o", "json"]).stdout).unwrap();
    // The machine that runs the test may be low on disk space.
    status["problems"].as_array().unwrap().iter().filter(|it| it["kind"] != "disk_low").cloned().collect()
}

#[test]
fn six_ways_to_lose_a_till_reach_the_webhook() {
    let mut fleet = Fleet::start(6, "");
    wait_feature_level(&fleet.cli);
    let receiver = Receiver::start(None);
    receiver.add(&fleet.cli, "ops", "problem.opened", "200");
    let mut old = join(&fleet, "old", &[]);
    wait_responsive(&fleet.single, "ulm");
    for worker in ["w1", "w2", "w3", "w4", "w6", "ulm"] {
        fleet.run(&format!("node label {worker} kind=shop site={worker}"), 0);
    }
    fleet.deploy("till", "");
    fleet.run("flow start till --where kind=shop --min-ready 1s --wait", 0);
    fleet.run("flow start till --name db --where kind=shop --on 1 --per site --min-ready 1s --wait", 0);

    fleet.save_snapshot();
    fleet.run("node label w5 kind=shop site=w5", 0);
    wait_running(&fleet, "till", 7);
    fleet.restore();
    wait_running(&fleet, "till", 6);
    wait_running(&fleet, "db", 6);

    let output = fleet.run("node label w1 kind=shpo", 0);
    assert_mentions(&output, &["ends db, till on w1", "`longshore node label w1 kind=shop`"]);
    fleet.run("node label w2 kind-", 0);
    fleet.run("node label w3 site=w33", 0);
    fleet.run("node drain w4", 0);
    fleet.run("node standby w4", 0);
    old.kill();
    wait_for("the old machine to be gone", || {
        let node = fleet.cli.try_json(&["node", "show", "ulm"])?;
        if node["state"] == "not_connected" { Ok(()) } else { Err(node.to_string()) }
    });
    let _spare = join(&fleet, "spare", &["--replaces", "ulm"]);

    let lost = [("till", "w1"), ("till", "w2"), ("db", "w3"), ("till", "w4"), ("till", "ulm")];
    receiver.wait("ops", "200", |messages| {
        let texts = Vec::from_iter(event_fields(messages, "text").iter().map(Value::to_string));
        let is_announced = |(instance, worker): &(&str, &str)| {
            let start = format!("\"{instance}: ");
            texts
                .iter()
                .any(|text| text.starts_with(&start) && text.contains("without a task") && text.contains(worker))
        };
        let is_unmanaged = |text: &String| text.contains("that the restore has lost") && text.contains("w5");
        lost.iter().all(is_announced) && texts.iter().any(is_unmanaged)
    });
    let metrics = Connection::open(fleet.single.socket()).unwrap().call("GET", "/metrics", &[], b"").unwrap();
    let series = r#"{kind="task_missing",severity="critical",name="till",worker="w2",site="w2",service=""} 1"#;
    assert_mentions(&String::from_utf8(metrics.body).unwrap(), &[series]);
    assert_mentions(&fleet.run("status", 1), &["`longshore node label w3 site=w3`"]);
}

#[test]
fn each_site_whose_pinned_database_loses_its_label_is_a_problem_of_its_worker() {
    let fleet = Fleet::start(3, "");
    wait_feature_level(&fleet.cli);
    for worker in ["w1", "w2", "w3"] {
        fleet.run(&format!("node label {worker} site={worker}"), 0);
    }
    fleet.deploy("db", "data = 'pinned'");
    fleet.run("flow start db --on 1 --per site --min-ready 1s --wait", 0);
    fleet.run("node label --where name!=w3 site-", 0);
    wait_running(&fleet, "db", 1);
    let event = fleet.wait_event("problem.opened", |event| event.to_string().contains("instance_down"));
    assert_mentions(&event.to_string(), &[r#""nodes":["w1","w2"]"#]);
}

#[test]
fn deliberate_ways_to_end_a_task_page_nobody() {
    let mut fleet = Fleet::start(5, "");
    wait_feature_level(&fleet.cli);
    fleet.run("node label --where role=worker kind=shop", 0);
    fleet.deploy("till", "");
    for name in ["till", "sign"] {
        fleet.run(&format!("flow start till --name {name} --where kind=shop --min-ready 1s --wait"), 0);
    }
    fleet.run("flow stop sign --wait", 0);
    fleet.run("flow update till --where 'kind=shop && name!=w1' --wait", 0);
    fleet.disconnect(1);
    fleet.run("node remove w2 --force", 0);
    fleet.run("node label w3 kind=closed", 0);
    wait_running(&fleet, "till", 2);
    fleet.run("status ack task_missing w3", 0);
    assert_eq!(problems(&fleet), [] as [Value; 0]);

    fleet.run("node drain w4", 0);
    let listed = Vec::from_iter(problems(&fleet).iter().map(|it| format!("{} {}", it["severity"], it["kind"])));
    assert_eq!(listed, [r#""warning" "task_missing""#]);
}

#[test]
fn a_failed_backup_stays_a_problem_until_a_run_succeeds() {
    let fleet = Fleet::start(1, "");
    wait_feature_level(&fleet.cli);
    let dir = fleet.write_app("backup", "#!/bin/sh\ntest ! -e $DIR/no-tape\n", "schedule.cron = '0 0 29 2 *'\n");
    fleet.run(&format!("app deploy {}", dir.display()), 0);
    fleet.run("flow start backup --wait", 0);
    let flag = fleet.touch("no-tape");
    fleet.run("flow run backup --wait", 1);
    for (end, start) in [("flow stop backup --wait", "flow start backup"), ("node drain w1", "node ready w1")] {
        fleet.run(end, 0);
        fleet.run(start, 0);
        fleet.wait_instance("backup", |flow| flow["tasks"][0]["state"] == "scheduled");
        assert_mentions(&fleet.run("status", 1), &["backup: 1 task failed", "its last run failed"]);
    }
    std::fs::remove_file(flag).unwrap();
    fleet.run("flow run backup --wait", 0);
    assert_eq!(problems(&fleet), [] as [Value; 0]);

    fleet.run("cluster level --hold", 0);
    assert_eq!(problems(&fleet)[0]["kind"], "level_held");
}
