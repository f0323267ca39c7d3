//! Project rules as tests: allowed imports, source file conventions, builds and links.

mod advice;
mod builds;
mod floor;
mod links;

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Each crate and the workspace crates that it may depend on. A crate depends only on lower layers.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    (
        "longshore",
        &[
            "longshore-api",
            "longshore-archive",
            "longshore-cli",
            "longshore-config",
            "longshore-control",
            "longshore-delta",
            "longshore-discovery",
            "longshore-http",
            "longshore-input",
            "longshore-migrate",
            "longshore-spawn",
            "longshore-storage",
            "longshore-transport",
            "longshore-upgrade",
            "longshore-util",
            "longshore-wire",
            "longshore-worker",
        ],
    ),
    // The client, which must build quickly and for macOS.
    (
        "longshore-cli",
        &[
            "longshore-api",
            "longshore-archive",
            "longshore-config",
            "longshore-delta",
            "longshore-http",
            "longshore-input",
            "longshore-migrate",
            "longshore-spawn",
            "longshore-state",
            "longshore-storage",
            "longshore-transport",
            "longshore-util",
            "longshore-wire",
        ],
    ),
    (
        "longshore-control",
        &[
            "longshore-api",
            "longshore-archive",
            "longshore-config",
            "longshore-delta",
            "longshore-discovery",
            "longshore-http",
            "longshore-input",
            "longshore-problems",
            "longshore-spawn",
            "longshore-state",
            "longshore-storage",
            "longshore-transport",
            "longshore-upgrade",
            "longshore-util",
            "longshore-wire",
        ],
    ),
    ("longshore-migrate", &["longshore-state", "longshore-storage", "longshore-wire"]),
    ("longshore-problems", &["longshore-api", "longshore-input", "longshore-state", "longshore-wire"]),
    ("longshore-storage", &["longshore-state", "longshore-util", "longshore-wire"]),
    (
        "longshore-worker",
        &[
            "longshore-api",
            "longshore-archive",
            "longshore-delta",
            "longshore-discovery",
            "longshore-http",
            "longshore-input",
            "longshore-spawn",
            "longshore-transport",
            "longshore-upgrade",
            "longshore-util",
            "longshore-wal",
            "longshore-wire",
        ],
    ),
    // Public: users depend on it without the server.
    ("longshore-api", &[]),
    (
        "longshore-archive",
        &["longshore-delta", "longshore-input", "longshore-util", "longshore-wire", "longshore-zones"],
    ),
    // Not shipped: it drives the built binary as an external client.
    ("longshore-bench", &["longshore-api", "longshore-input", "longshore-transport", "longshore-wire"]),
    ("longshore-config", &["longshore-input", "longshore-wire"]),
    ("longshore-delta", &[]),
    ("longshore-discovery", &["longshore-spawn", "longshore-wire"]),
    // A separate binary that talks to the worker like any task. No crate imports it.
    ("longshore-flow", &["longshore-api", "longshore-input", "longshore-util", "longshore-wal", "longshore-zones"]),
    (
        "longshore-http",
        &["longshore-api", "longshore-input", "longshore-spawn", "longshore-transport", "longshore-wire"],
    ),
    // A leaf, so that both binaries parse input identically.
    ("longshore-input", &[]),
    ("longshore-spawn", &[]),
    ("longshore-state", &["longshore-wire"]),
    // Only tests import it.
    ("longshore-testkit", &[]),
    ("longshore-transport", &["longshore-input", "longshore-spawn", "longshore-util", "longshore-wire"]),
    ("longshore-upgrade", &["longshore-util", "longshore-wire"]),
    // A leaf. Its lib.rs says what may be added.
    ("longshore-util", &[]),
    ("longshore-wal", &["longshore-util"]),
    ("longshore-wire", &[]),
    ("longshore-zones", &[]),
];

/// Each layered source directory and its top-level modules, from the highest layer to the lowest. A file may import its
/// own top-level module and those listed after it, which rules out import cycles between them. Tests are exempt.
const MODULE_LAYERS: &[(&str, &str)] = &[
    (
        "control/src",
        "lib node api sessions leader timekeeper queue problems diagnostics rejections services workers resources webhooks secret_keys consensus peers lifecycle options login clock metrics collector",
    ),
    ("troy/src", "main commands engine connectors hub pipeline operators format troy socket event log prelude"),
    ("src", "main lib local run"),
    ("cli/src", "main lib commands common client running descriptors args logging output error"),
    (
        "cli/src/common",
        "upgrade follow wait warnings plan sites progress delivery options arguments services instance task apps source nodes queue fleet map shell streams failover failures floor reconnect remote",
    ),
    (
        "crates/state/src",
        "lib proposals snapshot services reconcile plan deadlines rollouts gate placement machine events command queue webhooks responses dedup problems incidents outboxes topics kv flows secrets auth nodes outcome event history shares timers diff",
    ),
    (
        "transport/src",
        "lib fuzzing map_frames race dial listen session handshake memory quic ws proxy tls auth link admission budget descriptors log_limit trace tcp files backoff",
    ),
    (
        "worker/src",
        "lib worker local api_relay link handlers tasks services download socket status users fence data_dir descriptors budget hot_file reserve log_index uplink_addresses clock background options error",
    ),
    ("worker/src/tasks", "supervisor machine setup data guard runtimes archives logs process"),
];
/// Modules that only one other module may import, as (source directory, top-level module, permitted importer).
const IMPORTED_ONLY_BY: &[(&str, &str, &str)] = &[("control/src", "leader", "node")];

/// Maximum length of a source file. A longer file usually hides a concept that deserves its own module.
const MAX_FILE_LINES: usize = 500;

/// Returns the workspace root.
fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the output of `cargo metadata` for the workspace's own crates.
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
fn crates_depend_only_on_lower_layers() {
    let allowed: BTreeMap<&str, BTreeSet<&str>> =
        MAY_IMPORT.iter().map(|(name, imports)| (*name, imports.iter().copied().collect())).collect();
    let metadata = metadata();
    for package in metadata["packages"].as_array().expect("packages") {
        let name = package["name"].as_str().expect("a name");
        let allowed_imports = allowed
            .get(name)
            .unwrap_or_else(|| panic!("crate {name} is missing from MAY_IMPORT; add it with a reason"));
        for dependency in package["dependencies"].as_array().expect("dependencies") {
            let import = dependency["name"].as_str().expect("a name");
            assert!(
                !import.starts_with("tremor") || name == "longshore-flow",
                "only troy/ may build Tremor, not {name}"
            );
            if import.starts_with("longshore") && dependency["kind"].is_null() {
                assert!(
                    allowed_imports.contains(import),
                    "{name} must not import {import}: a crate may depend only on lower layers"
                );
            }
        }
    }
}

#[test]
fn modules_import_only_lower_layers() {
    let mut violations = Vec::new();
    for (dir, modules) in MODULE_LAYERS {
        let source_dir = root().join(dir);
        let prefix = format!("crate{}::", dir.rsplit("src").next().unwrap_or_default().replace('/', "::"));
        let layer_of = |module: &str| modules.split(' ').position(|known| known == module);
        for file in sources(&source_dir) {
            let module_path = file.strip_prefix(&source_dir).expect("the file is in the directory").with_extension("");
            let names: Vec<String> = module_path.iter().map(|name| name.to_string_lossy().into_owned()).collect();
            if names.iter().any(|name| ["tests", "testing", "simulation"].contains(&name.as_str())) {
                continue;
            }
            let module = &names[0];
            let Some(own_layer) = layer_of(module) else {
                violations.push(format!("{dir}/{module} is missing from MODULE_LAYERS"));
                continue;
            };
            let text = std::fs::read_to_string(&file).expect("a source file is readable");
            for import in imports(&text.replace(&"super::".repeat(names.len()), &prefix), &prefix) {
                let is_below = layer_of(&import).is_some_and(|layer| layer > own_layer);
                let is_reserved = IMPORTED_ONLY_BY
                    .iter()
                    .any(|(rule_dir, target, importer)| rule_dir == dir && *target == import && importer != module);
                if import != *module && (!is_below || is_reserved) {
                    violations.push(format!("{dir}/{}.rs imports {prefix}{import}", module_path.display()));
                }
            }
        }
    }
    assert!(violations.is_empty(), "a file may import only its own top-level module and lower ones: {violations:#?}");
}

#[test]
fn no_command_imports_another() {
    let violations = sibling_imports("cli/src/commands", "crate::commands::");
    assert!(violations.is_empty(), "move what commands share to cli/src/common: {violations:#?}");
}

#[test]
fn no_route_imports_another() {
    const PREFIX: &str = "crate::api::routes::";
    let mut violations = sibling_imports("control/src/api/routes", PREFIX);
    for file in ["views", "middleware"].iter().flat_map(|dir| sources(&root().join("control/src/api").join(dir))) {
        let text = std::fs::read_to_string(&file).expect("a source file is readable");
        violations
            .extend(imports(&text, "routes::").iter().map(|it| format!("{} imports {PREFIX}{it}", file.display())));
    }
    assert!(violations.is_empty(), "move what routes share to control/src/api/views: {violations:#?}");
}

/// Describes each import of one module in `dir` by another. `prefix` is the path of their parent module.
fn sibling_imports(dir: &str, prefix: &str) -> Vec<String> {
    let dir = root().join(dir);
    let mut violations = Vec::new();
    for file in sources(&dir) {
        let module_path = file.strip_prefix(&dir).expect("the file is in the directory").with_extension("");
        let module = module_path.iter().next().expect("a file has a name");
        let text = std::fs::read_to_string(&file).expect("a source file is readable");
        let text = text.replace(&"super::".repeat(module_path.iter().count()), prefix);
        for import in imports(&text, prefix).into_iter().filter(|import| module != import.as_str()) {
            violations.push(format!("{}.rs imports {prefix}{import}", module_path.display()));
        }
    }
    violations
}

/// Returns the top-level modules that a source file references: the names after `prefix`, up to the first
/// `#[cfg(test)]`. Grouped imports (`crate::{a, b}`) are not parsed, so write one `use` per module.
fn imports(text: &str, prefix: &str) -> BTreeSet<String> {
    let name = |after: &str| after.chars().take_while(|letter| letter.is_alphanumeric() || *letter == '_').collect();
    let code = text.split("#[cfg(test)]").next().unwrap_or_default();
    code.split(prefix).skip(1).map(name).collect()
}

#[test]
fn source_files_have_module_docs_and_bounded_length() {
    let mut too_long = Vec::new();
    for file in sources(&root()) {
        let text = std::fs::read_to_string(&file).expect("a source file is readable");
        let path = file.strip_prefix(root()).expect("the file is in the workspace").display();
        assert!(text.starts_with("//!"), "{path} must start with a `//!` comment that describes the module");
        assert!(file.file_name().is_none_or(|name| name != "mod.rs"), "{path}: use foo.rs next to foo/ instead");
        if text.lines().count() > MAX_FILE_LINES {
            too_long.push(format!("{path}: {} lines", text.lines().count()));
        }
    }
    assert!(too_long.is_empty(), "files exceed {MAX_FILE_LINES} lines; extract a module: {too_long:#?}");
}

/// Lists the Rust files under `dir`, recursively.
fn sources(dir: &Path) -> Vec<PathBuf> {
    files(dir, "rs")
}

/// Lists the files with this extension under `dir`, skipping hidden directories, `target` and `node_modules`.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).expect("a directory is readable").flatten() {
        let path = entry.path();
        let name = entry.file_name();
        if path.is_dir() && name != "target" && name != "node_modules" && !name.to_string_lossy().starts_with('.') {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|actual| actual == extension) {
            found.push(path);
        }
    }
    found
}
