//! A task that has files waits for them by default, and one without fails over.

use crate::harness::changes::{Fleet, SERVICE_SCRIPT, assert_mentions};
use crate::harness::process::{TaskReaper, wait_feature_level};
use serde_json::json;

/// Starts two workers, of which only `w1` takes tasks yet, and writes apps that run these commands at their start.
fn start(apps: &[(&str, &str)]) -> Fleet {
    let fleet = Fleet::start(2, "");
    wait_feature_level(&fleet.cli);
    fleet.run("node standby w2", 0);
    for (app, command) in apps {
        fleet.write_app(app, &SERVICE_SCRIPT.replace("exec sleep", &format!("cd $HOME; {command}\nexec sleep")), "");
    }
    fleet
}

fn entry(app: &str, keys: &str) -> String {
    format!("[flows.{app}]\napp = '{app}'\non = 1\nlease = '5s'\nrollout = {{ min_ready = '1s' }}\n{keys}\n")
}

#[test]
fn after_a_power_cut_only_the_task_with_files_waits_for_its_machine() {
    let mut fleet =
        start(&[("db", "touch rows"), ("web", "mkdir -p .cache; touch .cache/page"), ("feed", "touch rows")]);
    let file = [entry("db", ""), entry("web", ""), entry("feed", "when_lost = 'replace'")].concat();
    let expected = [
        "db: when_lost: auto (pinned to its data on w1)",
        "web: when_lost: auto (fails over while it has no data)",
        "feed: when_lost: replace (fails over without its data)",
    ];
    let applied = fleet.apply(&file, "", 0);
    fleet.run("node ready w2", 0);
    fleet.workers[0].kill();
    drop(TaskReaper(fleet.path("w1")));
    for task in ["web-w2", "feed-w2"] {
        fleet.expect_starts(task, &["1"]);
    }
    fleet.wait_status(&["its data is pinned to 'w1'", "flow release db --node w1 --empty"]);
    assert_mentions(&applied, &expected);
    fleet.workers[0].start(&[]);
    fleet.expect_starts("db-w1", &["1", "1"]);
    assert!(fleet.starts("db-w2").is_empty());
}

#[test]
fn only_empty_moves_a_task_away_from_its_files_and_a_choice_restarts_nothing() {
    let fleet = start(&[("db", "touch rows")]);
    fleet.apply(&entry("db", "when_lost = 'replace'"), "", 0);
    fleet.run("node ready w2", 0);
    assert_mentions(&fleet.apply(&entry("db", ""), "", 0), &["replace", "auto"]);
    assert_mentions(&fleet.run("flow show db", 0), &["auto (pinned to its data on w1)"]);
    assert_mentions(&fleet.run("flow update db --when-lost replace", 0), &["when_lost: auto -> replace"]);
    fleet.run("flow update db --when-lost auto", 0);
    assert_eq!(fleet.starts("db-w1"), ["1"]);

    let refusal = ["db would start without its data, which is on 'w1'", "--empty"];
    assert_mentions(&fleet.run("flow update db --where name=w2", 4), &refusal);
    assert_mentions(&fleet.apply(&entry("db", "where = 'name=w2'"), "", 4), &refusal);
    fleet.run("flow stop db --wait", 0);
    fleet.run("flow start db --on 1 --where name=w2", 0);
    assert_eq!(fleet.instance("db")["reason_code"], "pinned_data");
    assert_mentions(&fleet.run("flow release db", 4), &refusal);
    fleet.run("flow release db --node w2 --empty", 4);
    assert!(fleet.starts("db-w2").is_empty());
    fleet.run("flow release db --node w1 --empty --wait", 0);
    fleet.wait_instance("db", |db| db["pinned_to"] == json!(["w2"]));

    fleet.run("flow update db --where name=w1 --empty", 0);
    assert_eq!(fleet.starts("db-w1"), ["1", "1"]);
}

#[test]
fn file_that_is_first_written_on_sigterm_pins_its_task() {
    let fleet = start(&[("db", "trap 'touch dump; exit' TERM; while :; do sleep 0.1; done")]);
    fleet.apply(&entry("db", ""), "", 0);
    fleet.run("node ready w2", 0);
    fleet.run("node drain w1", 0);
    fleet.wait_instance("db", |db| db["reason_code"] == "pinned_data");
}

#[test]
fn task_returns_to_the_file_that_it_first_wrote_while_its_worker_was_down() {
    let mut fleet = start(&[("db", "until [ -e $DIR/sell-$LONGSHORE_NODE ]; do sleep 0.1; done; touch rows")]);
    fleet.apply(&entry("db", ""), "", 0);
    fleet.run("node ready w2", 0);
    fleet.workers[0].kill();
    fleet.touch("sell-w1");
    fleet.expect_starts("db-w2", &["1"]);
    fleet.workers[0].start(&[]);
    fleet.expect_starts("db-w1", &["1", "1"]);
    // Once the task works again, its worker has reported the directory.
    fleet.apply(&entry("db", ""), "", 0);
    fleet.wait_status(&["1 task started empty", "written on 'w1' during its outage"]);
}
