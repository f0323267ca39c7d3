//! Sets the build id: `LONGSHORE_BUILD` if it is set, otherwise the git commit.

use std::path::Path;
use std::process::Command;

/// A node's release string, which includes the build id, is limited to 64 bytes.
const MAX_BUILD_ID_LEN: usize = 40;

fn main() {
    println!("cargo::rerun-if-env-changed=LONGSHORE_BUILD");
    let from_env = std::env::var("LONGSHORE_BUILD").ok().filter(|build| !build.is_empty());
    let build = from_env.or_else(git_commit).unwrap_or_else(|| "unknown".to_owned());
    let has_valid_chars = build.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte));
    assert!(
        has_valid_chars && build.len() <= MAX_BUILD_ID_LEN,
        "LONGSHORE_BUILD must be at most {MAX_BUILD_ID_LEN} characters: letters, digits, . and -"
    );
    println!("cargo::rustc-env=LONGSHORE_BUILD={build}");
}

/// Returns the abbreviated hash of `HEAD`, or `None` outside a Git repository.
fn git_commit() -> Option<String> {
    // The reflog changes with every commit and checkout. Watching a missing file would rebuild the crate every time.
    let reflog = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if Path::new(&reflog).exists() {
        println!("cargo::rerun-if-changed={reflog}");
    }
    git(&["rev-parse", "--short=9", "HEAD"])
}

/// Runs `git` with these arguments and returns its output, or `None` if it fails.
fn git(args: &[&str]) -> Option<String> {
    // Pin the git directory, so that sources unpacked inside another repository do not get that repository's commit.
    let output = Command::new("git").arg("--git-dir=.git").args(args).output().ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
