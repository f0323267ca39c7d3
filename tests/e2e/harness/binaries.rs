//! Scripts that stand in for a new release in `node upgrade`.

use crate::harness::process::BINARY;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Works like the present program.
pub(crate) const GOOD: &str = "exec PROGRAM \"$@\"";

/// A program that says it is release 9 of Longshore. `run` is what it does as a node.
pub(crate) fn program(folder: &Path, name: &str, level: u32, run: &str) -> String {
    let version = format!("{{\"release\":\"9.0.0\",\"protocol\":1,\"feature_level\":{level}}}");
    let run = run.replace("PROGRAM", BINARY);
    script(folder, name, &format!("[ \"$1\" = version ] && echo '{version}' && exit\n{run}"))
}

pub(crate) fn script(folder: &Path, name: &str, text: &str) -> String {
    let path = folder.join(name);
    fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
    path.to_str().unwrap().to_owned()
}
