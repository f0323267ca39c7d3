//! Embeds Tremor's standard library in the binary. The `tremor-script` crate ships these files but does not export
//! them, so they are read from cargo's unpacked copy of that crate.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The directory name of the `tremor-script` crate in Cargo's registry. Its version must match the one in Cargo.toml.
const TREMOR_SCRIPT_CRATE: &str = "tremor-script-0.13.0-rc.33";
/// The environment variable that overrides the directory of Tremor's standard library, for builds with vendored
/// sources.
const LIBRARY_DIR_ENV: &str = "TREMOR_SCRIPT_LIB";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-env-changed={LIBRARY_DIR_ENV}");
    let not_found = || {
        io::Error::other(format!(
            "cannot find {TREMOR_SCRIPT_CRATE}; set {LIBRARY_DIR_ENV} to the directory lib/ of that crate"
        ))
    };
    let library =
        env::var_os(LIBRARY_DIR_ENV).map(PathBuf::from).or_else(find_in_cargo_registry).ok_or_else(not_found)?;
    let mut files = Vec::new();
    collect_files(&library, Path::new(""), &mut files)?;
    files.sort();
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    fs::write(out.join("library.rs"), format!("&{files:?}"))
}

fn find_in_cargo_registry() -> Option<PathBuf> {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".cargo")))?;
    let registries = fs::read_dir(home.join("registry/src")).ok()?;
    registries
        .flatten()
        .map(|registry| registry.path().join(TREMOR_SCRIPT_CRATE).join("lib"))
        .find(|path| path.is_dir())
}

/// Recursively appends the relative path and the text of each file in the subdirectory `dir` of `library` to `files`.
fn collect_files(library: &Path, dir: &Path, files: &mut Vec<(PathBuf, String)>) -> io::Result<()> {
    for entry in fs::read_dir(library.join(dir))? {
        let entry = entry?;
        let name = dir.join(entry.file_name());
        if entry.path().is_dir() {
            collect_files(library, &name, files)?;
        } else {
            files.push((name, fs::read_to_string(entry.path())?));
        }
    }
    Ok(())
}
