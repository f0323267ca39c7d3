//! The main path of a Compose project: changes, rollbacks, a backup, and services that fail.

use crate::harness::compose::Fleet;
use crate::harness::process::{TaskReaper, stderr};

#[test]
fn a_project_keeps_its_data_through_upgrades_rollbacks_and_a_backup() {
    let Some(fleet) = Fleet::start() else { return };
    let cli = &fleet.cli;
    let task = fleet.run_stack();
    fleet.wait_log("web | hello you one rows 1 starts 1");
    assert!(!cli.text(&["task", "logs", "stack", "--service", "db"]).contains("hello"));
    assert_eq!(cli.text(&["task", "exec", &task, "--service", "web", "--", "id", "-u"]), "1000\n");
    assert!(stderr(&cli.run(&["task", "exec", &task, "--", "true"])).contains("one of db, web"));
    let usage = cli.json(&["task", "top", &task])[0].take();
    assert!(usage["processes"].as_u64() >= Some(5) && usage["memory_bytes"].as_u64() > Some(0), "{usage}");

    fleet.upgrade(&[("page", "two")]);
    fleet.wait_log("two rows 1 starts 2");
    cli.text(&["flow", "rollback", "stack", "--detach"]);
    fleet.wait_log("one rows 1 starts 3");
    assert_eq!(cli.text(&["task", "logs", "stack"]).matches("starts 1").count(), 1, "nothing is copied twice");
    fleet.stop();

    let tar = fleet.engine.dir.path().join("saved.tar");
    cli.text(&["data", "save", "stack", "worker-1", tar.to_str().unwrap()]);
    assert!(fleet.engine.shell("tar -tvf saved.tar --numeric-owner | grep volumes/rows/rows").contains(" 999/998 "));
    cli.text(&["data", "load", "stack", "worker-1", tar.to_str().unwrap()]);
    // The newest version was rolled back.
    cli.text(&["flow", "start", "stack", "--wait", "--force"]);
    // Only its owner can append to this file.
    fleet.wait_log("rows 2 starts 4");
    fleet.stop();
}

#[test]
fn a_service_that_crashes_or_hangs_is_restarted_alone_and_named() {
    let Some(mut fleet) = Fleet::start() else { return };
    fleet.run_stack();
    for (command, states) in [("pause", "paused\npaused"), ("resume", "running\nrunning")] {
        fleet.cli.text(&["flow", command, "stack"]);
        fleet.engine.wait_containers(states);
    }
    let crash =
        |service: &str| format!("kill -9 $(docker inspect -f '{{{{.State.Pid}}}}' {})", fleet.container(service));
    let db = fleet.process("db");
    fleet.engine.shell(&crash("web"));
    fleet.wait_task(|task| task["state"] == "running" && task["restarts"] == 1 && task["verdict"] == "retrying");
    fleet.wait_log("rows 1 starts 2");
    assert_eq!(fleet.process("db"), db);

    let web = fleet.process("web");
    fleet.engine.shell(&crash("db"));
    fleet.wait_log("service 'db' exited with code 137");
    let health = format!("docker inspect -f '{{{{.State.Health.Status}}}}' {}", &db[..64]);
    let rows = format!("docker exec {} wc -l /db/rows", &db[..64]);
    fleet.engine.wait_output(&rows, "2 /db/rows");
    fleet.engine.wait_output(&health, "healthy");
    fleet.engine.shell(&format!("docker exec {} touch /tmp/sick", fleet.container("db")));
    fleet.wait_task(|task| task["reason"] == "service 'db' is unhealthy");
    fleet.engine.wait_output(&rows, "3 /db/rows");
    assert_eq!(fleet.process("web"), web);

    // The containers outlive the worker and their guard, and what they print meanwhile is not lost.
    fleet.worker.kill();
    drop(TaskReaper(fleet.single.dir.path().to_owned()));
    assert_eq!(fleet.process("web"), web);
    fleet.engine.shell(&format!("docker restart {}", fleet.container("web")));
    fleet.worker.start(&[]);
    fleet.wait_task(|task| task["state"] == "starting");
    fleet.wait_log("starts 3");
    fleet.stop();
}
