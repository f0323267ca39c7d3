//! A dry run plans a version that is not deployed as the real run does.

use crate::harness::changes::{Fleet, SERVICE_SCRIPT, assert_mentions};
use crate::harness::process::wait_feature_level;
use crate::harness::scale::seconds;
use crate::harness::schedule::daily_cron_in;
use serde_json::Value;

const FILE: &str = "[flows.till]\napp = 'till'\nrollout = { min_ready = '1s' }\n";

fn start() -> Fleet {
    let fleet = Fleet::start(2, "");
    wait_feature_level(&fleet.cli);
    fleet.write_app("till", SERVICE_SCRIPT, "");
    fleet
}

/// The changes that `apply` has printed as JSON, before any messages.
fn changes(output: &str) -> Value {
    serde_json::Deserializer::from_str(output).into_iter::<Value>().next().unwrap().unwrap()["changes"].take()
}

#[test]
fn a_dry_run_prints_the_plan_of_the_real_run_and_is_refused_where_that_is() {
    let fleet = start();
    for file in [format!("{FILE}on = 1\nwhen_lost = 'wait'\n"), format!("{FILE}on = 2\nwhen_lost = 'wait'\n")] {
        fleet.write_app("till", SERVICE_SCRIPT, "");
        let planned = changes(&fleet.apply(&file, "--dry-run -o json", 0));
        assert_eq!(planned[1]["plan"]["start"].as_array().unwrap().len(), 1);
        assert_eq!(planned, changes(&fleet.apply(&file, "-o json", 0)));
    }

    let file = format!("{FILE}on = 2\nwhen_lost = 'wait'\n");
    let refused =
        [("reserve.memory = '9000GiB'\n", ""), ("runtime = 'docker'\nimage = 'x'\n", ""), ("", "--canary name=w3")];
    for (manifest, flags) in refused {
        let dir = fleet.write_app("till", SERVICE_SCRIPT, manifest);
        fleet.apply(&file, &format!("{flags} --dry-run"), 4);
        fleet.run(&format!("app deploy {} --upgrade --dry-run {flags}", dir.display()), 4);
        fleet.apply(&file, flags, 4);
    }
    assert_eq!(fleet.cli.json(&["app", "show", "till"])["version"], 2);
}

#[test]
fn a_stopped_instance_with_a_canary_starts_a_new_version_only_by_force() {
    let fleet = start();
    let file = FILE.replace("min_ready", "canary = 'name=w1', min_ready");
    fleet.apply(&file, "", 0);
    fleet.run("flow stop till --wait", 0);
    assert!(!fleet.apply(&file, "--dry-run", 0).contains("does not apply"));
    fleet.write_app("till", SERVICE_SCRIPT, "");
    for (flags, code) in [("--dry-run", 0), ("", 4), ("--force", 0)] {
        assert_mentions(&fleet.apply(&file, flags, code), &["the canary does not apply", "on all workers at once"]);
    }
}

#[test]
fn apply_now_reaches_a_shop_that_has_returned_and_waits_for_its_window() {
    let mut fleet = start();
    let file = format!("{FILE}window = {{ cron = '{}', length = '1h' }}\n", daily_cron_in(seconds(12 * 3600)));
    fleet.apply(&file, "", 0);
    fleet.disconnect(1);
    fleet.write_app("till", SERVICE_SCRIPT, "");
    fleet.apply(&file, "--canary name=w1", 0);
    fleet.run("flow promote till", 0);
    fleet.workers[1].start(&[]);
    fleet.wait_phase("till", "w2", "staged");
    fleet.apply(&file, "--now", 0);
    assert_eq!(fleet.starts("till-w2"), ["1", "2"]);
}
