//! Checks that `cargo run` and `cargo test --workspace` share their artifacts, and that there is one release build.

use super::root;
use std::collections::BTreeSet;
use std::process::Command;

/// Returns one `package features` line per distinct feature set in the output of `cargo tree`.
fn packages(args: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--prefix=none", "--format={p} {f}"]).args(args).current_dir(root());
    let output = cargo.output().expect("cargo can be started");
    assert!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn tests_do_not_recompile_dependencies_of_the_binary() {
    let binary = packages(&["--edges=no-dev"]);
    let tests = packages(&["--workspace"]);
    assert!(binary.iter().any(|package| package.starts_with("tokio v")), "{binary:?}");
    assert!(!binary.iter().any(|package| package.starts_with("tremor")), "`cargo run` must not build Tremor");
    let differing: Vec<_> = binary.difference(&tests).collect();
    assert!(
        differing.is_empty(),
        "the workspace has more features; add them to crates/features/Cargo.toml: {differing:#?}"
    );
}

#[test]
fn client_does_not_depend_on_the_roles() {
    let client = packages(&["--edges=no-dev", "--package=longshore-cli"]);
    let contains = |name: &str| client.iter().any(|package| package.starts_with(&format!("{name} v")));
    assert!(contains("longshore-api"), "{client:?}");
    for name in ["longshore-control", "longshore-worker", "openraft", "tikv-jemallocator"] {
        assert!(!contains(name), "the client depends on {name}");
    }
}

#[test]
fn installs_from_source_are_optimized_like_the_packages() {
    let manifest = std::fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let profiles = &toml::from_str::<toml::Table>(&manifest).unwrap()["profile"];
    let alias: toml::Table = toml::from_str("inherits = 'release'").unwrap();
    assert_eq!(profiles["dist"].as_table(), Some(&alias), "put the setting in [profile.release]");
    assert_eq!(profiles["release"]["lto"].as_str(), Some("fat"));
    assert_eq!(profiles["release"]["package"]["longshore"]["strip"].as_bool(), Some(true));
}
