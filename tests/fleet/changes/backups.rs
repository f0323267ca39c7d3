//! `data_from`, `schedule.overdue`, and `data save` for many workers.

use crate::harness::apps::wait_logs;
use crate::harness::changes::{Fleet, assert_mentions};
use crate::harness::http::Connection;
use crate::harness::process::wait_for;
use serde_json::Value;
use std::fs;

/// The flow `main` writes its worker's name. Any other flow prints it, and tries to change it.
const SCRIPT: &str = r#"#!/bin/sh
if [ $LONGSHORE_FLOW = main ]; then echo "sales of $LONGSHORE_NODE in $LONGSHORE_INSTANCE" >$LONGSHORE_DATA/sales; exec sleep 600; fi
[ -e $DIR/fail ] && exit 1
cat $LONGSHORE_DATA_FROM/sales || exit
touch $LONGSHORE_DATA_FROM/sales 2>/dev/null && echo writable || echo read-only
"#;

fn deploy(fleet: &Fleet, backup_keys: &str, code: i32) -> String {
    let dir = fleet.write_app("db", SCRIPT, &format!("[flows.backup]\nentry = ['./run.sh']\n{backup_keys}"));
    fleet.run(&format!("app deploy {}", dir.display()), code)
}

fn wait_workers(fleet: &Fleet, instance: &str, expected: &[&str]) {
    wait_for(&format!("{instance} on {expected:?}"), || {
        let tasks = fleet.cli.get(&format!("/v1/tasks?instance={instance}"))?;
        let mut workers: Vec<_> = tasks.as_array().unwrap().iter().map(|task| task["node_name"].to_string()).collect();
        workers.sort();
        if workers.iter().map(|name| name.trim_matches('"')).eq(expected.iter().copied()) {
            Ok(())
        } else {
            Err(tasks.to_string())
        }
    });
}

fn wait_overdue(fleet: &Fleet, expected: bool) {
    wait_for(&format!("run_overdue to be {expected}"), || {
        let status: Value = serde_json::from_slice(&fleet.cli.run(&["status", "-o", "json"]).stdout).unwrap();
        let is_listed = status["problems"].as_array().unwrap().iter().any(|problem| problem["kind"] == "run_overdue");
        if is_listed == expected { Ok(()) } else { Err(status.to_string()) }
    });
}

#[test]
fn flow_with_data_from_follows_its_source_and_cannot_write_there() {
    let fleet = Fleet::start(2, "");
    assert_mentions(&deploy(&fleet, "data_from = 'backup'\n", 1), &["flows.backup.data_from"]);
    deploy(&fleet, "data_from = 'typo'\n", 0);
    assert_mentions(&fleet.run("flow start db/backup", 3), &["typo"]);
    assert_mentions(&fleet.run("flow start db/backup --name typo", 2), &["itself"]);

    deploy(&fleet, "data_from = 'main'\nschedule.cron = '0 3 29 2 *'\n", 0);
    fleet.run("flow start db/backup --name backup", 0);
    assert_mentions(&fleet.run("flow show backup", 0), &["without a task of 'main'"]);
    fleet.run("flow start db --name sales --where name=w2 --wait", 0);
    wait_workers(&fleet, "backup", &["w2"]);
    fleet.run("flow run backup --wait", 0);
    let log = wait_logs(&fleet.cli, &["backup"], "exited with code 0");
    let access = if rustix::process::geteuid().is_root() { "| read-only" } else { "data_from is not read-only" };
    assert_mentions(&log, &["sales of w2", access]);

    fleet.run("flow update sales --where name=w1 --detach --empty", 0);
    wait_workers(&fleet, "backup", &["w1"]);

    fleet.run("flow start db --name successor --where name=w1 --wait", 0);
    fleet.run("flow stop sales --wait", 0);
    wait_for("a backup of the successor", || {
        fleet.cli.try_json(&["flow", "run", "backup", "--wait"])?;
        let log = fleet.run("task logs backup", 0);
        if log.contains("in successor") { Ok(()) } else { Err(log) }
    });
}

#[test]
fn site_that_has_lost_its_backup_task_is_overdue() {
    let fleet = Fleet::start(2, "");
    deploy(&fleet, "data_from = 'db'\nschedule = { cron = '*/2 * * * * *', overdue = '6s' }\n", 0);
    fleet.run("node label w1 site=bonn", 0);
    fleet.run("node label w2 site=ulm", 0);
    fleet.run("flow start db --wait", 0);
    fleet.run("flow start db/backup --name backup --on 1 --per site --wait", 0);
    wait_workers(&fleet, "backup", &["w1", "w2"]);
    fleet.run("flow update db --where name=w1 --detach", 0);
    wait_for("the backup of ulm to be overdue", || {
        let status = String::from_utf8(fleet.cli.run(&["status"]).stdout).unwrap();
        if status.contains("backup in ulm, where it has no task, is overdue") { Ok(()) } else { Err(status) }
    });
    // The problem is that of the site's workers, so a further site gets an alert of its own.
    fleet.wait_event("problem.opened", |event| ["run_overdue", "w2"].iter().all(|it| event.to_string().contains(it)));
    let metrics = Connection::open(fleet.single.socket()).unwrap().call("GET", "/metrics", &[], b"").unwrap();
    let series = r#"longshore_problems{kind="run_overdue",severity="critical",name="backup"}"#;
    assert_mentions(&String::from_utf8(metrics.body).unwrap(), &[series]);
}

#[test]
fn apply_starts_a_source_first_and_changes_nothing_for_a_bad_one() {
    let fleet = Fleet::start(1, "");
    let apply = |main_keys: &str, source: &str, name: &str, code| {
        let backup =
            format!("[flows.backup]\nentry = ['./run.sh']\nschedule.cron = '0 3 29 2 *'\ndata_from = '{source}'");
        fleet.write_app("db", SCRIPT, &format!("{main_keys}\n{backup}"));
        fleet.apply(
            &format!("{name}\n[flows.copy]\napp = 'db'\nflow = 'backup'\n[flows.sales]\napp = 'db'\n"),
            "",
            code,
        )
    };
    assert_mentions(&apply("", "typo", "name = 'shops'", 2), &["apply.toml, line 2", "typo"]);
    assert_mentions(&apply("data_from = 'copy'", "sales", "name = 'shops'", 2), &["leads back to 'copy'"]);
    assert_eq!(fleet.cli.json(&["app", "list"]), Value::Array(Vec::new()));

    assert!(!apply("", "sales", "", 0).contains("warning"));
    assert_eq!(fleet.instance("copy")["tasks"][0]["state"], "scheduled");
}

#[test]
fn missing_success_is_a_problem_whatever_its_cause() {
    let mut fleet = Fleet::start(1, "");
    deploy(&fleet, "data_from = 'db'\nschedule = { cron = '* * * * * *', overdue = '4s' }\n", 0);
    fleet.run("flow start db --wait", 0);
    fleet.run("flow start db/backup --name backup --wait", 0);
    wait_logs(&fleet.cli, &["backup"], "exited with code 0");

    let fail = fleet.touch("fail");
    wait_overdue(&fleet, true);
    fs::remove_file(fail).unwrap();
    wait_overdue(&fleet, false);
    fleet.run("flow pause backup", 0);
    wait_overdue(&fleet, true);
    fleet.run("flow resume backup", 0);
    wait_overdue(&fleet, false);
    fleet.disconnect(0);
    wait_overdue(&fleet, true);
    fleet.workers[0].start(&[]);
    wait_overdue(&fleet, false);
    fleet.run("flow stop db --wait", 0);
    wait_workers(&fleet, "backup", &[]);
    wait_overdue(&fleet, true);
    fleet.run("flow stop backup", 0);
    wait_overdue(&fleet, false);
}

#[test]
fn data_of_many_workers_is_saved_and_each_miss_is_named() {
    let mut fleet = Fleet::start(3, "");
    deploy(&fleet, "", 0);
    fleet.run("flow start db --where 'name!=w3' --wait", 0);
    let dir = fleet.path("saved");
    let save = format!("data save db --dir {}", dir.display());
    let saved = || {
        let mut names: Vec<_> = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        let has_own_sales = |name: &str| {
            let tar = fs::read(dir.join(name)).unwrap();
            String::from_utf8_lossy(&tar).contains(&format!("sales of {}", &name[3..5]))
        };
        assert!(names.iter().all(|name| has_own_sales(name.to_str().unwrap())));
        fs::remove_dir_all(&dir).unwrap();
        names
    };
    fleet.run(&save, 2);
    fleet.run(&format!("{save} --all"), 0);
    assert_mentions(&fleet.run(&format!("{save} --all"), 4), &["exists; nothing was saved"]);
    assert_eq!(saved(), ["db-w1.tar", "db-w2.tar"]);
    fleet.run(&format!("{save} --where name=w3"), 3);

    fleet.run("flow update db --where name=w1 --detach", 0);
    wait_workers(&fleet, "db", &["w1"]);
    fleet.run(&format!("{save} --where name=w2"), 0);
    assert_eq!(saved(), ["db-w2.tar"]);

    fleet.run("flow stop db --wait", 0);
    fleet.run(&format!("{save} --all --batch 1"), 0);
    assert_eq!(saved(), ["db-w1.tar", "db-w2.tar"]);
    fleet.disconnect(0);
    assert_mentions(&fleet.run(&format!("{save} --all"), 6), &["saved 1 of 2; not saved: w1"]);
    assert_eq!(saved(), ["db-w2.tar"]);
}
