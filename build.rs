//! Sets the build id: `LONGSHORE_BUILD` if it is set, otherwise the git commit. Also chooses linker options.
//! `cli` uses this script too, which then lists the sources that its Rust template includes.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A node's release string, which includes the build id, is limited to 64 bytes.
const MAX_BUILD_ID_LEN: usize = 40;
/// Merges identical functions. LLD and mold have this option, and GNU ld does not.
const FOLD_IDENTICAL_CODE: &str = "-Wl,--icf=all";
/// A position-independent debug binary applies 400,000 relocations at each start, and the tests start it 12,000 times.
const FIXED_ADDRESS: &str = "-no-pie";

fn main() {
    println!("cargo::rerun-if-env-changed=LONGSHORE_BUILD");
    let from_env = env::var("LONGSHORE_BUILD").ok().filter(|build| !build.is_empty());
    let build = from_env.or_else(git_commit).unwrap_or_else(|| "unknown".to_owned());
    let has_valid_chars = build.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte));
    assert!(
        has_valid_chars && build.len() <= MAX_BUILD_ID_LEN,
        "LONGSHORE_BUILD must be at most {MAX_BUILD_ID_LEN} characters: letters, digits, . and -"
    );
    println!("cargo::rustc-env=LONGSHORE_BUILD={build}");

    if env!("CARGO_PKG_NAME") == "longshore-cli" {
        write_api_sources().expect("the sources of the crate `api` are readable");
    }

    // This is not in `.cargo/config.toml`, which `cargo install --git` ignores.
    // The client's own profile also counts as `debug`.
    let is_shipped = env!("CARGO_PKG_NAME") == "longshore-cli" || env::var("PROFILE").is_ok_and(|it| it == "release");
    let option = if is_shipped { FOLD_IDENTICAL_CODE } else { FIXED_ADDRESS };
    if try_link(option).is_some() {
        println!("cargo::rustc-link-arg-bins={option}");
    }
}

/// Writes an expression with the path and the text of each source file of the crate `api`.
fn write_api_sources() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=../api/src");
    let (root, mut dirs, mut entries) = (std::fs::canonicalize("../api")?, vec![PathBuf::from("src")], Vec::new());
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(root.join(&dir))? {
            let path = dir.join(entry?.file_name());
            if root.join(&path).is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                entries.push(format!("({path:?}, include_str!({:?}))", root.join(&path)));
            }
        }
    }
    entries.sort();
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    std::fs::write(out_dir.join("api_sources.rs"), format!("&[{}]", entries.join(",")))
}

/// Links an empty program with this option, and returns `None` if that fails.
fn try_link(option: &str) -> Option<()> {
    let source = Path::new(&env::var_os("OUT_DIR")?).join("probe.rs");
    std::fs::write(&source, "fn main() {}").ok()?;
    let output = Command::new(env::var_os("RUSTC")?)
        .args(["--target", &env::var("TARGET").ok()?, &format!("-Clink-arg={option}")])
        .args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .args(env::var("CARGO_ENCODED_RUSTFLAGS").ok()?.split_terminator('\x1f'))
        .arg("-o")
        .args([source.with_extension(""), source])
        .output();
    output.ok()?.status.success().then_some(())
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
    let package = env::current_dir().ok()?;
    let workspace = package.ancestors().find(|dir| dir.join("Cargo.lock").exists())?;
    let output = Command::new("git").arg("--git-dir").arg(workspace.join(".git")).args(args).output().ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
