//! A service's `restart` policy means what it means to Compose.

use crate::harness::compose::Fleet;
use crate::harness::process::{TaskReaper, wait_for};
use serde_json::{Value, json};

const SHOP: &str = r#"services:
  db: {image: "box:1", init: true, command: sleep 900, volumes: ["rows:/db"]}
  migrate: {image: "box:1", restart: "no", command: sh -c 'echo migrate >> /db/runs; exit 1', volumes: ["rows:/db"]}
  sync: {image: "box:1", restart: "on-failure:1", command: sh -c 'echo sync >> /db/runs; exit 1', volumes: ["rows:/db"]}
  web:
    image: box:1
    command: sh -c 'echo web >> /db/runs'
    volumes: ["rows:/db"]
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes:
  rows:
"#;

/// Whether the database runs, and the task has given up on the failed services.
fn has_given_up(task: &Value) -> bool {
    let states = task["containers"].as_array().into_iter().flatten().map(|container| container["state"].clone());
    task["verdict"] == "failed" && Value::from_iter(states) == json!(["running", "exited", "exited", "created"])
}

#[test]
fn a_failed_service_runs_no_more_often_than_its_policy_says_even_after_a_power_cut() {
    let Some(mut fleet) = Fleet::start() else { return };
    let (has_succeeded, output) = fleet.apply(&[("compose.yaml", SHOP)], &[]);
    assert!(!has_succeeded && output.contains("1 of 1 tasks have failed"), "{output}");
    let runs = |fleet: &Fleet| fleet.exec("db", "sort /db/runs | xargs");
    let wait_until_given_up = |fleet: &Fleet| {
        wait_for("the failure", || {
            let task = fleet.cli.json(&["task", "show", "stack@worker-1"]);
            if has_given_up(&task) { Ok(()) } else { Err(task.to_string()) }
        });
    };
    wait_until_given_up(&fleet);
    assert_eq!(runs(&fleet), "migrate sync sync");
    let drain = fleet.cli.run(&["node", "drain", "worker-1"]);
    assert!(drain.status.code() == Some(4) && format!("{drain:?}").contains("will run again"), "{drain:?}");

    fleet.worker.kill();
    drop(TaskReaper(fleet.single.dir.path().to_owned()));
    fleet.engine.cut_power();
    fleet.worker.start(&[]);
    fleet.engine.wait_output("docker ps --format '{{.Label \"com.docker.compose.service\"}}'", "db");
    wait_until_given_up(&fleet);
    assert_eq!(runs(&fleet), "migrate sync sync");

    fleet.cli.text(&["task", "restart", "stack@worker-1"]);
    let count = "docker exec $(docker ps -q --filter label=com.docker.compose.service=db) grep -c migrate /db/runs";
    fleet.engine.wait_output(&format!("{count} || true"), "2");
}
