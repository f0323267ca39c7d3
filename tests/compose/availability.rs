//! What a change, a failure or a stop of one service means for the others.

use crate::harness::browser::Browser;
use crate::harness::compose::Fleet;
use crate::harness::process::{TaskReaper, stderr, wait_for};
use crate::harness::secrets::{assert_nowhere, put};
use longshore_testkit::has_executables;

impl Fleet {
    fn read(&self, service: &str, path: &str) -> String {
        self.engine.shell(&format!("docker exec {} cat {path}", self.container(service)))
    }

    fn network(&self) -> String {
        self.engine.shell("docker network ls -q --filter label=com.docker.compose.project")
    }
}

const APP: &str = "runtime = 'compose'\n[flows.main]\nsecrets = ['key']\nfiles.key = 'key'\n";

/// The printer crashes while its volume has the file `unplugged`.
const SHOP: &str = r#"services:
  db: {image: "box:1", init: true, command: sleep 900, volumes: ["./conf:/conf:ro", "rows:/db"], ulimits: {core: 0}}
  printer:
    image: box:1
    init: true
    command: sh -c 'until test -e /db/unplugged; do sleep 0.2; done; exit 4'
    volumes: [rows:/db]
  web:
    image: box:1
    init: true
    command: sh -c 'grep -v bad /page && exec sleep 900'
    volumes: ["${LONGSHORE_CONFIG}/key:/key:ro"]
    configs: [{source: page, target: /page}]
configs:
  page: {file: ./page}
volumes:
  rows:
"#;

#[test]
fn changes_and_failures_touch_only_their_own_service() {
    let Some(fleet) = Fleet::start() else { return };
    let files = [("app.toml", APP), ("compose.yaml", SHOP), ("key", "{{ secrets.key }}"), ("conf/a", "steady")];
    assert!(fleet.deploy(&[&files[..], &[("page", "one")]].concat(), &[]).status.success());
    put(&fleet.cli, &["stack/key"], "first-value");
    let task = fleet.run(&[]);
    fleet.upgrade(&[("page", "two")]);
    let (db, network) = (fleet.process("db"), fleet.network());

    fleet.engine.shell(&format!("docker exec {} touch /db/unplugged", fleet.container("db")));
    fleet.wait_task(|task| task["state"] == "running" && task["reason"] == "service 'printer' exited with code 4");
    fleet.upgrade(&[("page", "three")]);
    assert_eq!(fleet.read("web", "/page"), "three");
    let status = fleet.cli.run(&["status"]);
    assert!(!status.status.success() && format!("{status:?}").contains("'printer' exited with code 4"), "{status:?}");

    let refusal = stderr(&fleet.deploy(&[("page", "bad")], &["--upgrade", "--auto-rollback"]));
    assert!(refusal.contains("service 'web' exited with code 1"), "{refusal}");
    fleet.wait_task(|task| task["state"] == "running" && task["version"] == 3);
    put(&fleet.cli, &["stack/key"], "second-value");
    let key = "docker exec $(docker ps -q --filter label=com.docker.compose.service=web) cat /key";
    fleet.engine.wait_output(key, "second-value");
    fleet.wait_task(|task| task["state"] == "running" && task["outdated_secrets"].as_array().unwrap().is_empty());
    assert_nowhere(&fleet.single.dir.path().join("worker-1"), b"first-value");
    assert_eq!((fleet.process("db"), fleet.read("db", "/conf/a")), (db.clone(), "steady".to_owned()));

    let web = fleet.process("web");
    fleet.cli.text(&["task", "restart", &task, "--service", "web"]);
    assert!(fleet.process("web") != web && fleet.process("db") == db);
    assert!(stderr(&fleet.cli.run(&["task", "restart", &task, "--service", "x"])).contains("one of db, printer, web"));
    wait_for("the services in `task show`", || {
        let text = fleet.cli.text(&["task", "show", &task]).split_whitespace().collect::<Vec<_>>().join(" ");
        let is_shown = text.contains("db running - box:1 0") && text.contains("web running - box:1 1");
        if is_shown && text.contains("printer exited (4)") { Ok(()) } else { Err(text) }
    });

    fleet.cli.text(&["task", "restart", &task]);
    let replaced =
        format!("docker ps -q --no-trunc --filter label=com.docker.compose.service=db | grep -vc {}", &db[..64]);
    fleet.engine.wait_output(&replaced, "1");
    assert_eq!(fleet.network(), network);
    fleet.stop();
    assert_nowhere(&fleet.single.dir.path().join("worker-1"), b"second-value");
}

/// Three services in a chain ignore their signal, and the database's hook fails. One after another, they would use up
/// the flow's 20 s before the database gets its signal.
const CHAIN: &str = r#"x-deaf: &deaf {image: "box:1", command: sleep 900, stop_grace_period: 8s, restart: always}
services:
  db:
    image: box:1
    restart: always
    command: sh -c 'trap "sleep 1; echo closed; exit" TERM; echo open; while :; do sleep 0.2; done'
    stop_grace_period: 12s
    pre_stop: [{command: "false"}]
  a: {<<: *deaf, depends_on: [db]}
  b: {<<: *deaf, depends_on: [a]}
  c: {<<: *deaf, depends_on: [b]}
"#;

#[test]
fn a_stop_signals_every_service_in_time_and_is_finished_after_a_power_cut() {
    let Some(mut fleet) = Fleet::start() else { return };
    let task = fleet
        .run(&[("compose.yaml", CHAIN), ("app.toml", "runtime = 'compose'\n[flows.main]\nstop.timeout = '20s'\n")]);
    fleet.stop();
    let log = format!("cat {}/worker-1/tasks/{task}/log/*", fleet.single.dir.path().display());
    assert!(fleet.engine.shell(&log).contains("db | closed"));

    fleet.cli.text(&["flow", "start", "stack", "--wait"]);
    fleet.cli.text(&["flow", "stop", "stack"]);
    fleet.wait_task(|task| task["state"] == "stopping");
    let stop_file =
        format!("grep -c '\"leaves\": *true' {}/worker-1/tasks/{task}/task.json", fleet.single.dir.path().display());
    fleet.engine.wait_output(&stop_file, "1");
    fleet.worker.kill();
    drop(TaskReaper(fleet.single.dir.path().to_owned()));
    fleet.engine.cut_power();
    assert_ne!(fleet.container("db"), "");
    fleet.worker.start(&[]);
    fleet.engine.wait_containers("");
}

#[test]
fn an_engine_that_starts_after_its_worker_fails_neither_a_task_nor_a_change() {
    let Some(mut fleet) = Fleet::start() else { return };
    let boot_without_engine = |fleet: &mut Fleet| {
        fleet.worker.kill();
        drop(TaskReaper(fleet.single.dir.path().to_owned()));
        fleet.engine.shell("mv docker.sock hidden.sock");
        fleet.worker.start(&[]);
        fleet.wait_task(|task| task["waiting"] == "runtime");
    };
    fleet.run(&[("compose.yaml", "services:\n  web: {image: 'box:1', init: true, command: sleep 900}\n")]);
    boot_without_engine(&mut fleet);
    fleet.engine.shell("mv hidden.sock docker.sock");
    assert_eq!(fleet.wait_task(|task| task["state"] == "running")["restarts"], 1);
    let events = fleet.cli.text(&["events"]);
    assert_eq!(events.matches("task.ended").count(), 1, "{events}");

    assert!(fleet.deploy(&[("page", "two")], &[]).status.success());
    boot_without_engine(&mut fleet);
    let upgrade = fleet.cli.spawn(&["flow", "upgrade", "stack", "--min-ready=1s"]);
    fleet.wait_task(|task| task["change"]["phase"] == "preparing");
    fleet.engine.shell("mv hidden.sock docker.sock");
    let output = upgrade.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_changed_definition_is_applied_and_neither_a_failed_hook_nor_a_prune_holds_a_version_back() {
    if !has_executables(&["docker-compose"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    // Debian's Compose has no `pre_start`.
    fleet.engine.use_installed_compose();
    let project = |size: &str, hook: &str| {
        format!(
            "services:\n  web: {{image: 'box:2', init: true, command: sleep 900, volumes: ['scratch:/s'], {hook}}}\n\
            volumes:\n  scratch: {{driver_opts: {{type: tmpfs, device: tmpfs, o: 'size={size}'}}}}\n"
        )
    };
    fleet.engine.shell("docker tag box:1 box:2; docker tag box:1 zz.invalid/box:1");
    let task = fleet.run(&[("compose.yaml", &project("1m", ""))]);
    // A prune leaves an image in use one of its names.
    fleet.engine.shell("docker images --format '{{.Repository}}:{{.Tag}}' | grep -v ^zz | xargs docker rmi");
    let web = fleet.container("web");
    fleet.cli.text(&["task", "restart", &task]);
    fleet.engine.wait_output(&format!("docker ps -q | grep -vc {web}"), "1");

    let hook = "pull_policy: never, pre_start: [{command: [sh, -c, 'exit 3']}]";
    let refusal = stderr(&fleet.deploy(&[("compose.yaml", &project("1m", hook))], &["--upgrade"]));
    assert!(refusal.contains("exited with code 3"), "{refusal}");
    fleet.upgrade(&[("compose.yaml", &project("2m", "pull_policy: never"))]);
    assert!(fleet.read("web", "/proc/mounts").contains("size=2048k"));
    fleet.engine.wait_containers("running");
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
    assert!(fleet.engine.shell("docker volume ls -q").ends_with("_scratch"), "a volume with its own storage stays");
}

#[test]
fn the_dashboard_lists_the_services_and_restarts_one() {
    let (Some(fleet), Some(browser)) = (Fleet::start(), Browser::start()) else { return };
    let task = fleet.run_stack();
    let (db, web) = (fleet.process("db"), fleet.process("web"));
    let page = browser.open(fleet.cli.text(&["dashboard"]).trim());
    page.wait_script("return location.hash === '#/'");
    page.navigate(&format!("#/instances/stack?task={task}"));
    let cells = ["db", "running, healthy", "box:1", "0", "web", "running", "box:1", "0"];
    page.wait_texts("#containers td:not(.actions)", &cells);
    page.click("#containers tr:last-child button", "Restart");
    page.click("dialog[open] button:enabled", "Restart");
    page.wait_texts("dialog", &[]);
    assert!(fleet.process("web") != web && fleet.process("db") == db);
    fleet.stop();
}

#[test]
fn a_container_name_may_move_and_a_rollback_may_interrupt_a_slow_stop() {
    let Some(fleet) = Fleet::start() else { return };
    let project = |service: &str, version: u8| {
        format!(
            r#"services:
  {service}:
    image: box:1
    container_name: fixed
    command: sh -c 'trap "echo closing; sleep 5; exit" TERM; echo open {version}; while :; do sleep 0.2; done'
"#
        )
    };
    fleet.run(&[("compose.yaml", &project("old", 1).replace("sleep 5; ", ""))]);
    fleet.upgrade(&[("compose.yaml", &project("db", 2))]);
    let before = fleet.process("db");
    assert!(fleet.deploy(&[("compose.yaml", &project("db", 3))], &["--upgrade", "--detach"]).status.success());
    fleet.wait_log("db | closing");
    fleet.cli.text(&["flow", "rollback", "stack", "--min-ready=1s"]);
    assert_ne!(fleet.process("db"), before, "the process that was closing does not count as ready");
    assert_eq!(fleet.engine.shell("docker ps -a --format '{{.Names}}'; docker logs -n 1 fixed"), "fixed\nopen 2");
    assert_eq!(fleet.wait_task(|task| task["version"] == 2)["restarts"], 0);
}
