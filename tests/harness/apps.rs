//! Helpers to write a test app, locate an example app, and wait for an app's results.

use crate::harness::process::{Cli, wait_for};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Creates an app that consists of a single script.
pub(crate) fn write(dir: &Path, app: &str, script: &str) {
    fs::create_dir(dir).unwrap();
    let manifest = format!("name = \"{app}\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./run.sh\"]\n");
    fs::write(dir.join("app.toml"), manifest).unwrap();
    fs::write(dir.join("run.sh"), script).unwrap();
    fs::set_permissions(dir.join("run.sh"), Permissions::from_mode(0o755)).unwrap();
}

/// Returns the directory of an example app.
pub(crate) fn example(name: &str) -> String {
    format!("{}/examples/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Copies an example into `dir`, together with what its build command needs. Returns the copy.
pub(crate) fn copy_example(name: &str, dir: &Path) -> PathBuf {
    let example = format!("examples/{name}");
    let mut copy = Command::new("cp");
    copy.args(["-r", "--parents", &example, "examples/copy-client", "clients"]).arg(dir);
    assert!(copy.current_dir(env!("CARGO_MANIFEST_DIR")).status().unwrap().success());
    dir.join(example)
}

/// Waits until `key` has `value` in the key-value store.
pub(crate) fn wait_key(cli: &Cli, key: &str, value: &str) {
    wait_for(&format!("{key} to be {value}"), || {
        let entry = cli.try_json(&["kv", "get", key])?;
        if entry["value"] == value { Ok(()) } else { Err(entry.to_string()) }
    });
}

/// Waits until the output of `task logs` contains `part`, and returns the output.
pub(crate) fn wait_logs(cli: &Cli, arguments: &[&str], part: &str) -> String {
    wait_for(&format!("'{part}' in the logs"), || {
        let output = cli.run(&[&["task", "logs"], arguments].concat());
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if text.contains(part) { Ok(text) } else { Err(format!("{output:?}")) }
    })
}
