//! No task changes outside a wave, and none changes while it is frozen.

use crate::harness::changes::{Fleet, SERVICE_SCRIPT, WITH_PASSWORD, assert_mentions};
use crate::harness::process::{stderr, wait_for};
use crate::harness::secrets::{put, try_put, wait_task};
use longshore_wire::verdict::STABLE_RUN_MS;
use serde_json::json;
use std::time::Duration;
use std::{fs, thread};

#[test]
fn returning_sites_catch_up_in_waves_until_too_many_have_failed() {
    let mut fleet = Fleet::start(4, "");
    let file = "[flows.till]\napp = 'till'\nrollout = { batch = 1, min_ready = '2s', auto_rollback = true }\n";
    fleet.write_app("till", SERVICE_SCRIPT, "");
    fleet.apply(file, "", 0);
    let crash_triggers = [2, 3, 4].map(|number| fleet.touch(&format!("crash-till-w{number}-2")));
    (1..4).for_each(|index| fleet.disconnect(index));
    fleet.write_app("till", SERVICE_SCRIPT, "");
    fleet.apply(file, "", 0);

    fleet.workers[1..].iter_mut().for_each(|worker| worker.start(&[]));
    fleet.wait_instance("till", |flow| {
        flow["halted"].is_string() && flow["tasks"].as_array().unwrap().iter().all(|task| task["node_state"] == "ready")
    });
    let reached = |fleet: &Fleet| {
        ["w2", "w3", "w4"].iter().filter(|worker| fleet.starts(&format!("till-{worker}")).len() > 1).count()
    };
    assert_eq!(fleet.instance("till")["upgrade"]["state"], "complete");
    assert_mentions(&fleet.run("status", 1), &["do not catch up"]);
    assert_mentions(&fleet.run("task list", 0), &["has failed on too many workers"]);

    // The site that has failed is tried first.
    assert_mentions(&fleet.apply(file, "", 1), &["halted"]);
    fleet.run("flow update till --where name!=w9", 1);
    assert_eq!(reached(&fleet), 1);
    crash_triggers.iter().for_each(|trigger| fs::remove_file(trigger).unwrap());
    fleet.apply(file, "", 0);
    let till = fleet.instance("till");
    assert_eq!(json!([till["upgrade"]["ready"], till["halted"]]), json!([4, null]));
    fleet.expect_starts("till-w1", &["1", "2"]);
}

#[test]
fn apply_waits_for_a_catch_up_whose_halt_also_protects_a_drained_worker() {
    let fleet = Fleet::start(4, "");
    let file = "[flows.till]\napp = 'till'\nrollout = { batch = 1, min_ready = '2s', freeze = 'frozen' }\n";
    fleet.write_app("till", SERVICE_SCRIPT, "");
    fleet.apply(file, "", 0);
    fleet.run("node drain w4", 0);
    fleet.run("node label w2 frozen", 0);
    fleet.run("node label w3 frozen", 0);
    for worker in ["w2", "w3", "w4"] {
        fleet.touch(&format!("crash-till-{worker}-2"));
    }
    fleet.write_app("till", SERVICE_SCRIPT, "");
    fleet.apply(file, "", 0);

    fleet.run("node label w2 frozen-", 0);
    fleet.run("node label w3 frozen-", 0);
    assert_mentions(&fleet.apply(file, "", 1), &["halted"]);
    fleet.run("node ready w4", 0);
    fleet.expect_starts("till-w4", &["1", "1"]);

    fleet.run("node label w4 frozen", 0);
    fleet.run("flow stop till --wait", 0);
    fleet.apply(file, "--detach", 0);
    fleet.expect_starts("till-w4", &["1", "1", "1"]);
}

#[test]
fn frozen_task_keeps_its_version_through_a_reboot_and_a_drain_but_gets_secrets() {
    let mut fleet = Fleet::start(2, "");
    let file = "[flows.till]\napp = 'till'\nrollout = { freeze = 'frozen', min_ready = '0s' }\n";
    put(&fleet.cli, &["till/db"], "a");
    fleet.write_app("till", SERVICE_SCRIPT, WITH_PASSWORD);
    fleet.apply(file, "", 0);
    fleet.run("node label w1 frozen", 0);
    fleet.write_app("till", SERVICE_SCRIPT, WITH_PASSWORD);
    assert_mentions(&fleet.apply(file, "", 0), &["restarts 1 task: w2", "freezes 1 task: w1", "1 frozen"]);
    assert_mentions(&fleet.run("task list", 0), &["frozen at version 1"]);

    put(&fleet.cli, &["till/db"], "b");
    fleet.expect_starts("till-w1", &["1 a", "1 b"]);
    fleet.reboot(0);
    fleet.expect_starts("till-w1", &["1 a", "1 b", "1 b"]);
    wait_task(&fleet.cli, "till", "w1", |task| task["node_state"] == "ready");
    fleet.run("node drain w1", 0);
    fleet.run("node ready w1", 0);
    fleet.expect_starts("till-w1", &["1 a", "1 b", "1 b", "1 b"]);
    wait_task(&fleet.cli, "till", "w1", |task| task["state"] == "running");

    assert_mentions(&fleet.run("node label w1 frozen- --dry-run", 0), &["restarts 1 task: w1"]);
    fleet.run("node label w1 frozen-", 0);
    fleet.expect_starts("till-w1", &["1 a", "1 b", "1 b", "1 b", "2 b"]);
}

#[test]
fn freeze_of_a_command_lasts_until_it_is_ended_or_the_next_change() {
    let fleet = Fleet::start(2, "");
    fleet.deploy("till", "");
    fleet.run("flow start till --min-ready 0s --wait", 0);
    fleet.deploy("till", "");
    assert_mentions(&fleet.run("flow upgrade till --freeze name=w1 --canary name=w1", 4), &["only frozen"]);
    fleet.run("flow upgrade till --freeze name=w1", 0);
    fleet.run("flow upgrade till", 0);
    assert_eq!(fleet.starts("till-w1"), ["1"]);
    fleet.run("flow upgrade till --no-freeze", 0);
    assert_eq!(fleet.starts("till-w1"), ["1", "2"]);

    fleet.deploy("till", "");
    fleet.run("flow upgrade till --freeze name=w1", 0);
    fleet.write_app("till", SERVICE_SCRIPT, "");
    let file = "[flows.till]\napp = 'till'\nrollout.min_ready = '0s'\n";
    assert_mentions(&fleet.apply(file, "", 0), &["restarts 2 tasks"]);
    assert_eq!(fleet.starts("till-w1"), ["1", "2", "4"]);
}

#[test]
fn move_to_a_worker_that_cannot_start_the_task_is_undone() {
    let fleet = Fleet::start(2, "");
    fleet.run("node label w1 device=lp0", 0);
    fleet.deploy("printer", "env.DEVICE = '{{ labels.device }}'\n");
    fleet.run("flow start printer --on one --where name=w1 --min-ready 0s --wait", 0);
    assert_mentions(&fleet.run("flow update printer --where name=w2", 1), &["labels.device", "rolled back"]);
    fleet.expect_starts("printer-w1", &["1", "1"]);
}

/// Puts the password `new` while version 2 is starting on `w1`. The versions that match the shell pattern crash with it.
fn put_during_upgrade(crashing_versions: &str, options: &str) -> Fleet {
    let fleet = Fleet::start(2, "");
    let crash = format!("case $LONGSHORE_VERSION-$PASSWORD in {crashing_versions}-new) exit 1; esac\nexec");
    let script = SERVICE_SCRIPT.replace("exec", &crash);
    let file = "[flows.till]\napp = 'till'\n[flows.till.rollout]\nbatch = 1\nmin_ready = '2s'\n";
    put(&fleet.cli, &["till/db"], "old");
    fleet.write_app("till", &script, WITH_PASSWORD);
    fleet.apply(file, "", 0);
    fleet.write_app("till", &script, &format!("{WITH_PASSWORD}ready = '5m'\n"));
    fleet.apply(&format!("{file}{options}\ncanary = 'name=w1'\n"), "--detach", 0);
    fleet.expect_starts("till-w1", &["1 old", "2 old"]);
    put(&fleet.cli, &["till/db"], "new");
    fleet
}

#[test]
fn wrong_secret_stays_within_one_wave_during_an_upgrade() {
    let fleet = put_during_upgrade("*", "auto_rollback = true\ndeadline = '5s'");
    let till = fleet.wait_instance("till", |flow| {
        flow["secret_rollout"]["state"] == "failed" && flow["upgrade"]["state"] == "failed"
    });
    assert_eq!(fleet.starts("till-w2"), ["1 old"], "{till:#}");
    assert_mentions(&fleet.run("status", 1), &["the rollback to version 1 failed"]);
}

#[test]
fn secret_continues_once_a_rollback_has_shown_that_the_version_was_wrong() {
    let fleet = put_during_upgrade("2", "auto_rollback = true");
    fleet.wait_instance("till", |flow| flow["secret_rollout"]["state"] == "complete");
    fleet.expect_starts("till-w2", &["1 old", "1 new"]);
}

#[test]
fn secret_stays_within_one_wave_if_the_worker_on_which_it_fails_disconnects() {
    let mut fleet = put_during_upgrade("*", "");
    fleet.wait_instance("till", |flow| flow["upgrade"]["state"] == "failed");
    fleet.disconnect(0);
    fleet.wait_instance("till", |flow| flow["secret_rollout"]["state"] == "failed");
    assert_eq!(fleet.starts("till-w2"), ["1 old"]);
}

#[test]
fn revocation_that_fails_with_an_upgrade_names_it_and_is_no_problem_after_its_rollback() {
    let fleet = Fleet::start(2, "");
    put(&fleet.cli, &["till/db"], "old");
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow start till --batch 1 --min-ready 3s --wait", 0);
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow upgrade till --canary name=w1", 0);
    fleet.touch("crash-till-w1-2");
    let output = try_put(&fleet.cli, &["till/db", "--revoke", "--wait"], "new");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_mentions(&stderr(&output), &["the upgrade to version 2 has also changed that task"]);
    fleet.expect_starts("till-w2", &["1 old", "1 new"]);
    let wait_listed = |is_listed: bool| {
        wait_for("the problems", || {
            let text = fleet.cli.get("/v1/problems")?.to_string();
            if text.contains("secret till/db failed") == is_listed { Ok(()) } else { Err(text) }
        });
    };
    wait_listed(true);
    fleet.run("flow rollback till", 0);
    wait_listed(false);

    // A crash after a stable run has nothing to do with the secret.
    fleet.wait_instance("till", |flow| flow["convergence"]["settled"] == true);
    thread::sleep(Duration::from_millis(STABLE_RUN_MS));
    fleet.touch("crash-till-w1-1");
    fleet.crash("till-w1");
    let problems = wait_for("the crash loop", || {
        let text = fleet.cli.get("/v1/problems")?.to_string();
        if text.contains("task_crashing") { Ok(text) } else { Err(text) }
    });
    assert!(!problems.contains("secret till/db failed"), "{problems}");
}

#[test]
fn wave_names_the_lost_worker_that_it_waits_for() {
    let mut fleet = Fleet::start(2, "");
    fleet.deploy("till", "");
    fleet.run("flow start till --min-ready 1s --wait", 0);
    fleet.deploy("till", "");
    fleet.run("flow upgrade till --canary name=w1 --min-ready 1h --deadline 1h --detach", 0);
    wait_task(&fleet.cli, "till", "w1", |task| task["rollout_stage"] == "verifying");
    assert!(!fleet.run("flow show till", 0).contains("no response"));
    fleet.disconnect(0);
    assert_mentions(&fleet.run("flow show till", 0), &["no response yet from w1\n"]);
}
