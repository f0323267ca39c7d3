//! `longshore local`, with the commands of the guides' sections "Repairs on site" and "Leaving Longshore".

use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::guides::code_blocks;
use crate::harness::process::{stderr, wait_for};
use crate::harness::small_disk::SmallDisk;
use std::process::Output;

const ON_SITE: &str = "guides/running-shops.md#repairs-on-site";
const LEAVING: &str = "guides/from-docker-compose.md#leaving-longshore";

/// Returns a guide's commands that start with `prefix`, for the instance `stack` and the directory `plain`.
fn guide_commands(fleet: &Fleet, guide: &str, prefix: &str) -> Vec<String> {
    let dir = fleet.engine.dir.path().join("plain").display().to_string();
    let lines = code_blocks(guide).into_iter().flat_map(|(_, lines)| lines);
    let adapt = |line: String| line.replace("$ sudo ", "").replace(" shop", " stack").replace("/srv/shop-plain", &dir);
    lines.map(adapt).filter(|line| line.starts_with(prefix)).collect()
}

fn run(fleet: &Fleet, line: &str) -> Output {
    fleet.worker.command(&Vec::from_iter(line.split(' ').skip(1)))
}

/// Repeats a command until it has this exit code, and prints all these parts.
fn wait_output(fleet: &Fleet, line: &str, code: i32, parts: &[&str]) -> String {
    wait_for(line, || {
        let output = run(fleet, line);
        let text = String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output);
        if output.status.code() == Some(code) && parts.iter().all(|part| text.contains(part)) {
            Ok(text)
        } else {
            Err(text)
        }
    })
}

#[test]
fn without_the_cluster_a_crashing_service_is_found_read_and_restarted() {
    let Some(mut fleet) = Fleet::start() else { return };
    let project = r#"services:
  db: {image: "box:1", init: true, command: "sh -c 'echo ready for sales; exec sleep 900'", volumes: [flags:/flags]}
  printer: {image: "box:1", init: true, restart: always, volumes: [flags:/flags], command: "sh -c 'until test -e /flags/jam; do sleep 0.1; done; echo paper jam; exit 2'"}
volumes:
  flags:
"#;
    assert_applied(fleet.apply(&[("compose.yaml", project)], &[]), true, &[]);
    let [status, logs, restart_service, restart] =
        guide_commands(&fleet, ON_SITE, "longshore local").try_into().unwrap();
    wait_output(&fleet, &status, 0, &["stack, version 1: running", "Nothing needs attention"]);

    fleet.single.control.kill();
    fleet.exec("db", "touch /flags/jam");
    let shown = wait_output(&fleet, &status, 1, &["- no link to the cluster", "- stack "]);
    assert!(shown.split_once("- stack ").unwrap().1.contains("printer"), "{shown}");
    assert!(!wait_output(&fleet, &logs, 0, &["paper jam"]).contains("ready for sales"));
    wait_output(&fleet, "longshore local logs other", 3, &["no instance 'other'"]);

    fleet.exec("db", "rm /flags/jam");
    let db = fleet.process("db");
    assert!(run(&fleet, &restart_service).status.success());
    assert_eq!(fleet.process("db"), db);
    assert!(run(&fleet, &restart).status.success());
    wait_output(&fleet, &status, 1, &["stack, version 1: running"]);
    let restarted = fleet.process("db");
    assert_ne!(restarted, db);

    fleet.single.control.start(&[]);
    wait_output(&fleet, &status, 0, &[]);
    fleet.wait_task(|task| task["state"] == "running");
    assert_eq!(fleet.process("db"), restarted);
    fleet.stop();
}

#[test]
fn a_machine_that_loses_compose_or_docker_says_so_on_site_and_in_the_cluster() {
    let Some(mut fleet) = Fleet::start() else { return };
    let project = "services: {db: {image: 'box:1', init: true, restart: always, command: sleep 900}}";
    let dir = fleet.engine.dir.path().display().to_string();
    let path = fleet.engine.shell("echo $PATH");
    let wrapper = format!("#!/bin/sh\ntest ! -e {dir}/uninstalled && PATH={path} exec $(basename $0) \"$@\"\n");
    fleet.write("wrappers", &[("docker", &wrapper), ("docker-compose", &wrapper)]);
    fleet.engine.shell("chmod +x wrappers/*");
    fleet.worker.kill();
    fleet.worker = fleet.worker.with_env("PATH", &format!("{dir}/wrappers:{path}"));
    fleet.worker.start(&[]);
    assert_applied(fleet.apply(&[("compose.yaml", project)], &[]), true, &[]);
    let wait_problem = |fleet: &Fleet, part: &str| {
        wait_output(fleet, "longshore local status", 1, &[part]);
        wait_for(part, || {
            let status = String::from_utf8_lossy(&fleet.cli.run(&["status"]).stdout).into_owned();
            if status.contains(part) { Ok(()) } else { Err(status) }
        });
    };

    let process = fleet.process("db");
    fleet.engine.shell("touch uninstalled");
    wait_problem(&fleet, "could not start again");
    fleet.engine.shell("rm uninstalled");
    wait_output(&fleet, "longshore local status", 0, &[]);
    assert_eq!(fleet.process("db"), process);

    let starts = |fleet: &Fleet| fleet.cli.text(&["events", "--kind", "task.started", "--kind", "task.ready"]);
    let before = starts(&fleet);
    fleet.engine.signal(rustix::process::Signal::TERM);
    wait_problem(&fleet, "Docker is not running");
    assert!(!wait_output(&fleet, "longshore local status", 1, &[]).contains("box:1"));
    assert_eq!(fleet.cli.get("/v1/tasks?unhealthy=true").unwrap()[0]["instance"], "stack");
    fleet.cli.text(&["task", "restart", "stack-2"]);
    wait_problem(&fleet, "Docker is not running");
    assert_eq!(starts(&fleet), before);
    fleet.engine.start_again();
    wait_output(&fleet, "longshore local status", 0, &[]);
    fleet.stop();
}

#[test]
fn an_adopted_project_is_exported_with_its_newest_data_and_needs_nothing_of_the_worker() {
    let Some(mut fleet) = Fleet::start() else { return };
    let by_hand = r#"volumes:
  rows:
services:
  db:
    image: box:1
    init: true
    command: sleep 900
    volumes: [rows:/db, ./uploads:/uploads]
"#;
    fleet.start_by_hand(by_hand);
    fleet.exec("db", "echo first > /db/rows; chown 999:998 /db/rows");
    let app = "runtime = 'compose'\n[flows.main]\nadopt = 'stack'\nenv.KEY = 'a$b \"c\\ {{ node.name }}'\n";
    assert_applied(fleet.apply(&[("app.toml", app), ("compose.yaml", by_hand)], &[]), true, &[]);
    let grown = by_hand
        .replace("  rows:\n", "  rows:\n  logs:\n")
        .replace("/uploads]", "/uploads, './motto:/motto:ro', '${LONGSHORE_SOCKET}:/app.sock']")
        + "    environment: [KEY]\n    secrets: [key]\n"
        + "  audit: {image: 'box:1', profiles: [tools], command: cat /db/rows /motto, volumes: [rows:/db, './motto:/motto:ro', logs:/logs]}\n"
        + "secrets:\n  key: {environment: KEY}\n";
    assert_applied(fleet.apply(&[("compose.yaml", &grown), ("motto", "hello\n")], &[]), true, &[]);
    fleet.exec("db", "echo second >> /db/rows; echo photo > /uploads/one");
    let read = "stat -c %u:%g /db/rows; env | grep ^KEY; cat /db/rows /uploads/one /motto /run/secrets/key";
    let key = r#"a$b "c\ worker-1"#;
    let expected = format!("999:998\nKEY={key}\nfirst\nsecond\nphoto\nhello\n{key}");
    assert_eq!(fleet.exec("db", read), expected);

    let export = &guide_commands(&fleet, LEAVING, "longshore local")[0];
    let db = fleet.process("db");
    let assert_refused = |fleet: &Fleet, reason: &str| {
        let output = run(fleet, export);
        assert!(!output.status.success() && stderr(&output).contains(reason), "{output:?}");
        assert_eq!(fleet.process("db"), db);
    };
    assert_refused(&fleet, "the worker is running");
    fleet.single.control.kill();
    fleet.worker.kill();
    fleet.write("plain", &[("data/notes", "mine")]);
    assert_refused(&fleet, "has files");
    fleet.engine.shell("rm plain/data/notes; rmdir plain/data");
    let disk = SmallDisk::mount(&fleet.engine.dir.path().join("plain"), "64k").unwrap();
    disk.fill_leaving(0);
    let in_subdir = run(&fleet, &format!("{export}/shop"));
    assert!(stderr(&in_subdir).contains("Nothing was stopped") && fleet.process("db") == db, "{in_subdir:?}");
    drop(disk);

    let exported = run(&fleet, export);
    assert!(exported.status.success() && stderr(&exported).contains("/app.sock"), "{exported:?}");
    assert_eq!(fleet.container("db"), "");
    // An interruption during the copy leaves this.
    fleet.engine.shell("mv plain/compose.yaml plain/unfinished-export.yaml; : > plain/data/volumes/rows/rows");
    let repeated = run(&fleet, export);
    assert!(repeated.status.success(), "{repeated:?}");
    assert_eq!(fleet.engine.shell("stat -c %a plain plain/compose.yaml plain/.env"), "700\n600\n600");

    let [data_dir, hidden] = ["worker-1", "hidden"].map(|name| fleet.single.dir.path().join(name));
    std::fs::rename(&data_dir, &hidden).unwrap();
    fleet.engine.shell(&guide_commands(&fleet, LEAVING, "docker compose")[0]);
    assert_eq!(fleet.exec("db", read), expected);
    assert_eq!(fleet.container("audit"), "");
    assert!(fleet.engine.shell("cat plain/compose.yaml").contains(r#""x-original-image": "box:1""#));
    assert_eq!(fleet.engine.shell("cd plain; docker compose run --rm -T audit"), "first\nsecond\nhello");

    std::fs::rename(&hidden, &data_dir).unwrap();
    fleet.worker.start(&[]);
    wait_output(&fleet, "longshore local status", 1, &["it was exported"]);
    assert_eq!(fleet.container("db").lines().count(), 1);
    fleet.worker.kill();
    fleet.exec("db", "echo third >> /db/rows");
    fleet.engine.compose("plain", "down");

    fleet.worker.start(&[]);
    wait_output(&fleet, "longshore local status", 1, &["plain has newer data"]);
    assert_eq!(fleet.container("db"), "");
}
