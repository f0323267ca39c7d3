//! Workers stage a change at once, and switch to it in the maintenance window.

use crate::harness::changes::{Fleet, assert_mentions};
use crate::harness::scale::seconds;
use crate::harness::schedule::daily_cron_in;
use serde_json::json;

#[test]
fn a_staged_version_starts_only_in_the_window_or_on_request() {
    let mut fleet = Fleet::start(2, "");
    let closed = daily_cron_in(seconds(12 * 3600));
    fleet.deploy("till", "");
    fleet.run(&format!("flow start till --window '{closed}' --window-length 1h --batch 1 --min-ready 1s --wait"), 0);
    fleet.deploy("till", "");
    assert_mentions(&fleet.run("flow upgrade till", 0), &["staged"]);
    let rollout = fleet.instance("till")["upgrade"].clone();
    assert_eq!(
        json!([rollout["state"], rollout["staged"], rollout["waiting_for_window"]]),
        json!(["running", 2, true])
    );
    assert_mentions(&fleet.run("flow show till", 0), &[&closed]);

    fleet.crash("till-w1");
    fleet.reboot(1);
    for worker in ["w1", "w2"] {
        fleet.expect_starts(&format!("till-{worker}"), &["1", "1"]);
        assert_eq!(fleet.wait_phase("till", worker, "staged")["version"], 1);
    }

    fleet.run("flow rollback till", 0);
    fleet.wait_instance("till", |flow| flow["tasks"].as_array().unwrap().iter().all(|task| task["change"].is_null()));
    fleet.deploy("till", "");
    fleet.run("flow upgrade till", 0);
    fleet.run("flow upgrade till --now --batch 2", 0);
    for task in ["till-w1", "till-w2"] {
        fleet.expect_starts(task, &["1", "1", "3"]);
    }

    // Both windows open at the same moment, but the second task must wait for the first wave.
    fleet.deploy("till", "");
    fleet.run("flow upgrade till --min-ready 5s", 0);
    let opening = daily_cron_in(seconds(3));
    fleet.run(&format!("flow update till --window '{opening}' --window-length 1h --detach"), 0);
    fleet.wait_instance("till", |flow| {
        let tasks = flow["tasks"].as_array().unwrap();
        tasks.iter().any(|task| task["version"] == 4) && tasks.iter().any(|task| task["change"]["phase"] == "due")
    });
    for task in ["till-w1", "till-w2"] {
        fleet.expect_starts(task, &["1", "1", "3", "4"]);
    }
}

#[test]
fn now_does_not_outlive_a_canary_and_the_history_names_each_version() {
    let fleet = Fleet::start(2, "");
    let closed = daily_cron_in(seconds(12 * 3600));
    fleet.deploy("till", "");
    fleet.run(&format!("flow start till --window '{closed}' --window-length 1h --min-ready 1s --wait"), 0);
    fleet.deploy("till", "");
    fleet.run("flow upgrade till --canary name=w1 --min-ready 1s --now", 0);
    assert_mentions(&fleet.run("flow promote till", 0), &["staged"]);
    assert_eq!(fleet.wait_phase("till", "w2", "staged")["version"], 1);
    assert_mentions(&fleet.run("events --where name=w1", 0), &["started version 1", "started version 2"]);
}

#[test]
fn an_offline_site_switches_in_its_window_only_if_it_may_roll_back() {
    let mut fleet = Fleet::start(1, "");
    let instances = [("good", "--auto-rollback"), ("bad", "--auto-rollback"), ("manual", "")];
    fleet.deploy("till", "");
    for (instance, flags) in instances {
        fleet.run(&format!("flow start till --name {instance} {flags} --wait"), 0);
    }
    fleet.touch("crash-bad-w1-2");
    fleet.deploy("till", "");
    // The delay costs no time, because a worker switches alone only after 30 s without a connection.
    let opening = daily_cron_in(seconds(30));
    for (instance, _) in instances {
        fleet.run(&format!("flow update {instance} --app-version 2 --window '{opening}' --window-length 1h"), 0);
    }

    fleet.single.control.kill();
    fleet.expect_starts("good-w1", &["1", "2"]);
    fleet.expect_starts("bad-w1", &["1", "2", "1"]);
    fleet.expect_starts("manual-w1", &["1"]);

    fleet.single.control.start(&[]);
    fleet.expect_starts("manual-w1", &["1", "2"]);
    fleet.wait_instance("good", |flow| flow["tasks"][0]["version"] == 2);
    fleet.wait_event("rollout.task_failed", |event| event["rolled_back"] == true);
    fleet.expect_starts("good-w1", &["1", "2"]);
    fleet.expect_starts("bad-w1", &["1", "2", "1"]);
}
