//! Smoke tests: every benchmark runs with `--quick` and reports both sides. The measured values are not meaningful.

use serde_json::Value;
use std::process::{Command, Output};

/// Runs `longshore-bench` in quick mode with JSON output.
fn bench(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_longshore-bench"));
    command.args(["--quick", "-o", "json"]).args(arguments).output().expect("failed to start longshore-bench")
}

/// Runs a benchmark and returns its cases, checking that each has a result and that any ratio is positive.
fn cases(arguments: &[&str]) -> Vec<Value> {
    let output = bench(arguments);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let cases: Vec<Value> = serde_json::from_slice(&output.stdout).expect("the output is not valid JSON");
    for case in &cases {
        assert!(case["ours"]["rate"].is_number() && case["ratio"].as_f64().is_none_or(|ratio| ratio > 0.0), "{case}");
    }
    cases
}

#[test]
fn rollouts_reach_simulated_and_real_workers() {
    for arguments in [&["rollout", "--changes", "apply,secret"][..], &["rollout", "--real"]] {
        let cases = cases(arguments);
        let ratios = Vec::from_iter(cases.iter().filter_map(|case| case["ratio"].as_f64()));
        assert!(!ratios.is_empty() && ratios.iter().all(|ratio| *ratio > 1.0), "faster than the waves: {cases:?}");
    }
}

#[test]
fn rpc_is_compared_with_a_bare_relay() {
    let cases = cases(&["rpc", "--transports", "tcp,wss", "--in-flight", "1,8"]);
    assert_eq!(cases.len(), 4);
    assert!(cases.iter().all(|case| case["floor"]["name"] == "bare relay"), "{cases:?}");
    assert_eq!((&cases[0]["ratio_of"], &cases[1]["ratio_of"]), (&"p50_us".into(), &"rate".into()));
}

#[test]
fn a_map_is_measured_on_two_fleets() {
    assert!(cases(&["map"])[0]["ratio"].is_number());
}

#[test]
fn services_are_measured_over_the_relay_and_directly() {
    assert_eq!(cases(&["service"]).len(), 8);
}

#[test]
fn forwarded_connections_are_compared_with_ssh() {
    // As root, sshd needs the directory that its system service creates.
    let can_run_sshd = !longshore_testkit::has_root() || std::path::Path::new("/run/sshd").exists();
    if can_run_sshd && std::path::Path::new("/usr/sbin/sshd").exists() {
        let cases = cases(&["service", "--paths", "forward", "--peer", "ssh"]);
        assert_eq!((cases.len(), &cases[0]["peer"]["name"]), (4, &"ssh -L and -R".into()));
    } else {
        assert_eq!(cases(&["service", "--paths", "forward"]).len(), 4);
    }
}

#[test]
fn outbox_is_compared_with_the_bare_disk() {
    let cases = cases(&["outbox"]);
    assert_eq!((cases.len(), &cases[0]["floor"]["name"]), (4, &"batched fdatasync".into()));
}

#[test]
fn push_is_compared_with_a_bare_copy() {
    let cases = cases(&["push", "--transports", "wss"]);
    assert_eq!((cases.len(), &cases[0]["floor"]["name"]), (1, &"bare copy".into()));
}

#[test]
fn workers_lose_no_idle_sessions_and_reattach_after_a_restart() {
    let cases = cases(&["workers"]);
    let lost = cases.iter().find(|case| case["case"].as_str().is_some_and(|name| name.starts_with("sessions lost")));
    assert_eq!(lost.expect("the case is missing")["ours"]["rate"], 0.0);
}

#[test]
fn storm_is_compared_with_bare_handshakes() {
    // Five handshakes take less than a clock tick, so there is no ratio.
    let output = bench(&["storm"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let cases: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(cases[1]["floor"]["name"], "bare handshakes");
    assert_eq!((&cases[3]["case"], &cases[3]["ours"]["rate"]), (&"restart: sessions lost".into(), &0.0.into()));
}

#[test]
#[ignore = "a soak test; run `just soak`"]
fn control_nodes_are_measured_when_idle_and_after_kills() {
    let cases = cases(&["control"]);
    assert_eq!(cases.len(), 16);
    let is_positive = |case: &Value| case["ours"]["rate"].as_f64() > Some(0.0);
    assert!(cases.iter().filter(|case| case["unit"] == "MiB").all(is_positive), "{cases:?}");
    assert!(is_positive(&cases[4]), "an idle leader sends heartbeats: {cases:?}");
    assert!(is_positive(&cases[12]), "an election takes time: {cases:?}");
}

#[test]
fn queued_command_runs_once_on_each_returning_worker() {
    assert_eq!(cases(&["queue"]).len(), 4);
}

#[test]
fn kv_is_compared_with_a_baseline_or_another_build() {
    let alone = cases(&["kv", "--clients", "1,4"]);
    assert_eq!(alone.len(), 6);
    assert!(alone.iter().all(|case| case["floor"]["name"].is_string()), "{alone:?}");
    let longshore = std::path::Path::new(env!("CARGO_BIN_EXE_longshore-bench")).with_file_name("longshore");
    let longshore = longshore.to_str().expect("the path is not valid UTF-8");
    let compared = cases(&["kv", "--over", "http", "--clients", "2", "--operations", "put", "--against", longshore]);
    assert_eq!((compared.len(), &compared[0]["peer"]["name"]), (1, &longshore.into()));
}

#[test]
fn topics_are_measured_with_followers_and_at_two_sizes() {
    assert_eq!(cases(&["topic", "--clients", "2", "--followers", "3"]).len(), 4);
    assert_eq!(cases(&["topic", "--stored", "100"])[1]["peer"]["name"], "100 stored");
}

#[test]
fn a_history_is_measured_in_files() {
    assert_eq!(cases(&["topic", "--history", "24", "--record-bytes", "65536"]).len(), 8);
}

#[test]
fn files_is_compared_with_tar() {
    assert_eq!(cases(&["files"])[0]["floor"]["name"], "tar -c");
}

#[test]
fn apply_without_changes_is_compared_with_flow_list() {
    assert_eq!(cases(&["apply"])[0]["floor"]["name"], "flow list");
}

#[test]
fn edge_reports_worker_memory_and_failover_time() {
    if !longshore_testkit::has_root() || !longshore_testkit::has_executables(&["ip"]) {
        return;
    }
    let cases = cases(&["edge"]);
    let figure = |index: usize| cases[index]["ours"]["rate"].as_f64().expect("a number");
    assert_eq!(cases.len(), 6);
    assert!(figure(2) > figure(1), "a worker with tasks must use more memory than an idle one: {cases:?}");
    assert!(figure(5) >= 10.0, "failover with a 6 s lease must take at least 10 s: {cases:?}");
}

#[test]
fn sizes_reports_restart_log_bytes_and_a_compressed_download() {
    let cases = cases(&["sizes"]);
    assert!(cases[0]["ours"]["rate"].as_f64() > Some(0.0) && cases[0]["floor"]["name"] == "alone", "{cases:?}");
    assert!(cases[1]["ratio"].as_f64().is_some_and(|ratio| ratio < 0.7), "the download must be compressed: {cases:?}");
}

#[test]
fn missing_binary_error_suggests_building_it() {
    let output = bench(&["rpc", "--longshore", "/nonexistent"]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("cargo build --release"), "{stderr}");
}

#[test]
fn fanout_outcomes_are_correct_when_the_leader_is_killed() {
    let cases = cases(&["fanout"]);
    let figure = |name: &str| {
        let case = cases.iter().find(|case| case["case"].as_str().is_some_and(|case| case.starts_with(name)));
        case.expect("the case is missing")["ours"]["rate"].clone()
    };
    assert_eq!((figure("`not done`"), figure("missing or incorrect")), (0.0.into(), 0.0.into()));
}

#[test]
fn dashboard_load_is_measured_in_a_browser() {
    if longshore_testkit::has_executables(&["chromium", "chromedriver"]) {
        let longshore = std::path::Path::new(env!("CARGO_BIN_EXE_longshore-bench")).with_file_name("longshore");
        let cases = cases(&["dashboard", "--against", longshore.to_str().expect("the path is not valid UTF-8")]);
        assert!(cases.iter().all(|case| case["peer"]["rate"].is_number()), "{cases:?}");
        assert_eq!(cases.iter().filter(|case| case["ours"]["rate"].as_f64() > Some(0.0)).count(), 3, "{cases:?}");
    }
}

#[test]
fn outage_displaces_no_event() {
    let cases = cases(&["outage"]);
    let dropped = Vec::from_iter(cases[5..7].iter().map(|case| case["ours"]["rate"].as_f64()));
    assert_eq!(dropped, [Some(0.0); 2], "{cases:?}");
}

#[test]
fn delta_of_one_line_is_a_fraction_of_the_whole_download() {
    let cases = cases(&["delta"]);
    assert!(cases.len() == 2 && cases[0]["ratio"].as_f64().is_some_and(|ratio| ratio < 0.1), "{cases:?}");
}
