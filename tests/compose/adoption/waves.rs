//! An adoption is a switch: it waits for the window, and only a command repeats it or ends its task.

use super::{ADOPT, PROJECT};
use crate::harness::compose::{Fleet, assert_applied, start_worker};
use crate::harness::process::{stderr, wait_for};
use crate::harness::secrets;
use crate::harness::workers::wait_responsive;

const FILES: [(&str, &str); 4] = [ADOPT, ("compose.yaml", PROJECT), ("acme.json", ""), ("conf/a", "")];

/// Applies the app `stack` with further keys of the apply file.
fn apply(fleet: &Fleet, keys: &str, options: &[&str]) -> (bool, String) {
    let text = format!("[flows.stack]\napp = './stack'\nrollout = {{ min_ready = '1s' }}\n{keys}\n");
    let file = fleet.write(".", &[("fleet.toml", &text)]).join("fleet.toml");
    let output = fleet.cli.run(&[&["apply", "-f", file.to_str().unwrap()], options].concat());
    (output.status.success(), stderr(&output))
}

#[test]
fn a_shop_that_joins_waits_for_the_window_and_no_rollback_ends_it() {
    let Some(fleet) = Fleet::start() else { return };
    fleet.start_by_hand(PROJECT);
    fleet.write("stack", &FILES);
    let hour = fleet.engine.shell("date -u -d '12 hours' +%-H");
    let (process, window) = (fleet.process("db"), format!("window = {{ cron = '0 {hour} * * *', length = '1h' }}"));
    assert_applied(apply(&fleet, &format!("where = 'pilot'\n{window}"), &[]), true, &[]);
    assert_applied(apply(&fleet, &window, &[]), true, &["has a maintenance window, but a new task waits"]);
    fleet.wait_task(|task| task["hand_run"] == true && task["change"]["phase"] == "staged");
    assert_eq!(fleet.process("db"), process);
    let events = fleet.cli.text(&["events"]);
    assert!(!events.contains("task.started") && !events.contains("task.ended"), "{events}");

    assert_applied(apply(&fleet, &window, &["--now"]), true, &["has adopted project 'stack'"]);
    let refused = fleet.cli.run(&["flow", "rollback", "stack"]);
    assert!(!refused.status.success() && stderr(&refused).contains("the project that it has adopted"), "{refused:?}");
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn neither_a_restore_nor_the_next_apply_restarts_an_adopted_shop() {
    let Some(mut fleet) = Fleet::start() else { return };
    let [snapshot, restored] = ["before.snap", "restored"].map(|name| fleet.single.dir.path().join(name));
    fleet.start_by_hand(PROJECT);
    fleet.cli.text(&["snapshot", "save", snapshot.to_str().unwrap()]);
    assert_applied(fleet.apply(&FILES, &[]), true, &["has adopted"]);
    let process = fleet.process("db");

    fleet.cli.text(&["snapshot", "restore", snapshot.to_str().unwrap(), "--data", restored.to_str().unwrap()]);
    fleet.single.restart_on(&restored);
    fleet.cli = fleet.single.cli();
    wait_responsive(&fleet.single, "worker-1");
    assert_eq!(fleet.process("db"), process);
    assert_applied(fleet.apply(&[], &[]), true, &[]);
    fleet.wait_task(|task| task["state"] == "running");
    assert_eq!(fleet.process("db"), process);
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn a_new_secret_does_not_repeat_a_failed_adoption_but_a_restart_does() {
    let Some(fleet) = Fleet::start() else { return };
    fleet.start_by_hand(PROJECT);
    fleet.write("stack", &FILES);
    let app =
        format!("{}adopt_accept = ['db:command']\nsecrets = ['key']\nenv.KEY = '{{{{ secrets.key }}}}'\n", ADOPT.1);
    let project = PROJECT.replace("test ! -e /conf/bad", "test ${KEY} = right");
    secrets::put(&fleet.cli, &["stack/key"], "wrong");
    assert_applied(fleet.apply(&[("app.toml", &app), ("compose.yaml", &project)], &[]), false, &["runs again"]);
    let process = fleet.process("db");

    secrets::put(&fleet.cli, &["stack/key", "--wait"], "right");
    assert_eq!((fleet.wait_task(|_| true)["state"].as_str(), fleet.process("db")), (Some("failed"), process));
    fleet.cli.text(&["task", "restart", "stack-2"]);
    fleet.wait_task(|task| task["state"] == "running");
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn a_project_that_does_not_return_leaves_its_neighbour_as_the_last_of_the_site() {
    let Some(fleet) = Fleet::start() else { return };
    let project =
        "services:\n  db: {image: 'box:1', init: true, command: sleep 900, volumes: ['./acme.json:/etc/a:ro']}\n";
    let _neighbour = start_worker("worker-2", &fleet.single, &fleet.engine);
    for (worker, label) in [("worker-1", "project=stack"), ("worker-2", "project=none")] {
        wait_for("the worker", || fleet.cli.get(&format!("/v1/nodes/{worker}")));
        fleet.cli.text(&["node", "label", worker, "site=ulm", label]);
    }
    fleet.start_by_hand(project);
    let app = "runtime = 'compose'\n[flows.main]\nadopt = '{{ labels.project }}'\nadopt_accept = ['db:command']\n";
    let fragile = project.replace("sleep 900", "sh -c 'until test -e /crash; do sleep 0.1; done; exit 1'");
    assert!(
        fleet.deploy(&[("app.toml", app), ("compose.yaml", &fragile), ("acme.json", "keys\n")], &[]).status.success()
    );
    fleet.cli.text(&["flow", "start", "stack", "--min-ready", "1h"]);
    let task = fleet.wait_task(|task| task["reason"].to_string().contains("waiting for min_ready"));
    // Docker cannot mount a directory on the old container's file.
    fleet.engine.shell("rm by-hand/stack/acme.json; mkdir by-hand/stack/acme.json");
    fleet.cli.run(&["task", "exec", task["task"].as_str().unwrap(), "--", "touch", "/crash"]);
    fleet.wait_task(|task| task["data_note"].to_string().contains("has left project 'stack' down"));

    assert!(fleet.deploy(&[("compose.yaml", project)], &[]).status.success());
    fleet.cli.text(&["flow", "upgrade", "stack", "--freeze", "name=worker-1", "--detach"]);
    wait_for("the gate to hold the neighbour", || {
        let shown = fleet.cli.text(&["flow", "show", "stack"]);
        if shown.contains("until stack on worker-1 is ready") { Ok(()) } else { Err(shown) }
    });
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn a_project_of_compose_1_stops_in_the_order_of_the_new_file() {
    let Some(fleet) = Fleet::start() else { return };
    for (service, delay) in [("db", 0), ("web", 1)] {
        let labels = ["project=stack", "oneoff=False", &format!("service={service}")];
        let labels = labels.map(|label| format!("--label com.docker.compose.{label}")).join(" ");
        let script = format!("trap \"sleep {delay}; echo {service} >> /log/order; exit\" TERM; sleep 900 & wait");
        fleet.engine.shell(&format!("docker run -d {labels} -v $PWD/notes:/log box:1 sh -c '{script}'"));
    }
    let service = "{image: 'box:1', init: true, command: sleep 900";
    let project = format!("services:\n  db: {service}}}\n  web: {service}, depends_on: [db]}}\n");
    let app = format!("{}adopt_accept = true", ADOPT.1);
    assert_applied(fleet.apply(&[("app.toml", &app), ("compose.yaml", &project)], &[]), true, &["has adopted"]);
    assert_eq!(fleet.engine.shell("cat notes/order"), "web\ndb");
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}
