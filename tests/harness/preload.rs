//! Replaces functions of the C library in a node.

use super::process::Process;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Compiles `source` into `dir`, and has the process load it from its next start on.
pub(crate) fn preload(dir: &Path, process: &mut Process, name: &str, source: &str) {
    let (file, library) = (dir.join(format!("{name}.c")), dir.join(format!("{name}.so")));
    if !library.exists() {
        fs::write(&file, source).unwrap();
        assert!(
            Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &file]).status().unwrap().success()
        );
    }
    process.set_env("LD_PRELOAD", library.to_str().unwrap());
}
