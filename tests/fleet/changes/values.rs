//! A wrong label or secret value reaches one wave, however many commands follow.

use crate::harness::changes::{Fleet, assert_mentions};
use crate::harness::process::{stderr, wait_feature_level, wait_for};
use crate::harness::secrets::{put, try_put, wait_task};
use std::fs;
use std::os::unix::fs::PermissionsExt;

const WORKERS: [&str; 3] = ["w1", "w2", "w3"];
/// Records its values in the file `till-NODE`, and crashes if one of them is `wrong`.
const SCRIPT: &str = r#"#!/bin/sh
values="$(cat $LONGSHORE_CONFIG/vat) $DB $CARD"
echo $$ >$DIR/till-$LONGSHORE_NODE.pid
echo $values >>$DIR/till-$LONGSHORE_NODE
case $values in *wrong*) exit 1;; esac
exec sleep 600
"#;
const FLOW: &str =
    "secrets = ['db', 'card']\nenv.DB = '{{ secrets.db }}'\nenv.CARD = '{{ secrets.card }}'\nfiles.vat = 'vat.j2'\n";

fn start_tills() -> Fleet {
    let fleet = Fleet::start(WORKERS.len(), "");
    wait_feature_level(&fleet.cli);
    fleet.run("node label --where role=worker vat=19", 0);
    put(&fleet.cli, &["till/db"], "db1");
    put(&fleet.cli, &["till/card"], "card1");
    let dir = fleet.write_app("till", SCRIPT, FLOW);
    fs::write(dir.join("vat.j2"), "{{ labels.vat }}").unwrap();
    fleet.run(&format!("app deploy {}", dir.display()), 0);
    fleet.run("flow start till --batch 1 --min-ready 2s --wait", 0);
    fleet
}

fn last_start(fleet: &Fleet, worker: &str) -> String {
    fleet.starts(&format!("till-{worker}")).pop().unwrap()
}

/// The workers on which a process has started with a wrong value.
fn reached(fleet: &Fleet) -> Vec<&'static str> {
    let has_wrong = |worker: &&str| fleet.starts(&format!("till-{worker}")).iter().any(|line| line.contains("wrong"));
    WORKERS.into_iter().filter(has_wrong).collect()
}

fn drain_and_return(fleet: &Fleet, worker: &str) {
    fleet.run(&format!("node drain {worker}"), 0);
    let starts = fleet.starts(&format!("till-{worker}")).len();
    fleet.run(&format!("node ready {worker}"), 0);
    wait_start(fleet, worker, starts + 1);
    wait_task(&fleet.cli, "till", worker, |task| task["state"] == "running");
}

fn wait_start(fleet: &Fleet, worker: &str, count: usize) {
    wait_for("the till to start", || {
        let starts = fleet.starts(&format!("till-{worker}"));
        if starts.len() >= count { Ok(()) } else { Err(format!("{starts:?}")) }
    });
}

#[test]
fn a_wrong_label_stops_after_one_wave_and_its_correction_reaches_every_till() {
    let mut fleet = start_tills();
    assert_mentions(&fleet.run("node label --where role=worker rack=7 --dry-run", 0), &["no task is affected"]);
    fleet.run("node label --where role=worker rack=7 --wait", 0);
    assert!(fleet.instance("till")["secret_rollout"].is_null());

    let output = fleet.run("node label --where role=worker vat=wrong --wait", 1);
    assert_mentions(&output, &["the label vat", "`longshore node label` with a corrected value"]);
    let [broken] = reached(&fleet)[..] else { panic!("{:?}", reached(&fleet)) };
    assert_mentions(&fleet.run("node label --where role=worker vat=wrong", 0), &["has failed with new values"]);
    assert_mentions(&fleet.run("flow rollback till", 4), &["its last change is a label"]);
    fleet.wait_status(&["the rollout of label vat failed", "an older value of label vat"]);

    let spared = Vec::from_iter((0..WORKERS.len()).filter(|index| WORKERS[*index] != broken));
    drain_and_return(&fleet, WORKERS[spared[0]]);
    fleet.reboot(spared[1]);
    wait_start(&fleet, WORKERS[spared[1]], 2);
    assert_eq!(reached(&fleet), [broken]);

    wait_task(&fleet.cli, "till", WORKERS[spared[1]], |task| task["state"] == "running");
    fleet.run("node label --where role=worker vat=7 --wait", 0);
    assert_eq!(WORKERS.map(|worker| last_start(&fleet, worker)), ["7 db1 card1"; 3]);
}

#[test]
fn a_till_whose_label_is_removed_starts_with_the_one_that_it_last_ran_with() {
    let mut fleet = start_tills();
    assert_mentions(&fleet.run("node label w1 vat- --wait", 1), &["vat.j2:1"]);
    fleet.single.control.kill();
    fleet.reboot(0);
    wait_start(&fleet, "w1", 2);
    assert_eq!(fleet.starts("till-w1"), ["19 db1 card1"; 2]);
}

#[test]
fn a_till_whose_label_is_removed_still_gives_up_a_revoked_value() {
    let fleet = start_tills();
    fleet.run("node label w1 vat- --wait", 1);
    put(&fleet.cli, &["till/db", "--revoke"], "db2");
    wait_start(&fleet, "w1", 2);
    assert_eq!(fleet.starts("till-w1"), ["19 db1 card1", "19 db2 card1"]);
    fleet.wait_status(&["vat.j2:1"]);
}

#[test]
fn a_failed_secret_value_reaches_no_further_till_by_any_command() {
    let fleet = start_tills();
    assert_eq!(try_put(&fleet.cli, &["till/db", "--wait"], "wrong").status.code(), Some(1));
    let [broken] = reached(&fleet)[..] else { panic!("{:?}", reached(&fleet)) };
    let spared = WORKERS.into_iter().find(|worker| *worker != broken).unwrap();

    let repeated = try_put(&fleet.cli, &["till/db", "--wait"], "wrong");
    assert_eq!(repeated.status.code(), Some(1));
    assert_mentions(&stderr(&repeated), &["has failed with new values", "correct its value"]);
    let plan = try_put(&fleet.cli, &["till/card", "--dry-run"], "card2").stdout;
    let plan: serde_json::Value = serde_json::from_slice(&plan).unwrap();
    assert_eq!(plan["plan"][0]["restart"], serde_json::json!([broken]));
    assert!(!fleet.run(&format!("node label {spared} vat=7 --dry-run"), 0).contains("restarts"));
    assert_eq!(try_put(&fleet.cli, &["till/card", "--wait"], "card2").status.code(), Some(1));
    fleet.run(&format!("node label {spared} vat=7 --wait"), 1);
    drain_and_return(&fleet, spared);
    try_put(&fleet.cli, &["till/card", "--revoke", "--wait"], "card3");
    assert_eq!((reached(&fleet), last_start(&fleet, spared)), (vec![broken], "19 db1 card3".to_owned()));

    put(&fleet.cli, &["till/db", "--wait"], "db2");
    assert_eq!([broken, spared].map(|worker| last_start(&fleet, worker)), ["19 db2 card3", "7 db2 card3"]);
}

#[test]
fn an_unrelated_put_does_not_bring_the_value_that_broke_a_drained_till() {
    let fleet = start_tills();
    try_put(&fleet.cli, &["till/db", "--wait"], "wrong");
    let [broken] = reached(&fleet)[..] else { panic!("{:?}", reached(&fleet)) };
    fleet.run(&format!("node drain {broken}"), 0);
    assert_eq!(try_put(&fleet.cli, &["till/card", "--wait"], "card2").status.code(), Some(1));
    assert_eq!(reached(&fleet), [broken]);
    put(&fleet.cli, &["till/db", "--wait"], "db2");
    let spared = WORKERS.into_iter().find(|worker| *worker != broken).unwrap();
    assert_eq!(last_start(&fleet, spared), "19 db2 card2");
}

#[test]
fn a_value_that_a_restore_has_lost_is_replaced_in_waves() {
    let mut fleet = start_tills();
    fleet.save_snapshot();
    put(&fleet.cli, &["till/db", "--wait"], "db2");
    fleet.restore();
    for worker in WORKERS {
        wait_task(&fleet.cli, "till", worker, |task| task["reason"].to_string().contains("secret put till/db"));
    }
    assert_eq!(try_put(&fleet.cli, &["till/db", "--wait"], "wrong").status.code(), Some(1));
    let [broken] = reached(&fleet)[..] else { panic!("{:?}", reached(&fleet)) };
    let spared = WORKERS.into_iter().find(|worker| *worker != broken).unwrap();
    assert_eq!(last_start(&fleet, spared), "19 db2 card1");
    put(&fleet.cli, &["till/db", "--wait"], "db3");
    assert_eq!([broken, spared].map(|worker| last_start(&fleet, worker)), ["19 db3 card1"; 2]);
}

#[test]
fn a_restore_leaves_a_till_its_newer_label() {
    let mut fleet = start_tills();
    fleet.save_snapshot();
    fleet.run("node label w1 vat=7 --wait", 0);
    fleet.restore();
    let wait_advice = |is_listed: bool| {
        wait_for("the advice to change", || {
            let status = String::from_utf8_lossy(&fleet.cli.run(&["status"]).stdout).into_owned();
            if status.contains("`longshore node label w1 vat=7`") == is_listed { Ok(()) } else { Err(status) }
        });
    };
    wait_advice(true);
    put(&fleet.cli, &["till/card", "--wait"], "card2");
    fleet.run("node label w1 vat=7 --wait", 0);
    wait_advice(false);
    assert_eq!(fleet.starts("till-w1"), ["19 db1 card1", "7 db1 card1", "7 db1 card2"]);
}

#[test]
fn the_task_of_a_new_site_does_not_start_with_the_previous_sites_label() {
    let fleet = Fleet::start(1, "");
    wait_feature_level(&fleet.cli);
    fleet.run("node label w1 site=ulm rack=1", 0);
    fleet.deploy("db", "env.PASSWORD = '{{ labels.site }}-{{ labels.rack }}'");
    // Each site's task has a Unix user of its own.
    std::fs::set_permissions(fleet.touch("db-w1"), PermissionsExt::from_mode(0o666)).unwrap();
    fleet.run("flow start db --on 1 --per site --min-ready 1m", 0);
    wait_task(&fleet.cli, "db", "w1", |task| task["state"] == "running");
    fleet.run("node label w1 rack=2", 0);
    fleet.expect_starts("db-w1", &["1 ulm-1", "1 ulm-2"]);
    wait_task(&fleet.cli, "db", "w1", |task| task["state"] == "running");
    fleet.run("node label w1 site=kiel", 0);
    fleet.expect_starts("db-w1", &["1 ulm-1", "1 ulm-2", "1 kiel-2"]);
}
