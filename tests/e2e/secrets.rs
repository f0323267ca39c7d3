//! A new value of a secret reaches every task, and an old one returns only on request.

use crate::harness::changes::{Fleet, WITH_PASSWORD, assert_mentions};
use crate::harness::secrets::{assert_nowhere, files_with, put, wait_task};
use serde_json::json;

/// A job that records its password, and runs until the file `finish` exists.
const JOB_SCRIPT: &str = r#"#!/bin/sh
echo "started $PASSWORD" >>$DIR/backup-w1
until [ -e $DIR/finish ]; do sleep 0.2; done
echo "finished $PASSWORD" >>$DIR/backup-w1
"#;

#[test]
fn manual_and_automatic_rollbacks_keep_a_new_value() {
    let fleet = Fleet::start(1, "");
    put(&fleet.cli, &["till/db"], "old");
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow start till --name manual --min-ready 1s --wait", 0);
    fleet.run("flow start till --name auto --auto-rollback --min-ready 1s --wait", 0);
    // Version 2 never reports readiness, so both rollouts stay in their first wave.
    fleet.deploy("till", &format!("{WITH_PASSWORD}ready = 'socket'\n"));
    for instance in ["manual", "auto"] {
        fleet.run(&format!("flow upgrade {instance} --detach"), 0);
        fleet.expect_starts(&format!("{instance}-w1"), &["1 old", "2 old"]);
    }
    put(&fleet.cli, &["till/db"], "new");
    for task in ["manual-w1", "auto-w1"] {
        fleet.expect_starts(task, &["1 old", "2 old", "2 new"]);
    }

    fleet.crash("auto-w1");
    fleet.run("flow rollback manual", 0);
    assert!(fleet.wait_rollout("auto", "complete")["undoes"].is_object());
    for task in ["manual-w1", "auto-w1"] {
        fleet.expect_starts(task, &["1 old", "2 old", "2 new", "1 new"]);
    }
    assert_eq!(fleet.cli.json(&["secret", "list"])[0]["outdated_tasks"], 0);
}

#[test]
fn rolling_back_a_put_says_so_until_the_value_is_put_again() {
    let fleet = Fleet::start(1, "");
    put(&fleet.cli, &["till/db"], "old");
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow start till --min-ready 1s --wait", 0);
    put(&fleet.cli, &["till/db", "--wait"], "new");

    assert_eq!(fleet.instance("till")["rollback"]["secrets"], json!(["till/db"]));
    for line in ["flow rollback till --dry-run", "flow rollback till --undo secret", "flow show till"] {
        assert_mentions(&fleet.run(line, 0).to_lowercase(), &["till/db", "older value"]);
    }
    fleet.expect_starts("till-w1", &["1 old", "1 new", "1 old"]);
    assert_mentions(&fleet.run("flow rollback till --undo secret", 4), &["rolled back before"]);
    fleet.run("secret list", 0);
    let secret = fleet.cli.json(&["secret", "list"])[0].clone();
    assert_eq!(json!([secret["outdated_tasks"], secret["withdrawn_from"]]), json!([1, ["till"]]));

    fleet.deploy("till", WITH_PASSWORD);
    assert_mentions(&fleet.run("flow upgrade till", 0), &["till/db", "older value"]);
    put(&fleet.cli, &["till/db"], "new");
    fleet.expect_starts("till-w1", &["1 old", "1 new", "1 old", "2 old", "2 new"]);
    fleet.wait_instance("till", |flow| flow["outdated_secrets"] == json!([]));
}

/// The app `backup` declares the secret of the app `till`, whose task on `w2` is in a crash loop.
#[test]
fn a_put_passes_a_broken_task_and_spares_a_job_and_a_revoke_erases() {
    let mut fleet = Fleet::start(2, "");
    put(&fleet.cli, &["till/db"], "first-value");
    fleet.touch("crash-till-w2-1");
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow start till --min-ready 3s", 0);
    let job = "secrets = ['till/db']\nenv.PASSWORD = '{{ secrets.db }}'\nschedule.cron = '0 3 29 2 *'\n";
    fleet.run(&format!("app deploy {}", fleet.write_app("backup", JOB_SCRIPT, job).display()), 0);
    fleet.run("flow start backup --where name=w1 --wait", 0);
    fleet.run("flow run backup", 0);
    fleet.expect_starts("backup-w1", &["started first-value"]);
    wait_task(&fleet.cli, "till", "w2", |task| task["restarts"].as_u64() >= Some(3));

    assert_eq!(put(&fleet.cli, &["till/db"], "leaked-value")["rollouts"], json!(["backup", "till"]));
    assert_eq!(fleet.wait_rollout("till", "complete")["failures"], 0);
    fleet.expect_starts("till-w1", &["1 first-value", "1 leaked-value"]);
    fleet.touch("finish");
    fleet.wait_rollout("backup", "complete");
    fleet.run("flow run backup --wait", 0);
    let runs = ["started first-value", "finished first-value", "started leaked-value", "finished leaked-value"];
    fleet.expect_starts("backup-w1", &runs);

    fleet.disconnect(1);
    assert_eq!(put(&fleet.cli, &["till/db", "--revoke", "--wait"], "third-value")["unreached"], json!(["w2"]));
    assert_nowhere(&fleet.path("w1"), b"leaked-value");
    assert!(!files_with(&fleet.path("w2"), b"leaked-value").is_empty());
    assert_eq!(fleet.cli.json(&["secret", "list"])[0]["outdated_tasks"], 1);
    fleet.workers[1].start(&[]);
    assert_nowhere(&fleet.path("w2"), b"leaked-value");
    fleet.run("flow rollback till", 4);
    fleet.expect_starts("till-w1", &["1 first-value", "1 leaked-value", "1 third-value"]);
}
