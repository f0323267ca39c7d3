//! What is around an adopted project: its old directory, and the files in it.

use super::ADOPT;
use crate::harness::compose::{Fleet, assert_applied};
use crate::harness::process::wait_for;

const PROJECT: &str = "services:\n  db: {image: 'box:1', init: true, command: sleep 900, volumes: ['./conf:/conf']}\n";

#[test]
fn the_old_project_is_a_problem_if_it_runs_again_and_gets_no_connections() {
    let Some(fleet) = Fleet::start() else { return };
    fleet.start_by_hand(PROJECT);
    assert_applied(fleet.apply(&[ADOPT, ("compose.yaml", PROJECT), ("conf/a", "")], &[]), true, &["has adopted"]);
    let wait_problem = |is_expected: bool| {
        wait_for("the problems", || {
            let problems = fleet.cli.get("/v1/problems")?.to_string();
            if problems.contains("runs again on outdated data") == is_expected { Ok(()) } else { Err(problems) }
        });
    };
    fleet.engine.compose("by-hand/stack", "up -d");
    wait_problem(true);
    // A task's problems of one kind share an alert, and `task_impaired` must stay free for a service that is down.
    let problems = fleet.cli.get("/v1/problems").unwrap().to_string();
    assert!(problems.contains("project_duplicated"), "{problems}");
    assert_eq!(fleet.engine.shell("docker network inspect -f '{{len .Containers}}' stack_default"), "1");
    fleet.engine.compose("by-hand/stack", "stop");
    wait_problem(false);

    // A file that equalled the app's is the app's.
    fleet.engine.shell("mv stack/conf/a stack/conf/b");
    assert_applied(fleet.apply(&[], &[]), true, &[]);
    assert_eq!(fleet.exec("db", "ls /conf"), "b");
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}

#[test]
fn a_variable_from_the_shell_and_a_private_file_are_named_in_one_refusal() {
    let Some(fleet) = Fleet::start() else { return };
    let project = PROJECT.replace("'./conf:/conf']", "'./acme.json:/key:ro'], environment: {PW: '${PW:-changeme}'}");
    fleet.write("by-hand/stack", &[(".env", "PW=real")]);
    fleet.start_by_hand(&project);
    fleet.engine.shell("cd by-hand/stack; rm .env; chmod 600 acme.json");
    let refusal =
        ["variable PW of 'db'", "the `permissions` of file ./acme.json", r#"adopt_accept = ["./acme.json", "PW"]"#];
    assert_applied(fleet.apply(&[ADOPT, ("compose.yaml", &project), ("acme.json", "keys\n")], &[]), false, &refusal);
    fleet.cli.text(&["flow", "stop", "stack", "--wait"]);
}
