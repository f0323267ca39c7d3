//! What `apply` does after a stop and after a failed change.

use crate::harness::changes::{Fleet, SERVICE_SCRIPT, WITH_PASSWORD, assert_mentions};
use crate::harness::process::wait_for;
use crate::harness::secrets;

fn file(options: &str) -> String {
    format!("[flows.till]\napp = './till'\nrollout = {{ batch = 1, min_ready = '2s', {options} }}\n")
}

/// Applies the first version, and writes the second.
fn start(file: &str) -> Fleet {
    let fleet = Fleet::start(2, "");
    fleet.write_app("till", SERVICE_SCRIPT, "");
    fleet.apply(file, "", 0);
    fleet.write_app("till", SERVICE_SCRIPT, "");
    fleet
}

#[test]
fn frozen_site_keeps_its_version_across_a_stop() {
    let file = file("freeze = 'frozen'");
    let fleet = start(&file);
    fleet.run("node label w1 frozen", 0);
    fleet.apply(&file, "", 0);
    fleet.run("flow stop till --wait", 0);
    fleet.apply(&file, "", 0);
    fleet.run("flow stop till --wait", 0);
    fleet.write_app("till", SERVICE_SCRIPT, "");
    fleet.apply(&file, "", 0);
    fleet.expect_starts("till-w2", &["1", "2", "2", "3"]);
    fleet.expect_starts("till-w1", &["1", "1", "1"]);
    fleet.run("node label w1 frozen-", 0);
    fleet.expect_starts("till-w1", &["1", "1", "1", "3"]);
}

#[test]
fn start_with_a_new_version_keeps_the_owner_and_can_be_rolled_back() {
    let fleet = start(&format!("name = 'shops'\n{}", file("max_failures = 0")));
    fleet.run("flow stop till --wait", 0);
    fleet.deploy("till", "");
    fleet.run("flow start till --wait", 0);
    assert_eq!(fleet.instance("till")["owner"], "shops");
    fleet.expect_starts("till-w1", &["1", "2"]);
    fleet.run("flow rollback till", 0);
    fleet.expect_starts("till-w1", &["1", "2", "1"]);
}

#[test]
fn canary_still_awaits_its_promotion_after_a_stop() {
    let file = file("canary = 'name=w1'");
    let fleet = start(&file);
    fleet.apply(&file, "", 0);
    fleet.run("flow stop till --wait", 0);
    assert_mentions(&fleet.apply(&file, "", 0), &["flow promote till"]);
    fleet.expect_starts("till-w1", &["1", "2", "2"]);
    fleet.expect_starts("till-w2", &["1", "1"]);
    fleet.run("flow promote till", 0);
    fleet.expect_starts("till-w2", &["1", "1", "2"]);
}

#[test]
fn version_that_was_rolled_back_returns_only_in_waves_after_a_stop() {
    let file = file("auto_rollback = true");
    let fleet = start(&file);
    let attempts =
        || ["till-w1", "till-w2"].iter().flat_map(|task| fleet.starts(task)).filter(|version| version == "2").count();
    fleet.touch("crash-till-w1-2");
    fleet.touch("crash-till-w2-2");
    fleet.apply(&file, "", 1);
    fleet.wait_rollout("till", "complete");
    fleet.apply(&file, "--no-retry", 1);
    fleet.apply(&format!("{file}where = 'role=worker'"), "--no-retry", 1);
    assert_mentions(&fleet.apply(&file, "", 4), &["rolled back before", "--force"]);
    assert_eq!(attempts(), 1);

    fleet.run("flow stop till --wait", 0);
    fleet.apply(&file, "", 4);
    fleet.apply(&file, "--force", 1);
    fleet.wait_rollout("till", "complete");
    assert_eq!(fleet.instance("till")["version"], 1);
    assert!(["till-w1", "till-w2"].iter().any(|task| fleet.starts(task) == ["1", "1"]));
}

#[test]
fn failed_secret_value_stays_held_back_when_another_secret_changes_during_a_stop() {
    let fleet = Fleet::start(2, "");
    let script = SERVICE_SCRIPT.replace("exec ", "[ $PASSWORD != wrong ] && exec ");
    fleet.write_app("till", &script, &WITH_PASSWORD.replace("'db'", "'db', 'api'"));
    secrets::put(&fleet.cli, &["till/db"], "right");
    secrets::put(&fleet.cli, &["till/api"], "old");
    fleet.apply(&file(""), "", 0);
    secrets::put(&fleet.cli, &["till/db"], "wrong");
    wait_for("the failure", || {
        let instance = fleet.cli.get("/v1/instances/till")?;
        if instance["secret_rollout"]["state"] == "failed" { Ok(()) } else { Err(instance.to_string()) }
    });
    fleet.run("flow stop till --wait", 0);
    secrets::put(&fleet.cli, &["till/api"], "new");
    fleet.apply(&file(""), "", 0);
    assert_eq!(["till-w1", "till-w2"].map(|task| fleet.starts(task).pop().unwrap()), ["1 right"; 2]);
}

#[test]
fn change_that_a_worker_cannot_prepare_fails_although_the_others_wait_for_the_window() {
    let file = file("max_failures = 1") + "window = { cron = '0 3 29 2 *', length = '1s' }\n";
    let fleet = start(&file);
    fleet.run("node label w1 printer=usb", 0);
    fleet.write_app("till", SERVICE_SCRIPT, "env.PRINTER = '{{ labels.printer }}'\n");
    assert_mentions(&fleet.apply(&file, "", 1), &["w2 cannot prepare the change"]);
    fleet.write_app("till", SERVICE_SCRIPT, "");
    fleet.apply(&file, "", 0);
}

#[test]
fn retries_use_the_canary_that_has_already_failed() {
    let file = file("canary = 1");
    let fleet = start(&file);
    fleet.touch("crash-till-w1-2");
    fleet.touch("crash-till-w2-2");
    fleet.apply(&file, "", 1);
    fleet.apply(&file, "", 1);
    fleet.run("flow stop till --wait", 0);
    fleet.apply(&file, "", 1);
    assert!(["till-w1", "till-w2"].iter().any(|task| fleet.starts(task).iter().all(|version| version == "1")));
}

#[test]
fn failed_change_of_version_and_selector_can_be_applied_again() {
    let file = |selector: &str| format!("{}where = '{selector}'\n", file("max_failures = 0"));
    let fleet = start(&file("role=worker"));
    fleet.run("node label --where role=worker kind=shop", 0);
    let causes = [fleet.touch("crash-till-w1-2"), fleet.touch("crash-till-w2-2")];
    fleet.apply(&file("kind=shop"), "", 1);
    for cause in causes {
        std::fs::remove_file(cause).unwrap();
    }
    fleet.apply(&file("kind=shop"), "", 0);
    assert_eq!(["till-w1", "till-w2"].map(|task| fleet.starts(task).pop().unwrap()), ["2", "2"]);
}

#[test]
fn freeze_or_canary_that_matches_no_worker_is_named_with_its_nearest_form() {
    let fleet = start(&file("max_failures = 0"));
    fleet.run("node label w1 site=ulm", 0);
    for (selector, form) in [("w1", "`name=w1`"), ("site=Ulm", "`site=ulm`")] {
        let output = fleet.apply(&file(&format!("freeze = '{selector}'")), "--dry-run", 0);
        assert_mentions(&output, &["no worker matches the freeze", form]);
        assert_mentions(&fleet.apply(&file(&format!("canary = '{selector}'")), "--dry-run", 4), &[form]);
    }
}
