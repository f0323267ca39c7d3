//! The only way to skip a test: it prints what the machine lacks, and fails under `CI=true`.

use std::env;
use std::fmt::Display;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

/// Reports that the running test, or a part of it, cannot run on this machine. The caller then returns.
///
/// # Panics
/// Under `CI=true`.
pub fn skip(missing: impl Display) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    assert!(!env::var("CI").is_ok_and(|ci| ci == "true"), "{test} cannot be skipped under CI=true: {missing}");
    // The test harness would capture `eprintln!`. One write, so that parallel tests do not split the line.
    drop(io::stderr().write_all(format!("SKIPPED {test}: {missing}\n").as_bytes()));
}

/// Unwraps the result of a setup step that not every machine supports. Skips the test if the step failed.
#[must_use]
pub fn or_skip<T>(setup: Result<T, impl Display>) -> Option<T> {
    setup.map_err(skip).ok()
}

/// Returns whether the test runs as root, and skips it if not.
#[must_use]
pub fn has_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        skip("it needs root");
    }
    is_root
}

/// Looks up an executable on the `PATH`. Skips the test if it is not found.
#[must_use]
pub fn find_executable(name: &str) -> Option<PathBuf> {
    let is_executable =
        |path: &PathBuf| path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path).map(|dir| dir.join(name)).find(is_executable);
    or_skip(found.ok_or_else(|| format!("{name} is not on the PATH")))
}

/// Returns whether all these executables are on the `PATH`. Otherwise skips the test, naming each missing one.
#[must_use]
pub fn has_executables(names: &[&str]) -> bool {
    names.iter().filter_map(|name| find_executable(name)).count() == names.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// The test that is rerun in a child process with an empty `PATH`, to provoke a skip.
    const SHELL_TEST_NAME: &str = "tests::finds_sh_on_the_path";

    #[test]
    fn finds_sh_on_the_path() {
        let Some(shell) = find_executable("sh") else { return };
        assert!(Command::new(shell).args(["-c", ":"]).status().unwrap().success());
    }

    #[test]
    fn a_skip_is_visible_and_fails_in_ci() {
        let run = |ci| {
            let mut test = Command::new(env::current_exe().unwrap());
            test.args(["--exact", SHELL_TEST_NAME, "--test-threads=2"]).env_clear().env("CI", ci).output().unwrap()
        };
        let skipped = run("");
        assert!(skipped.status.success());
        assert_eq!(
            String::from_utf8_lossy(&skipped.stderr),
            format!("SKIPPED {SHELL_TEST_NAME}: sh is not on the PATH\n")
        );
        let failed = run("true");
        assert!(!failed.status.success());
        assert!(String::from_utf8_lossy(&failed.stdout).contains("under CI=true: sh is not on the PATH"));
    }
}
