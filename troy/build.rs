//! Embeds Tremor's standard library in the binary. The `tremor-script` crate ships these files but does not export
//! them, so they are read from cargo's unpacked copy of that crate.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// Must match the version in Cargo.toml.
const CRATE: &str = "tremor-script-0.13.0-rc.33";
/// Overrides the library directory, for builds with vendored sources.
const VARIABLE: &str = "TREMOR_SCRIPT_LIB";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let missing =
        || io::Error::other(format!("cannot find {CRATE}; set {VARIABLE} to the directory lib/ of that crate"));
    let library = env::var_os(VARIABLE).map(PathBuf::from).or_else(unpacked).ok_or_else(missing)?;
    let mut files = Vec::new();
    collect(&library, Path::new(""), &mut files)?;
    files.sort();
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    fs::write(out.join("library.rs"), format!("&{files:?}"))
}

fn unpacked() -> Option<PathBuf> {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".cargo")))?;
    let registries = fs::read_dir(home.join("registry/src")).ok()?;
    registries.flatten().map(|registry| registry.path().join(CRATE).join("lib")).find(|path| path.is_dir())
}

fn collect(library: &Path, folder: &Path, files: &mut Vec<(PathBuf, String)>) -> io::Result<()> {
    for entry in fs::read_dir(library.join(folder))? {
        let entry = entry?;
        let name = folder.join(entry.file_name());
        if entry.path().is_dir() {
            collect(library, &name, files)?;
        } else {
            files.push((name, fs::read_to_string(entry.path())?));
        }
    }
    Ok(())
}
