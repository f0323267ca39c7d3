//! Scripted tests: commands and their expected output, as text in `scripts/*.txt`.
//!
//! A case consists of one or more command lines, a line `----`, the output, and an empty line. After an intended
//! change, `LONGSHORE_REWRITE=1 cargo test -p longshore-state --test scripts` writes the current output into the files,
//! and the diff must be reviewed. `scripts/runner.rs` lists the commands.

#![allow(clippy::unwrap_used, reason = "test helpers")]

#[path = "scripts/runner.rs"]
mod runner;

use std::fmt::Write as _;
use std::path::Path;

/// Runs a script, and returns its text with the actual output in place of the expected output.
fn replay(text: &str) -> String {
    let mut runner = runner::Runner::default();
    let mut out = String::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        match line {
            "----" => {
                lines.by_ref().find(|line| line.is_empty());
                let output = runner.take_output();
                write!(out, "----\n{output}\n").unwrap();
            }
            line => {
                if !line.is_empty() && !line.starts_with('#') {
                    runner.run(line);
                }
                writeln!(out, "{line}").unwrap();
            }
        }
    }
    assert!(runner.take_output().is_empty(), "the last commands are not followed by ----");
    out.trim_end().to_owned() + "\n"
}

/// Checks that `scripts/<name>.txt` produces its recorded output, or rewrites it if `LONGSHORE_REWRITE` is set.
fn check(name: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts").join(name).with_extension("txt");
    let text = std::fs::read_to_string(&path).unwrap();
    let actual = replay(&text);
    if std::env::var_os("LONGSHORE_REWRITE").is_some() {
        return std::fs::write(&path, actual).unwrap();
    }
    for (number, (expected_line, actual_line)) in text.lines().zip(actual.lines()).enumerate() {
        assert_eq!(actual_line, expected_line, "{name}.txt, line {}", number + 1);
    }
    assert_eq!(actual.lines().count(), text.lines().count(), "{name}.txt has a different number of lines");
    assert_eq!(replay(&text), actual, "the same commands must always produce the same output");
}

/// Runs the script that tests node registration.
#[test]
fn registry() {
    check("registry");
}

/// Runs the script that tests the refusal of failover for Compose projects.
#[test]
fn compose_failover() {
    check("compose_failover");
}

/// Runs the script that tests flows with a cron schedule.
#[test]
fn schedules() {
    check("schedules");
}

/// Runs the script that tests which past ticks a moved task may claim.
#[test]
fn skipped_ticks() {
    check("skipped_ticks");
}

/// Runs the script that tests storing secrets and resolving them for tasks.
#[test]
fn secrets() {
    check("secrets");
}

/// Runs the script that tests which secrets a worker gets after its admission.
#[test]
fn admitted_labels() {
    check("admitted_labels");
}

/// Runs the script that tests nodes' labels and desired states.
#[test]
fn node_settings() {
    check("node_settings");
}

/// Runs the script that tests how the cluster's feature level rises.
#[test]
fn levels() {
    check("levels");
}

/// Runs the script that tests task leases that are shorter than the default.
#[test]
fn short_leases() {
    check("short_leases");
}

/// Runs the script that tests the limits on node registrations.
#[test]
fn limits() {
    check("limits");
}

/// Runs the script that tests node credentials.
#[test]
fn credentials() {
    check("credentials");
}

/// Runs the script that tests how workers join with a join token.
#[test]
fn joining() {
    check("joining");
}

/// Runs the script that tests the key-value store.
#[test]
fn kv() {
    check("kv");
}

/// Runs the script that tests key-value transactions.
#[test]
fn txn() {
    check("txn");
}

/// Runs the script that tests key-value leases.
#[test]
fn leases() {
    check("leases");
}

/// Runs the script that tests installing apps and starting their instances.
#[test]
fn apps() {
    check("apps");
}

/// Runs the script that tests the placement of tasks on workers.
#[test]
fn placement() {
    check("placement");
}

/// Runs the script that tests exclusive tasks, which must never run on two workers at once.
#[test]
fn exclusive() {
    check("exclusive");
}

/// Runs the script that tests the assignment of partitions to tasks.
#[test]
fn partitions() {
    check("partitions");
}

/// Runs the script that tests rollouts.
#[test]
fn rollouts() {
    check("rollouts");
}

/// Runs the script that tests updates of running instances.
#[test]
fn updates() {
    check("updates");
}

/// Runs the script that tests rollouts that fail.
#[test]
fn rollout_failures() {
    check("rollout_failures");
}

/// Runs the script that tests that an upgrade of a long-running flow fails if its new tasks exit immediately.
#[test]
fn long_running() {
    check("long_running");
}

/// Runs the script that tests which workers an instance skips, and which instances lack workers.
#[test]
fn coverage() {
    check("coverage");
}

/// Runs the script that tests workers whose machine lacks an allowed runtime.
#[test]
fn missing_runtimes() {
    check("missing_runtimes");
}

/// Runs the script that tests restoring a cluster from a snapshot.
#[test]
fn restore() {
    check("restore");
}

#[test]
fn restore_moved() {
    check("restore_moved");
}

/// Runs the script that tests the limits on instance updates.
#[test]
fn update_limits() {
    check("update_limits");
}

/// Runs the script that tests downloads, canaries and windows in rollouts.
#[test]
fn safe_changes() {
    check("safe_changes");
}

/// Runs the script that tests secret rollouts.
#[test]
fn secret_rollouts() {
    check("secret_rollouts");
}

/// Runs the script that tests how rollouts are planned.
#[test]
fn planned_rollouts() {
    check("planned_rollouts");
}

/// Runs the script that tests the choice of waves, and how rollouts end.
#[test]
fn waves() {
    check("waves");
}

#[test]
fn min_ready() {
    check("min_ready");
}
