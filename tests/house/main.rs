//! The rules of the house as tests: who may import whom, and what no source file may hold.

mod builds;
mod links;

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Crate → the crates of this workspace that it may import. Imports go down, never sideways, never up.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    (
        "longshore",
        &[
            "longshore-api",
            "longshore-archive",
            "longshore-config",
            "longshore-control",
            "longshore-discovery",
            "longshore-features",
            "longshore-http",
            "longshore-input",
            "longshore-migrate",
            "longshore-storage",
            "longshore-transport",
            "longshore-upgrade",
            "longshore-util",
            "longshore-wire",
            "longshore-worker",
        ],
    ),
    (
        "longshore-control",
        &[
            "longshore-api",
            "longshore-archive",
            "longshore-discovery",
            "longshore-http",
            "longshore-input",
            "longshore-migrate",
            "longshore-state",
            "longshore-storage",
            "longshore-transport",
            "longshore-upgrade",
            "longshore-util",
            "longshore-wire",
        ],
    ),
    ("longshore-migrate", &["longshore-state", "longshore-storage", "longshore-wire"]),
    ("longshore-storage", &["longshore-state", "longshore-util", "longshore-wire"]),
    (
        "longshore-worker",
        &[
            "longshore-api",
            "longshore-archive",
            "longshore-discovery",
            "longshore-http",
            "longshore-transport",
            "longshore-upgrade",
            "longshore-util",
            "longshore-wire",
        ],
    ),
    // Public: users depend on it without the server.
    ("longshore-api", &[]),
    ("longshore-archive", &["longshore-input", "longshore-util", "longshore-wire"]),
    // Not shipped: it uses the built program from outside.
    ("longshore-bench", &["longshore-api", "longshore-input", "longshore-transport", "longshore-wire"]),
    ("longshore-config", &["longshore-input", "longshore-wire"]),
    ("longshore-discovery", &["longshore-wire"]),
    // Holds no code.
    ("longshore-features", &["longshore-transport"]),
    // A program of its own, which talks to the worker like any task. No crate imports it.
    ("longshore-flow", &["longshore-api", "longshore-input", "longshore-util"]),
    ("longshore-http", &["longshore-api", "longshore-input", "longshore-transport", "longshore-wire"]),
    // A leaf, so that both programs parse input alike.
    ("longshore-input", &[]),
    ("longshore-state", &["longshore-wire"]),
    // Only tests import it.
    ("longshore-testkit", &[]),
    ("longshore-transport", &["longshore-input", "longshore-util", "longshore-wire"]),
    ("longshore-upgrade", &["longshore-util", "longshore-wire"]),
    // A leaf. Its lib.rs says what may be added.
    ("longshore-util", &[]),
    ("longshore-wire", &[]),
];

/// Source directory of a crate → its rooms, from top to bottom. A room is a directory with its `.rs` file, or one file. A file may
/// import its own room and the rooms below it. So no circle of imports crosses rooms. Tests may import everything.
const ROOMS: &[(&str, &str)] = &[
    (
        "control/src",
        "lib node api sessions workers services leader webhooks secret_keys consensus peers lifecycle options clock metrics",
    ),
    ("troy/src", "main commands engine connectors hub pipeline operators format troy socket event log legacy prelude"),
    ("src", "main local commands run client running args output logging legacy error"),
    (
        "crates/state/src",
        "lib proposals snapshot placement deadlines machine events command webhooks responses dedup topics kv flows secrets auth nodes outcome event history",
    ),
    (
        "transport/src",
        "lib fuzzing race dial listen session handshake memory quic ws proxy tls auth link admission budget descriptors log_limit trace tcp files backoff",
    ),
    (
        "worker/src",
        "lib worker link services tasks download socket status users fence data_folder reserve log_index background options error",
    ),
];
/// Source directory, a room, and the only room that may import it.
const IMPORTED_ONLY_BY: &[(&str, &str, &str)] = &[("control/src", "leader", "node")];

/// Longest source file, in lines. Beyond it, look for the missing concept.
const MAX_LINES: usize = 500;

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn metadata() -> Value {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(root())
        .output()
        .expect("cargo can be started");
    assert!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("cargo metadata prints JSON")
}

#[test]
fn imports_go_down() {
    let allowed: BTreeMap<&str, BTreeSet<&str>> =
        MAY_IMPORT.iter().map(|(name, imports)| (*name, imports.iter().copied().collect())).collect();
    let metadata = metadata();
    for package in metadata["packages"].as_array().expect("packages") {
        let name = package["name"].as_str().expect("a name");
        let may = allowed.get(name).unwrap_or_else(|| panic!("crate {name} is not in the table: add it, and say why"));
        for dependency in package["dependencies"].as_array().expect("dependencies") {
            let import = dependency["name"].as_str().expect("a name");
            assert!(
                !import.starts_with("tremor") || name == "longshore-flow",
                "only troy/ may build Tremor, not {name}"
            );
            if import.starts_with("longshore") && dependency["kind"].is_null() {
                assert!(
                    may.contains(import),
                    "{name} must not import {import}: imports go down, never sideways, never up"
                );
            }
        }
    }
}

#[test]
fn rooms_import_only_the_rooms_below_them() {
    let mut wrong = Vec::new();
    for (folder, rooms) in ROOMS {
        let source = root().join(folder);
        let level = |room: &str| rooms.split(' ').position(|known| known == room);
        for file in sources(&source) {
            let shown = file.strip_prefix(&source).expect("below the directory").with_extension("");
            let names: Vec<String> = shown.iter().map(|name| name.to_string_lossy().into_owned()).collect();
            if names.iter().any(|name| name == "tests" || name == "testing") {
                continue;
            }
            let own = &names[0];
            let Some(own_level) = level(own) else {
                wrong.push(format!("{folder}/{own} is in no room: add it to the list"));
                continue;
            };
            for import in imports(&std::fs::read_to_string(&file).expect("a source file is readable")) {
                let is_below = level(&import).is_some_and(|level| level > own_level);
                let is_reserved =
                    IMPORTED_ONLY_BY.iter().any(|(of, room, by)| of == folder && *room == import && by != own);
                if import != *own && (!is_below || is_reserved) {
                    wrong.push(format!("{folder}/{}.rs imports crate::{import}", shown.display()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "a file may import its own room and the rooms below it: {wrong:#?}");
}

/// The rooms that a source file names: the words after `crate::`, up to its tests. Write one `use` for each room: braces
/// are not read.
fn imports(text: &str) -> BTreeSet<String> {
    let name = |after: &str| after.chars().take_while(|letter| letter.is_alphanumeric() || *letter == '_').collect();
    let code = text.split("#[cfg(test)]").next().unwrap_or_default();
    code.split("crate::").skip(1).map(name).collect()
}

#[test]
fn files_stay_readable() {
    let mut long = Vec::new();
    for file in sources(&root()) {
        let text = std::fs::read_to_string(&file).expect("a source file is readable");
        let shown = file.strip_prefix(root()).expect("below the root").display();
        assert!(text.starts_with("//!"), "{shown} does not open with `//!`: say what it owns");
        assert!(file.file_name().is_none_or(|name| name != "mod.rs"), "{shown}: write foo.rs beside foo/");
        if text.lines().count() > MAX_LINES {
            long.push(format!("{shown}: {} lines", text.lines().count()));
        }
    }
    assert!(long.is_empty(), "files over {MAX_LINES} lines; look for the missing concept: {long:#?}");
}

/// Every Rust file of the workspace.
fn sources(folder: &Path) -> Vec<PathBuf> {
    files(folder, "rs")
}

fn files(folder: &Path, wanted: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).expect("a directory is readable").flatten() {
        let path = entry.path();
        let name = entry.file_name();
        if path.is_dir() && name != "target" && name != "node_modules" && !name.to_string_lossy().starts_with('.') {
            found.extend(files(&path, wanted));
        } else if path.extension().is_some_and(|extension| extension == wanted) {
            found.push(path);
        }
    }
    found
}
