//! Every benchmark runs with `--quick`, and reports both sides; the figures mean nothing.

use serde_json::Value;
use std::process::{Command, Output};

fn bench(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_longshore-bench"));
    command.args(["--quick", "-o", "json"]).args(arguments).output().expect("the built program starts")
}

/// The cases of a benchmark. Each has figures of ours, and a ratio to the other side.
fn cases(arguments: &[&str]) -> Vec<Value> {
    let output = bench(arguments);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let cases: Vec<Value> = serde_json::from_slice(&output.stdout).expect("it prints JSON");
    for case in &cases {
        assert!(case["ours"]["rate"].is_number() && case["ratio"].as_f64().is_none_or(|ratio| ratio > 0.0), "{case}");
    }
    cases
}

#[test]
fn requests_are_measured_beside_a_relay() {
    let cases = cases(&["rpc", "--transports", "tcp,wss", "--in-flight", "1,8"]);
    assert_eq!(cases.len(), 4);
    assert!(cases.iter().all(|case| case["floor"]["name"] == "bare relay"), "{cases:?}");
    assert_eq!((&cases[0]["ratio_of"], &cases[1]["ratio_of"]), (&"p50_us".into(), &"rate".into()));
}

#[test]
fn a_push_is_measured_beside_a_copy() {
    let cases = cases(&["push", "--transports", "wss"]);
    assert_eq!((cases.len(), &cases[0]["floor"]["name"]), (1, &"bare copy".into()));
}

#[test]
fn all_workers_return_to_a_killed_control_node() {
    let cases = cases(&["workers"]);
    let lost = cases.iter().find(|case| case["case"].as_str().is_some_and(|name| name.starts_with("sessions lost")));
    assert_eq!(lost.expect("a case of that name")["ours"]["rate"], 0.0);
}

#[test]
fn the_store_is_measured_beside_its_floor_or_another_build() {
    let alone = cases(&["kv", "--clients", "1,4"]);
    assert_eq!(alone.len(), 6);
    assert!(alone.iter().all(|case| case["floor"]["name"].is_string()), "{alone:?}");
    let longshore = std::path::Path::new(env!("CARGO_BIN_EXE_longshore-bench")).with_file_name("longshore");
    let longshore = longshore.to_str().expect("the path is text");
    let beside = cases(&["kv", "--over", "http", "--clients", "2", "--operations", "put", "--against", longshore]);
    assert_eq!((beside.len(), &beside[0]["peer"]["name"]), (1, &longshore.into()));
}

#[test]
fn topics_are_measured_with_followers_and_at_two_sizes() {
    assert_eq!(cases(&["topic", "--clients", "2", "--followers", "3"]).len(), 4);
    assert_eq!(cases(&["topic", "--stored", "100"])[1]["peer"]["name"], "100 stored");
}

#[test]
fn an_apply_without_changes_is_measured_beside_a_list() {
    assert_eq!(cases(&["apply"])[0]["floor"]["name"], "flow list");
}

#[test]
fn the_costs_of_a_worker_are_measured() {
    if !longshore_testkit::has_root() || !longshore_testkit::has_programs(&["ip"]) {
        return;
    }
    let cases = cases(&["edge"]);
    let figure = |index: usize| cases[index]["ours"]["rate"].as_f64().expect("a number");
    assert_eq!(cases.len(), 6);
    assert!(figure(2) > figure(1), "tasks need memory: {cases:?}");
    assert!(figure(5) >= 10.0, "a lease of 6 s is waited out for 10 s: {cases:?}");
}

#[test]
fn a_restart_is_measured_in_the_log_and_a_program_on_the_line() {
    let cases = cases(&["sizes"]);
    assert!(cases[0]["ours"]["rate"].as_f64() > Some(0.0) && cases[0]["floor"]["name"] == "alone", "{cases:?}");
    assert!(cases[1]["ratio"].as_f64().is_some_and(|ratio| ratio < 0.7), "it is compressed: {cases:?}");
}

#[test]
fn a_program_that_is_missing_is_named() {
    let output = bench(&["rpc", "--longshore", "/nonexistent"]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("cargo build --release"), "{said}");
}

#[test]
fn a_question_to_all_is_answered_truly_while_the_leader_is_killed() {
    let cases = cases(&["fanout"]);
    let figure = |name: &str| {
        let case = cases.iter().find(|case| case["case"].as_str().is_some_and(|case| case.starts_with(name)));
        case.expect("a case of that name")["ours"]["rate"].clone()
    };
    assert_eq!((figure("answers `not done`"), figure("answers that are missing")), (0.0.into(), 0.0.into()));
}

#[test]
fn the_dashboards_first_screen_is_measured_in_a_browser() {
    if longshore_testkit::has_programs(&["chromium", "chromedriver"]) {
        let cases = cases(&["dashboard"]);
        assert_eq!(cases.iter().filter(|case| case["ours"]["rate"].as_f64() > Some(0.0)).count(), 3, "{cases:?}");
    }
}
