//! The README's two commands share their builds.

use super::root;
use std::collections::BTreeSet;
use std::process::Command;

/// Each package with its features, once for each set of them.
fn packages(args: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--prefix=none", "--format={p} {f}"]).args(args).current_dir(root());
    let output = cargo.output().expect("cargo can be started");
    assert!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn the_tests_compile_no_crate_of_the_program_again() {
    let (program, tests) = (packages(&["--edges=no-dev"]), packages(&["--workspace"]));
    assert!(program.iter().any(|package| package.starts_with("tokio v")), "{program:?}");
    assert!(!program.iter().any(|package| package.starts_with("tremor")), "`cargo run` must not build Tremor");
    let differing: Vec<_> = program.difference(&tests).collect();
    assert!(
        differing.is_empty(),
        "the workspace has more features; add them to crates/features/Cargo.toml: {differing:#?}"
    );
}
