//! Exit codes, defaults and `status` say what is really the case.

use crate::harness::apps::wait_logs;
use crate::harness::changes::{Fleet, SERVICE_SCRIPT, WITH_PASSWORD, assert_mentions};
use crate::harness::process::wait_for;
use crate::harness::secrets::{put, wait_task};

const DATABASE_SCRIPT: &str = "#!/bin/sh\necho sale >>$LONGSHORE_DATA/rows\nexec sleep 600\n";

/// Waits until `status` lists a problem of this kind, and returns it as text.
fn wait_problem(fleet: &Fleet, kind: &str) -> String {
    wait_for(kind, || {
        let status = fleet.cli.get("/v1/problems")?;
        let found = status["problems"].as_array().unwrap().iter().find(|problem| problem["kind"] == kind);
        found.map(ToString::to_string).ok_or_else(|| status.to_string())
    })
}

#[test]
fn no_command_succeeds_while_the_only_task_keeps_crashing() {
    let fleet = Fleet::start(1, "");
    let file = "[flows.till]\napp = 'till'\n";
    fleet.write_app("till", "#!/bin/sh\nsleep 2\nexit 3\n", "");
    assert_mentions(&fleet.apply(file, "", 1), &["code 3"]);
    fleet.apply(file, "", 1);
    assert_mentions(&fleet.run("flow upgrade till --wait", 1), &["keeps failing"]);
    wait_task(&fleet.cli, "till", "w1", |task| task["waiting"] == "backoff");
}

#[test]
fn task_that_is_not_sent_without_its_secret_says_so() {
    let fleet = Fleet::start(1, "");
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow start till --paused", 0);
    wait_task(&fleet.cli, "till", "w1", |task| task["waiting"] == "secret");
}

#[test]
fn no_command_plans_a_restart_of_a_task_that_has_yet_to_start() {
    let fleet = Fleet::start(1, "");
    let file = "[flows.till]\napp = 'till'\n";
    fleet.write_app("till", SERVICE_SCRIPT, WITH_PASSWORD);
    fleet.apply(file, "--detach", 0);
    wait_task(&fleet.cli, "till", "w1", |task| task["waiting"] == "secret");
    let app = fleet.write_app("till", SERVICE_SCRIPT, "");
    let deploy = format!("app deploy {} --upgrade --dry-run", app.display());
    let before_deployment = [fleet.apply(file, "--dry-run", 0), fleet.run(&deploy, 0)];
    fleet.deploy("till", "");
    let after_deployment = [fleet.apply(file, "--dry-run", 0), fleet.run("flow upgrade till --dry-run", 0)];
    for plan in before_deployment.into_iter().chain(after_deployment) {
        assert!(plan.contains("starts 1 task: w1") && !plan.contains("restarts"), "{plan}");
    }
    put(&fleet.cli, &["till/db"], "a");
    wait_task(&fleet.cli, "till", "w1", |task| task["state"] == "running");
    assert_mentions(&fleet.apply(file, "--dry-run", 0), &["restarts 1 task: w1"]);
}

#[test]
fn first_apply_waits_for_the_min_ready_of_its_command() {
    let fleet = Fleet::start(1, "");
    fleet.write_app("till", SERVICE_SCRIPT, "");
    fleet.apply("[flows.till]\napp = 'till'\nrollout.min_ready = '1h'\n", "--min-ready 1s", 0);
    let till = fleet.instance("till");
    assert_eq!(till["tasks"][0]["verdict"], "healthy");
    assert_eq!(till["rollout_options"]["min_ready_ms"], 3_600_000);
}

#[test]
fn change_that_was_rolled_back_returns_only_when_it_is_asked_for() {
    let fleet = Fleet::start(1, "");
    fleet.deploy("till", "");
    fleet.run("flow start till --min-ready 0s --wait", 0);
    fleet.deploy("till", "");
    fleet.run("flow upgrade till", 0);
    assert!(!fleet.run("flow rollback till", 0).contains("rolled back before"));
    assert_mentions(&fleet.run("flow rollback till --dry-run", 0), &["needs --force", "rolled back before"]);
    for line in ["flow rollback till", "flow upgrade till", "flow update till --app-version 2"] {
        assert_mentions(&fleet.run(line, 4), &["rolled back before", "--force"]);
    }
    assert_mentions(&fleet.run("flow start till --name other", 4), &["--app-version"]);
    fleet.run("flow stop till --wait", 0);
    assert_mentions(&fleet.run("flow start till", 4), &["rolled back before"]);
    fleet.run("flow start till --app-version 1 --wait", 0);
    fleet.run("flow upgrade till --to 2", 0);
    fleet.expect_starts("till-w1", &["1", "2", "1", "1", "2"]);
}

#[test]
fn rollback_after_a_put_asks_which_change_is_meant() {
    let fleet = Fleet::start(1, "");
    put(&fleet.cli, &["till/db"], "old");
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow start till --min-ready 1s --wait", 0);
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow upgrade till", 0);
    assert_mentions(&fleet.run("flow rollback till --undo secret", 4), &["not a new value of a secret"]);
    put(&fleet.cli, &["till/db", "--wait"], "new");
    assert_mentions(&fleet.run("flow rollback till", 4), &["till/db", "--undo secret", "--undo version"]);
    assert!(!fleet.run("flow rollback till --undo version", 0).contains("older value"));
    fleet.expect_starts("till-w1", &["1 old", "2 old", "2 new", "1 new"]);
}

#[test]
fn apply_refuses_a_dangerous_change_before_it_changes_any_instance() {
    let fleet = Fleet::start(2, "");
    let file = |extra: &str| {
        let flow = |name| format!("[flows.{name}]\napp = '{name}'\nrollout.min_ready = '0s'\n");
        flow("menu") + &flow("till") + extra
    };
    let write_apps = |settings| ["menu", "till"].map(|app| fleet.write_app(app, SERVICE_SCRIPT, settings));
    write_apps("");
    fleet.apply(&file(""), "", 0);
    write_apps("");
    assert_mentions(&fleet.apply(&file("where = 'name=w1'"), "", 4), &["would end", "--canary", "--force"]);
    assert_mentions(&fleet.apply(&file(""), "--freeze name=w3", 4), &["would spare no task"]);
    write_apps("data = 'scratch'\n");
    assert_mentions(&fleet.apply(&file(""), "--force", 4), &["`scratch`", "--purge"]);
    assert_eq!(fleet.instance("menu")["version"], 1);
    fleet.apply(&file(""), "--purge", 0);
    fleet.expect_starts("menu-w2", &["1", "2"]);
}

#[test]
fn rollback_after_an_automatic_one_has_nothing_to_undo() {
    let fleet = Fleet::start(1, "");
    put(&fleet.cli, &["till/db"], "a");
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow start till --min-ready 2s --auto-rollback --wait", 0);
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow upgrade till", 0);
    fleet.touch("crash-till-w1-3");
    fleet.deploy("till", WITH_PASSWORD);
    fleet.run("flow upgrade till", 1);
    assert_mentions(&fleet.run("flow rollback till", 4), &["nothing to undo"]);
    assert!(fleet.instance("till")["rollback"].is_null());
    put(&fleet.cli, &["till/db", "--revoke"], "b");
    assert_mentions(&fleet.run("flow rollback till", 4), &["nothing to undo"]);
    fleet.expect_starts("till-w1", &["1 a", "2 a", "3 a", "2 a", "2 b"]);
}

#[test]
fn defaults_and_drains_do_not_start_a_database_empty() {
    let fleet = Fleet::start(2, "");
    for worker in ["w1", "w2"] {
        fleet.run(&format!("node label {worker} site=ulm"), 0);
    }
    for (app, policy) in [("pinned", "pinned"), ("kept", "keep")] {
        let dir = fleet.write_app(app, DATABASE_SCRIPT, &format!("data = '{policy}'\n"));
        fleet.run(&format!("app deploy {}", dir.display()), 0);
        fleet.run(&format!("flow start {app} --on 1 --per site --min-ready 1s --wait"), 0);
    }
    fleet.run("flow stop pinned --wait", 0);
    assert_mentions(&fleet.run("flow start pinned", 4), &["would start empty", "--on 1 --per site"]);

    let kept = fleet.wait_instance("kept", |flow| flow["tasks"][0]["verdict"] == "healthy");
    fleet.run(&format!("node drain {}", kept["tasks"][0]["node_name"].as_str().unwrap()), 0);
    assert_mentions(&wait_problem(&fleet, "instance_down"), &["its data is pinned to", "--empty"]);
    fleet.run("flow stop kept --wait", 0);
    assert_mentions(&fleet.run("flow start kept", 4), &["would start empty", "--on 1 --per site"]);
}

#[test]
fn matching_worker_without_the_runtime_is_a_problem() {
    let mut fleet = Fleet::start(2, "");
    fleet.deploy("till", "");
    fleet.run("flow start till --wait", 0);
    fleet.disconnect(1);
    let mut worker = fleet.workers.remove(1).with_env("LONGSHORE_WORKER__RUNTIMES", "compose");
    worker.start(&[]);
    assert_mentions(&wait_problem(&fleet, "task_unplaced"), &["w2", "without the runtime 'exec'"]);
    let file = "[flows.till]\napp = 'till'\n";
    assert_mentions(&fleet.apply(file, "", 0), &["skipped 1 without the runtime 'exec': w2"]);
}

#[test]
fn first_apply_plans_no_task_without_the_runtime_and_says_what_it_waits_for() {
    let mut fleet = Fleet::start(2, "");
    fleet.disconnect(1);
    let mut worker = fleet.workers.remove(1).with_env("LONGSHORE_WORKER__RUNTIMES", "compose");
    worker.start(&[]);
    wait_for("w2 to return", || {
        let node = fleet.cli.get("/v1/nodes/w2")?;
        if node["state"] == "ready" { Ok(()) } else { Err(node.to_string()) }
    });
    fleet.write_app("till", SERVICE_SCRIPT, "");

    let plan = fleet.apply("[flows.till]\napp = 'till'\n", "--dry-run", 0);
    assert_mentions(&plan, &["starts 1 task: w1", "till: would skip 1 without the runtime 'exec': w2"]);

    let file = "[flows.till]\napp = 'till'\nwhere = 'name=w2'\nrollout.min_ready = '0s'\n";
    let output = fleet.apply(file, "--deadline 3s", 5);
    assert!(!output.contains("starts"), "{output}");
    assert_mentions(&output, &["till: pending: 1 task: no worker fits"]);
}

#[test]
fn first_apply_plans_a_reservation_and_does_not_guess_where_a_source_puts_tasks() {
    let fleet = Fleet::start(2, "");
    fleet.write_app("huge", SERVICE_SCRIPT, "reserve.memory = '900GiB'\n");
    let plan = fleet.apply("[flows.huge]\napp = 'huge'\n", "--dry-run", 0);
    assert!(!plan.contains("starts") && plan.contains("huge: pending: 2 tasks: it does not fit"), "{plan}");

    fleet.write_app("db", SERVICE_SCRIPT, "[flows.backup]\nentry = ['./run.sh']\ndata_from = 'main'\n");
    let file = "[flows.db]\napp = 'db'\nwhere = 'name=w1'\n[flows.copy]\napp = 'db'\nflow = 'backup'\n";
    let plan = fleet.apply(file, "--dry-run", 0);
    assert!(
        !plan.contains("w2") && plan.contains("copy: not checked, because it depends on an earlier step"),
        "{plan}"
    );
}

#[test]
fn log_says_why_the_health_check_has_restarted_the_task() {
    let fleet = Fleet::start(1, "");
    fleet.deploy("till", "health = { tcp = '127.0.0.1:1', interval = '1s', start_timeout = '1s' }\n");
    fleet.run("flow start till", 0);
    wait_logs(&fleet.cli, &["till"], "stopping the task: unhealthy");
}

#[test]
fn limited_summary_keeps_a_small_site_that_is_offline() {
    let mut fleet = Fleet::start(1, "");
    fleet.run("node label w1 site=ulm", 0);
    fleet.disconnect(0);
    let summary = fleet.cli.get("/v1/summary/nodes?by=label:site&limit=1").unwrap();
    assert_eq!(summary, serde_json::json!({"total": 2, "counts": {"ulm": 1}, "omitted": 1}));
}
