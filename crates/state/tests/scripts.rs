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

#[test]
fn registry() {
    check("registry");
}

#[test]
fn schedules() {
    check("schedules");
}

#[test]
fn secrets() {
    check("secrets");
}

#[test]
fn node_settings() {
    check("node_settings");
}

#[test]
fn levels() {
    check("levels");
}

#[test]
fn short_leases() {
    check("short_leases");
}

#[test]
fn limits() {
    check("limits");
}

#[test]
fn credentials() {
    check("credentials");
}

#[test]
fn joining() {
    check("joining");
}

#[test]
fn kv() {
    check("kv");
}

#[test]
fn txn() {
    check("txn");
}

#[test]
fn leases() {
    check("leases");
}

#[test]
fn apps() {
    check("apps");
}

#[test]
fn placement() {
    check("placement");
}

#[test]
fn exclusive() {
    check("exclusive");
}

#[test]
fn partitions() {
    check("partitions");
}

#[test]
fn rollouts() {
    check("rollouts");
}

#[test]
fn updates() {
    check("updates");
}

#[test]
fn rollout_failures() {
    check("rollout_failures");
}

#[test]
fn long_running() {
    check("long_running");
}

#[test]
fn coverage() {
    check("coverage");
}

#[test]
fn restore() {
    check("restore");
}

#[test]
fn update_limits() {
    check("update_limits");
}
