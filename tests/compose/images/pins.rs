//! The first worker to resolve a tag fixes its image for all sites, until `apply --pull`.

use super::{IMAGE, push, start_registry};
use crate::harness::compose::{Fleet, assert_applied};
use longshore_testkit::has_executables;

/// Prints the variable `BUILD` of each running container that has it.
const BUILDS: &str = "docker inspect $(docker ps -q) | grep -o 'BUILD=[a-z]*' | sort | xargs";

fn project(hostname: &str) -> String {
    let service = "init: true, command: sleep 900";
    format!(
        "services:\n  db: {{image: '{IMAGE}', {service}}}\n  web: {{image: 'box:1', hostname: {hostname}, {service}}}\n"
    )
}

#[test]
fn later_sites_and_versions_get_the_first_image_until_a_pull() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let _registry = start_registry(&fleet.engine);
    push(&fleet.engine, "first");
    assert_applied(fleet.apply(&[("compose.yaml", &project("one"))], &[]), true, &[]);
    let db = fleet.process("db");
    push(&fleet.engine, "second");
    assert_applied(fleet.apply(&[("compose.yaml", &project("two"))], &[]), true, &[]);
    assert_eq!(fleet.process("db"), db);

    fleet.engine.shell(&format!("docker pull {IMAGE}"));
    let _second = fleet.join("worker-2", "site=ulm");
    fleet.engine.wait_output(BUILDS, "BUILD=first BUILD=first");

    assert_applied(fleet.apply(&[], &["--pull", "bd"]), false, &["no service 'bd'; the services are: db, web"]);
    assert_applied(fleet.apply(&[], &["--canary=1", "--pull", "db"]), true, &["changes the image of db\n"]);
    assert_eq!(fleet.engine.shell(BUILDS), "BUILD=first BUILD=second");
    push(&fleet.engine, "third");
    fleet.cli.text(&["flow", "promote", "stack"]);
    fleet.engine.wait_output(BUILDS, "BUILD=second BUILD=second");
    assert_applied(fleet.apply(&[], &[]), true, &["no changes"]);

    // A pull that was rolled back does not return with the next change.
    fleet.cli.text(&["flow", "rollback", "stack", "--wait"]);
    assert_applied(fleet.apply(&[("compose.yaml", &project("three"))], &[]), true, &[]);
    assert_eq!(fleet.engine.shell(BUILDS), "BUILD=first BUILD=first");
    fleet.stop();
}

#[test]
fn a_container_keeps_its_volume_and_gets_a_new_image_only_by_a_pull() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let _registry = start_registry(&fleet.engine);
    fleet.engine.shell(
        "mkdir -p state/sub; echo x > state/sub/n; id=$(docker create box:1 sh)
        docker cp state $id:/; docker commit $id box:1; docker rm $id",
    );
    let script = "echo x >> /state/sub/n; echo $BUILD $(wc -l < /state/sub/n); exec sleep 900";
    let app = format!("runtime = 'docker'\n[flows.main]\nimage = '{IMAGE}'\nentry = ['sh', '-c', '{script}']\n");
    push(&fleet.engine, "first");
    assert_applied(fleet.apply(&[("app.toml", &app)], &[]), true, &[]);
    fleet.wait_log("first 2");
    push(&fleet.engine, "second");
    fleet.engine.shell(&format!("docker pull {IMAGE}"));
    assert_applied(fleet.apply(&[("notes", "")], &[]), true, &[]);
    fleet.wait_log("first 3");
    push(&fleet.engine, "third");
    assert_applied(fleet.apply(&[], &["--pull"]), true, &["changes the image of main"]);
    fleet.wait_log("third 4");

    let task = fleet.wait_task(|_| true)["task"].as_str().unwrap().to_owned();
    let replace = "cd /longshore/data/anonymous && mv %2Fstate old && ln -s old %2Fstate";
    fleet.cli.text(&["task", "exec", &task, "--", "sh", "-c", replace]);
    fleet.cli.run(&["task", "restart", &task]);
    fleet.wait_task(|task| task["reason"].to_string().contains("%2Fstate in the task's data is not a directory"));
    fleet.stop();
}

#[test]
fn an_image_that_moves_its_volume_starts_no_empty_database() {
    let Some(fleet) = Fleet::start() else { return };
    for (tag, path) in [(16, "/pg/data"), (18, "/pg")] {
        let commit = format!("docker commit -c 'VOLUME {path}' $id pg:{tag}");
        fleet.engine.shell(&format!("id=$(docker create box:1 sh); {commit}; docker rm $id"));
    }
    let command = "init: true, command: sh -c 'mkdir -p /pg/data; echo x >> /pg/data/rows; exec sleep 900'";
    let project = |tag, more| format!("services: {{db: {{image: 'pg:{tag}', {command}, volumes: [{more}]}}}}");
    assert_applied(fleet.apply(&[("compose.yaml", &project(16, ""))], &[]), true, &[]);
    let process = fleet.process("db");
    assert_applied(fleet.apply(&[("compose.yaml", &project(18, ""))], &[]), false, &["anonymous/db/%2Fpg%2Fdata"]);
    assert_eq!(fleet.process("db"), process);
    assert_applied(fleet.apply(&[("compose.yaml", &project(18, "/pg/data"))], &[]), true, &[]);
    assert_eq!(fleet.exec("db", "wc -l < /pg/data/rows"), "2");
    fleet.stop();
}

#[test]
fn a_pull_that_fails_is_no_success_on_an_image_that_was_pulled_by_hand() {
    if !has_executables(&["docker-registry", "nsenter"]) {
        return;
    }
    let Some(fleet) = Fleet::start() else { return };
    let registry = start_registry(&fleet.engine);
    push(&fleet.engine, "first");
    fleet.engine.shell(&format!("docker pull {IMAGE}"));
    drop(registry);
    let project = format!("services: {{web: {{image: '{IMAGE}', init: true, command: sleep 900}}}}");
    assert_applied(fleet.apply(&[("compose.yaml", &project)], &[]), true, &[]);
    assert_applied(fleet.apply(&[], &["--pull"]), false, &["cannot get the image"]);
    fleet.stop();
}
