//! Names the build: `LONGSHORE_BUILD` if it is set, otherwise the git commit.

use std::path::Path;
use std::process::Command;

/// A node's release, which includes the build, is limited to 64 bytes.
const MAX_BUILD: usize = 40;

fn main() {
    println!("cargo::rerun-if-env-changed=LONGSHORE_BUILD");
    let named = std::env::var("LONGSHORE_BUILD").ok().filter(|build| !build.is_empty());
    let build = named.or_else(commit).unwrap_or_else(|| "unknown".to_owned());
    let is_plain = build.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte));
    assert!(is_plain && build.len() <= MAX_BUILD, "LONGSHORE_BUILD takes up to {MAX_BUILD} letters, digits, . and -");
    println!("cargo::rustc-env=LONGSHORE_BUILD={build}");
}

fn commit() -> Option<String> {
    // The reflog grows with every commit and checkout. A missing file would rebuild the crate every time.
    let reflog = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if Path::new(&reflog).exists() {
        println!("cargo::rerun-if-changed={reflog}");
    }
    git(&["rev-parse", "--short=9", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    // Never the repository of a directory in which the sources were merely unpacked.
    let output = Command::new("git").arg("--git-dir=.git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
