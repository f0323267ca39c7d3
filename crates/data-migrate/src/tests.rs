//! Tests against data written by the real build 650837d (`fixtures/make.py`).

mod control;
mod rules;
mod worker;

use crate::staging::STEPS_UNTIL_CRASH;
use longshore_state::State;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// Unpacks these paths from the archive of data directories written by build 650837d, or all paths if the list is
/// empty.
fn fixture(members: &[&str]) -> TempDir {
    let dir = TempDir::new().unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/650837d.tar.gz");
    assert!(
        Command::new("tar").args(["-xmzf", archive, "-C"]).arg(dir.path()).args(members).status().unwrap().success()
    );
    dir
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

/// Encodes the state as a snapshot, so that two states can be compared.
fn dump(state: &State) -> String {
    let mut bytes = Vec::new();
    longshore_state::snapshot::write(state, b"", &mut bytes).unwrap();
    bytes.escape_ascii().to_string()
}

/// Reads all files under a directory, recursively.
fn read_tree(root: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut paths = vec![root.to_owned()];
    while let Some(path) = paths.pop() {
        paths.extend(crate::list_dir(&path).unwrap());
        if path.is_file() {
            files.insert(path.strip_prefix(root).unwrap().to_owned(), std::fs::read(&path).unwrap());
        }
    }
    files
}

/// Interrupts the migration of a fresh copy after 0, 1, 2, … steps, resumes it, and calls `check` on each result.
fn interrupt_at_every_step(member: &str, check: impl Fn(&Path)) {
    let root = fixture(&[member]);
    for steps in 0_usize.. {
        let dir = root.path().join(steps.to_string());
        assert!(Command::new("cp").arg("-R").arg(root.path().join(member)).arg(&dir).status().unwrap().success());
        STEPS_UNTIL_CRASH.set(steps);
        let first_attempt = crate::migrate_data_dir(&dir);
        STEPS_UNTIL_CRASH.set(usize::MAX);
        crate::migrate_data_dir(&dir).unwrap();
        check(&dir);
        std::fs::remove_dir_all(&dir).unwrap();
        if first_attempt.is_ok() {
            return assert!(steps > 8, "only {steps} steps");
        }
    }
}
