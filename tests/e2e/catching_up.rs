//! A site that missed a rollout keeps a working version when it returns.

use crate::harness::changes::{Fleet, assert_mentions};
use crate::harness::secrets::wait_task;
use serde_json::json;
use std::fs;

/// On `w2`, version 2 of `till` crashes, and version 2 of `printer` needs a label that is missing there.
#[test]
fn a_returning_site_keeps_the_version_that_works_there() {
    let mut fleet = Fleet::start(2, "");
    fleet.run("node label w1 device=lp0", 0);
    for app in ["till", "printer"] {
        fleet.deploy(app, "");
        fleet.run(&format!("flow start {app} --auto-rollback --min-ready 3s --wait"), 0);
    }
    fleet.disconnect(1);
    let crash_trigger = fleet.touch("crash-till-w2-2");
    fleet.deploy("till", "");
    fleet.deploy("printer", "env.DEVICE = '{{ labels.device }}'\n");
    fleet.run("flow upgrade till --detach", 0);
    fleet.run("flow upgrade printer", 0);
    fleet.wait_rollout("till", "complete");

    fleet.workers[1].start(&[]);
    let assert_reported = |fleet: &Fleet, instance: &str, phase: &str, cause: &str| {
        let task = fleet.wait_phase(instance, "w2", phase);
        assert_eq!(json!([task["version"], task["wanted_version"]]), json!([1, 2]));
        let event = fleet.wait_event("rollout.task_failed", |event| event["task"] == task["task"]);
        assert_eq!(event["rolled_back"], phase == "rolled_back");
        let failed = fleet.instance(instance)["failed_changes"].clone();
        assert_eq!(json!([failed["count"], failed["tasks"][0]["node"]]), json!([1, "w2"]));
        assert_mentions(&fleet.run(&format!("flow show {instance}"), 0), &[cause]);
    };
    assert_reported(&fleet, "till", "rolled_back", "code 1");
    assert_reported(&fleet, "printer", "prepare_failed", "labels.device");
    fleet.expect_starts("till-w2", &["1", "2", "1"]);
    fleet.expect_starts("printer-w2", &["1"]);
    assert!(fleet.is_running("till-w2") && fleet.is_running("printer-w2"));

    // A task leaves its wave once the cluster has noticed the outage.
    fleet.disconnect(1);
    fleet.reboot(1);
    fleet.expect_starts("till-w2", &["1", "2", "1", "1"]);
    fleet.expect_starts("printer-w2", &["1", "1"]);
    wait_task(&fleet.cli, "till", "w2", |task| task["node_state"] == "ready" && task["state"] == "running");

    // The worker retries a failed preparation by itself, but a version that it rolled back only on request.
    fs::remove_file(crash_trigger).unwrap();
    fleet.run("node label w2 device=lp1", 0);
    fleet.expect_starts("printer-w2", &["1", "1", "2"]);
    fleet.expect_starts("till-w2", &["1", "2", "1", "1"]);
    fleet.run("flow upgrade till", 0);
    fleet.expect_starts("till-w2", &["1", "2", "1", "1", "2"]);
    for instance in ["till", "printer"] {
        fleet.wait_instance(instance, |flow| flow["failed_changes"].is_null());
        fleet.expect_starts(&format!("{instance}-w1"), &["1", "2"]);
    }
}

#[test]
fn without_auto_rollback_a_failed_catch_up_is_reported_and_stays() {
    let mut fleet = Fleet::start(2, "");
    fleet.deploy("till", "");
    fleet.run("flow start till --min-ready 3s --wait", 0);
    fleet.disconnect(1);
    fleet.touch("crash-till-w2-2");
    fleet.deploy("till", "");
    fleet.run("flow upgrade till", 0);

    fleet.workers[1].start(&[]);
    let event = fleet.wait_event("rollout.task_failed", |_| true);
    assert_eq!(event["rolled_back"], false);
    fleet.wait_instance("till", |flow| flow["failed_changes"]["tasks"][0]["version"] == 2);
    wait_task(&fleet.cli, "till", "w2", |task| task["restarts"].as_u64() > Some(1));
    let starts = fleet.starts("till-w2");
    assert!(starts[1..].iter().all(|version| version == "2"), "{starts:?}");
}
