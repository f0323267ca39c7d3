//! Taking over a project that was started by hand, and starting beside one.

mod attributes;
mod import;
mod keys;
mod neighbours;
mod oracle;
mod variables;
mod waves;

use crate::harness::compose::{Fleet, assert_applied};

const ADOPT: (&str, &str) = ("app.toml", "runtime = 'compose'\n[flows.main]\nadopt = \"{{ 'st' ~ 'ack' }}\"\n");

/// It crashes if its directory has the file `bad`.
const PROJECT: &str = r#"services:
  db:
    image: box:1
    init: true
    container_name: db
    restart: always
    command: sh -c 'test ! -e /conf/bad && exec sleep 900'
    ports: ["127.0.0.1:5432:5432"]
    volumes: [rows:/db, /cache, ./uploads:/uploads, ./acme.json:/acme.json, ./conf:/conf:ro]
volumes:
  rows:
"#;
const READ: &str = "cat /db/rows /cache/a /uploads/* /acme.json; stat -c %u /db/rows";
const DATA: &str = "sale\ncached\nphoto\nkeys\n999";
const OLD_STATE: &str = "docker inspect -f '{{.Id}} {{.State.Status}} {{.HostConfig.RestartPolicy.Name}}' db";

impl Fleet {
    /// Starts `project` by hand under the name `stack`.
    pub(super) fn start_by_hand(&self, project: &str) {
        self.write("by-hand/stack", &[("compose.yaml", project), ("acme.json", "keys\n"), ("conf/a", "")]);
        self.engine.compose("by-hand/stack", "up -d");
    }
}

#[test]
fn a_project_moves_in_with_its_data_and_runs_again_if_that_fails() {
    let Some(fleet) = Fleet::start() else { return };
    fleet.start_by_hand(PROJECT);
    fleet.exec("db", "echo sale > /db/rows; chown 999 /db/rows; echo cached > /cache/a; echo photo > /uploads/a");
    let (old, process) = (fleet.engine.shell(OLD_STATE), fleet.process("db"));

    let files = [("compose.yaml", PROJECT), ("acme.json", ""), ("conf/a", ""), ("uploads/of-laptop", "no\n")];
    assert_applied(fleet.apply(&files, &[]), false, &["of project 'stack'", "set adopt = \"stack\""]);
    let lacking = PROJECT.replace("rows:/db, ", "");
    let accepting = format!("{}adopt_accept = true", ADOPT.1);
    let files = [("app.toml", &*accepting), ("compose.yaml", &lacking)];
    assert_applied(fleet.apply(&files, &["--detach", "--empty"]), true, &[]);
    fleet.wait_task(|task| {
        task["reason"].to_string().contains("lacks volume stack_rows, which service 'db' has at /db")
    });
    assert_eq!(fleet.process("db"), process);

    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
    let bad = [("compose.yaml", PROJECT), ("conf/bad", "")];
    assert_applied(fleet.apply(&bad, &["--dry-run"]), true, &["would adopt the project 'stack' on 1 worker: worker-1"]);
    assert_applied(fleet.apply(&[], &[]), false, &["project 'stack' runs again", "service 'db' exited with code 1"]);
    assert_eq!((fleet.engine.shell(OLD_STATE), fleet.exec("db", READ)), (old, DATA.to_owned()));
    fleet.wait_task(|task| task["data_note"].to_string().contains("has set aside what it wrote"));
    assert!(fleet.cli.text(&["data", "list"]).contains("set aside"));
    assert_applied(fleet.apply(&[], &["--dry-run"]), true, &["would adopt the project 'stack'", "exited with code 1"]);
    assert_applied(fleet.apply(&[], &["--no-retry"]), false, &["has already failed"]);

    // What the old project writes meanwhile is in the second copy.
    fleet.exec("db", "echo later > /uploads/b");
    fleet.engine.shell("rm stack/conf/bad");
    assert_applied(fleet.apply(&[], &[]), true, &[]);
    fleet.wait_task(|task| task["data_note"].as_str().is_some_and(|it| it.starts_with("has adopted project 'stack'")));
    assert_eq!(fleet.exec("db", READ), DATA.replace("photo", "photo\nlater"));
    assert_eq!(
        fleet.engine.shell("docker ps -a --format '{{.Names}} {{.Image}}' | cut -d- -f1"),
        "db longshore.local/box:1"
    );
    assert_eq!(
        fleet.engine.shell("docker run --rm -v stack_rows:/db box:1 cat /db/rows; ls by-hand/stack/uploads"),
        "sale\na\nb"
    );
    assert!(!fleet.cli.text(&["events"]).contains("data.lost"));

    // The old volumes are out of date now, so they are not adopted a second time.
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
    fleet.cli.text(&["data", "remove", "stack", "worker-1"]);
    assert_applied(fleet.apply(&[], &[]), true, &["the volumes of 'stack' are from before its adoption"]);
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn an_adoption_refuses_what_the_new_project_does_without_and_names_what_it_leaves_behind() {
    let Some(fleet) = Fleet::start() else { return };
    let service = "{image: 'box:1', init: true, command: sleep 900";
    let volumes = "['./certs:/certs:ro', './conf:/conf:ro', './acme.json:/acme.json:ro']";
    let project = format!("services:\n  db: {service}, volumes: {volumes}}}\n");
    fleet.write("by-hand/stack", &[("certs/key", "secret\n"), ("conf/site", "ulm\n")]);
    fleet.start_by_hand(&format!("{project}  tool: {service}}}\n"));

    let files = [ADOPT, ("compose.yaml", &project), ("certs/.gitkeep", ""), ("conf/a", ""), ("acme.json", "test\n")];
    let changes = "would change service 'tool', file ./acme.json of 'db', file ./conf/site of 'db'.";
    assert_applied(fleet.apply(&files, &[]), false, &[changes]);
    let accepting = format!("{}adopt_accept = ['tool', 'db:./acme.json', './conf/site']", ADOPT.1);
    let stale = format!("./binds/certs instead of {}/by-hand/stack/certs", fleet.engine.dir.path().display());
    assert_applied(fleet.apply(&[("app.toml", &accepting)], &[]), true, &["has adopted", &stale]);
    assert!(fleet.cli.text(&["events", "--kind", "task.adopted"]).contains(&stale));
    let link = fleet.single.dir.path().join("worker-1/instances/stack");
    assert_eq!(std::fs::read_to_string(link.join("binds/certs/key")).unwrap(), "secret\n");
    assert_eq!(fleet.exec("db", "cat /certs/key /acme.json"), "secret\ntest");
    assert_applied(fleet.apply(&[("certs/README", "")], &[]), true, &["keeps 'binds/certs' in its data directory"]);
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn a_stop_brings_the_old_project_back_while_it_is_stopping_and_during_the_trial() {
    let Some(fleet) = Fleet::start() else { return };
    let command = r#"sh -c "trap 'echo stopping; sleep 3; exit' TERM; while sleep 0.1; do :; done""#;
    let project = format!("services:\n  db:\n    image: box:1\n    command: {command}\n    volumes: [/db]\n");
    fleet.start_by_hand(&project);
    let old = fleet.container("db");
    assert!(fleet.deploy(&[ADOPT, ("compose.yaml", &project)], &[]).status.success());
    let is_stopping = || fleet.engine.wait_output(&format!("docker logs {old} 2>/dev/null"), "stopping");
    let is_on_trial = || drop(fleet.wait_task(|task| task["reason"].to_string().contains("waiting for min_ready")));
    for wait in [&is_stopping as &dyn Fn(), &is_on_trial] {
        let process = fleet.process("db");
        fleet.cli.text(&["flow", "start", "stack", "--min-ready", "1h"]);
        wait();
        fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
        assert!(fleet.container("db") == old && fleet.process("db") != process);
    }
    assert!(fleet.cli.text(&["events"]).contains("has set aside what it wrote during the adoption"));
}

#[test]
fn nothing_starts_empty_beside_a_hand_run_project() {
    let Some(fleet) = Fleet::start() else { return };
    let project = "services:\n  db: {image: 'box:1', init: true, restart: always, command: sleep 900, volumes: ['rows:/db']}\nvolumes:\n  rows:";
    fleet.start_by_hand(project);
    fleet.exec("db", "echo sale > /db/rows");
    let external = format!("{project} {{external: true, name: stack_rows}}");
    // Docker would start it again at boot.
    fleet.engine.compose("by-hand/stack", "stop");
    assert_applied(fleet.apply(&[("compose.yaml", &external)], &["--detach"]), true, &[]);
    fleet.wait_task(|task| task["reason"].to_string().contains("container 'stack-db-1' writes volume stack_rows too"));
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);

    let mistyped = ("app.toml", "runtime = 'compose'\n[flows.main]\nadopt = 'stcak'\n");
    let files = [("compose.yaml", project), mistyped];
    assert_applied(fleet.apply(&files, &["--dry-run"]), true, &["would find no project 'stcak'"]);
    assert_applied(
        fleet.apply(&[], &["--empty"]),
        false,
        &["would start empty beside the data of project 'stack'", "no project 'stcak'"],
    );
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);

    // With data of its own, the instance adopts nothing.
    fleet.engine.shell("mkdir own && touch own/file && tar -cf own.tar -C own .");
    let own = fleet.engine.dir.path().join("own.tar");
    fleet.cli.text(&["data", "load", "stack", "worker-1", own.to_str().unwrap()]);
    assert_applied(fleet.apply(&[ADOPT], &[]), true, &["project 'stack' is not adopted"]);

    // The volume stays where it is, so it is in no backup.
    fleet.engine.compose("by-hand/stack", "down");
    assert_applied(fleet.apply(&[("compose.yaml", &external)], &[]), false, &["volume rows", "--empty"]);
    assert_applied(fleet.apply(&[], &["--empty"]), true, &[]);
    let tar = fleet.engine.dir.path().join("saved.tar");
    let save = ["data", "save", "stack", "worker-1", tar.to_str().unwrap()];
    let refused = fleet.cli.run(&save);
    assert_eq!(refused.status.code(), Some(4));
    assert!(format!("{refused:?}").contains("writes elsewhere: volume stack_rows"), "{refused:?}");
    fleet.cli.text(&[&save[..], &["--force"]].concat());
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}
