//! A restore stops and downgrades no working task.

use crate::harness::changes::{Fleet, SERVICE_SCRIPT, assert_mentions};
use crate::harness::process::{wait_feature_level, wait_for};
use crate::harness::secrets::wait_task;

fn start(workers: usize) -> Fleet {
    let fleet = Fleet::start(workers, "");
    wait_feature_level(&fleet.cli);
    fleet.deploy("till", "");
    fleet
}

fn wait_no_problem_of_the_restore(fleet: &Fleet) {
    wait_for("the tasks to match the cluster", || {
        let status = String::from_utf8_lossy(&fleet.cli.run(&["status"]).stdout).into_owned();
        if status.contains("restore has lost") || status.contains("restored snapshot") { Err(status) } else { Ok(()) }
    });
}

#[test]
fn a_newer_version_keeps_running_until_the_file_is_applied_again() {
    let mut fleet = start(2);
    for worker in ["w1", "w2"] {
        fleet.run(&format!("node label {worker} site={worker}"), 0);
    }
    let file = "[flows.till]\napp = 'till'\nrollout = { min_ready = '1s' }\n\
        [flows.db]\napp = 'till'\non = 1\nper = 'site'\nrollout = { min_ready = '1s' }\n";
    fleet.apply(file, "", 0);
    fleet.save_snapshot();
    fleet.deploy("till", "");
    fleet.apply(file, "", 0);
    fleet.restore();

    let summaries = ["till", "db"].map(|name| format!("{name}: 2 tasks changed since the restored snapshot"));
    fleet.wait_status(&[&summaries[0], &summaries[1], "it runs version 2, and the snapshot has version 1"]);
    let task = wait_task(&fleet.cli, "till", "w1", |task| task["reason"].is_string());
    assert_mentions(task["reason"].as_str().unwrap(), &["keeps what it ran before the restore"]);
    assert_mentions(&fleet.run("flow update till --where site", 4), &["--app-version"]);
    fleet.apply(file, "", 0);
    wait_no_problem_of_the_restore(&fleet);
    let applied = fleet.instance("till")["version"].to_string();
    for task in ["till-w1", "till-w2", "db-w1", "db-w2"] {
        assert_eq!(fleet.starts(task), ["1", "2", &applied], "{task}");
    }
}

#[test]
fn a_rollout_of_the_snapshot_is_repeated_only_by_an_operator() {
    let mut fleet = start(2);
    fleet.run("flow start till --batch 1 --min-ready 1s --wait", 0);
    fleet.deploy("till", "");
    fleet.run("flow upgrade till --min-ready 1h --detach", 0);
    let versions = |fleet: &Fleet| {
        let mut starts = ["till-w1", "till-w2"].map(|task| fleet.starts(task).join(" "));
        starts.sort();
        starts
    };
    wait_for("the first wave", || {
        if versions(&fleet) == ["1", "1 2"] { Ok(()) } else { Err(versions(&fleet).join(", ")) }
    });
    fleet.save_snapshot();
    fleet.run("flow rollback till --min-ready 1s", 0);
    fleet.restore();

    fleet.wait_status(&["a restore has interrupted it", "1 task changed since the restored snapshot"]);
    assert_eq!(versions(&fleet), ["1", "1 2 1"]);
    fleet.run("flow upgrade till --to 2 --min-ready 1s", 0);
    assert_eq!(versions(&fleet), ["1 2", "1 2 1 2"]);
    wait_no_problem_of_the_restore(&fleet);
}

#[test]
fn an_operator_can_return_to_the_version_of_the_snapshot_in_waves() {
    let mut fleet = start(2);
    fleet.run("flow start till --batch 1 --min-ready 1s --wait", 0);
    fleet.save_snapshot();
    fleet.deploy("till", "");
    fleet.run("flow upgrade till", 0);
    fleet.restore();
    fleet.wait_status(&["till: 2 tasks changed since the restored snapshot"]);

    for worker in ["w1", "w2"] {
        fleet.touch(&format!("crash-till-{worker}-1"));
    }
    fleet.run("flow upgrade till --to 1", 1);
    let mut versions = ["till-w1", "till-w2"].map(|task| fleet.starts(task).pop().unwrap());
    versions.sort();
    assert_eq!(versions, ["1", "2"]);
}

#[test]
fn tasks_that_the_snapshot_lacks_keep_their_processes_and_are_taken_over() {
    let mut fleet = start(3);
    fleet.run("node label --where name!=w2 open", 0);
    fleet.run("flow start till --where open --min-ready 1s --wait", 0);
    fleet.run("node drain w3", 0);
    fleet.save_snapshot();
    fleet.run("node label w2 open", 0);
    fleet.run("node ready w3", 0);
    let later = [
        "flow start till --name sign --where name=w1 --min-ready 1s --wait",
        "flow start till --name db --on one --when-lost wait --where name!=w3 --min-ready 1s --wait",
    ];
    for command in later {
        fleet.run(command, 0);
    }
    for worker in ["w2", "w3"] {
        wait_task(&fleet.cli, "till", worker, |task| task["state"] == "running");
    }
    let tasks = ["till-w1", "till-w2", "till-w3", "sign-w1", "db-w1", "db-w2"];
    let before = tasks.map(|task| fleet.starts(task));
    fleet.restore();

    wait_task(&fleet.cli, "till", "w3", |task| task["state"] == "running");
    fleet.wait_status(&["that the restore has lost", "w1", "w2"]);
    fleet.run("node label w2 open", 0);
    for command in later {
        fleet.run(command, 0);
    }
    wait_task(&fleet.cli, "till", "w2", |task| task["state"] == "running");
    wait_no_problem_of_the_restore(&fleet);
    assert_eq!(tasks.map(|task| fleet.starts(task)), before);
}

#[test]
fn no_rollback_starts_the_version_of_the_snapshot_on_newer_data() {
    let mut fleet = start(2);
    fleet.deploy("till", "data = 'keep'");
    fleet.run("flow start till --batch 1 --min-ready 1s --wait", 0);
    fleet.save_snapshot();
    fleet.deploy("till", "data = 'keep'");
    fleet.run("flow upgrade till", 0);
    fleet.restore();
    fleet.wait_status(&["till: 2 tasks changed since the restored snapshot"]);

    fleet.deploy("till", "data = 'keep'");
    let faulty = fleet.cli.json(&["app", "show", "till"])["versions"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["version"].as_u64())
        .max();
    for worker in ["w1", "w2"] {
        fleet.touch(&format!("crash-till-{worker}-{}", faulty.flatten().unwrap()));
    }
    assert_mentions(&fleet.run("flow upgrade till --auto-rollback", 1), &["on the data of version 3"]);
    assert_mentions(&fleet.run("flow rollback till", 4), &["on the data of version 3"]);
    let starts = ["till-w1", "till-w2"].map(|task| fleet.starts(task));
    assert!(starts.iter().all(|versions| !versions[1..].contains(&"2".to_owned())), "{starts:?}");
    assert!(starts.iter().any(|versions| versions == &["2", "3"]), "{starts:?}");
}

#[test]
fn commands_after_a_restore_reach_the_tasks_that_it_has_kept() {
    let mut fleet = start(1);
    fleet.deploy("scale", "env.PASSWORD = '{{ labels.vat }}'");
    fleet.run("node label w1 vat=1", 0);
    for command in
        ["flow start till --min-ready 1s --wait", "flow stop till --wait", "flow start scale --min-ready 1s --wait"]
    {
        fleet.run(command, 0);
    }
    fleet.save_snapshot();
    fleet.run("flow start till --min-ready 1s --wait", 0);
    fleet.run("node label w1 vat=2 --wait", 0);
    fleet.workers[0].suspend();
    fleet.restore();
    fleet.run("node label w1 vat=3", 0);
    fleet.run("flow stop till", 0);
    fleet.workers[0].signal(rustix::process::Signal::CONT);
    wait_for("the label and the stop", || {
        let seen = (fleet.starts("scale-w1").pop().unwrap(), fleet.is_running("till-w1"));
        if seen == ("1 3".to_owned(), false) { Ok(()) } else { Err(format!("{seen:?}")) }
    });
}

#[test]
fn the_loss_of_an_adopted_tasks_data_is_reported() {
    let mut fleet = start(1);
    let script =
        SERVICE_SCRIPT.replace("exec sleep", "touch $LONGSHORE_DATA/rows; echo $LONGSHORE_DATA >$DIR/data\nexec sleep");
    fleet.run(&format!("app deploy {}", fleet.write_app("db", &script, "data = 'pinned'").display()), 0);
    fleet.run("node drain w1", 0);
    fleet.run("flow start db --on one", 0);
    fleet.save_snapshot();
    fleet.run("node ready w1", 0);
    wait_task(&fleet.cli, "db", "w1", |task| task["verdict"] == "healthy");
    fleet.restore();
    wait_task(&fleet.cli, "db", "w1", |task| task["state"] == "running");
    assert_eq!(fleet.starts("db-w1").len(), 1);

    let data = std::fs::read_to_string(fleet.shared_dir().join("data")).unwrap();
    std::fs::remove_file(format!("{}/rows", data.trim())).unwrap();
    fleet.reboot(0);
    fleet.wait_status(&["started empty, without the earlier data"]);
}

#[test]
fn a_task_with_a_lease_starts_again_with_the_version_that_it_ran() {
    let mut fleet = start(1);
    let file = "[flows.db]\napp = 'till'\non = 1\nrollout = { min_ready = '1s' }\n";
    fleet.apply(file, "", 0);
    fleet.save_snapshot();
    fleet.deploy("till", "");
    fleet.apply(file, "", 0);
    fleet.restore();

    fleet.expect_starts("db-w1", &["1", "2", "2"]);
    fleet.wait_status(&["the newer version 2 has run on its data"]);
    fleet.apply(file, "", 0);
    assert_eq!(fleet.starts("db-w1"), ["1", "2", "2", &fleet.instance("db")["version"].to_string()]);
}
