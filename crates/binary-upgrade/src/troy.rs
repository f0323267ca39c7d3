//! Selects the Troy runtime, `longshore-flow`: either the installed binary or an upgraded one.
//!
//! ```text
//! DATA/troy/SHA256/longshore-flow   a verified runtime, with its version in the file `release` next to it
//! DATA/troy/active.json             the runtime that new tasks use, and the installed runtime that it replaces
//! ```
//!
//! These files are not in `program/`, because apps cannot access that directory and 0.1.0 deletes unknown files there.

use longshore_util::atomic_file::{self, DEFAULT_MODE};
use longshore_wire::Digest;
use longshore_wire::upgrade::UpgradeState;
use serde::{Deserialize, Serialize};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::{env, io};

pub(crate) const BINARY: &str = "longshore-flow";
const ACTIVE: &str = "active.json";
const RELEASE: &str = "release";

/// The upgraded Troy runtimes in a node's data directory.
#[derive(Debug)]
pub(crate) struct Troy {
    directory: PathBuf,
}

/// The content of `active.json`. Other releases also read it, so any new field must be optional.
#[derive(Serialize, Deserialize)]
struct Active {
    sha256: Digest,
    /// The size and modification time of the installed runtime, which change when another one is installed.
    replaces: Option<(u64, i64)>,
}

impl Troy {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self { directory: data_dir.join("troy") }
    }

    pub(crate) fn upgraded(&self) -> Option<PathBuf> {
        let binary = self.version(self.active()?).join(BINARY);
        binary.exists().then_some(binary)
    }

    pub(crate) fn state(&self, sha256: Digest) -> Option<UpgradeState> {
        let version = self.version(sha256);
        if !version.join(BINARY).exists() {
            return None;
        }
        let release = format!("{} of {BINARY} in new tasks", fs::read_to_string(version.join(RELEASE)).ok()?);
        Some(if self.active() == Some(sha256) { UpgradeState::Running(release) } else { UpgradeState::Ready(release) })
    }

    /// Moves a synced binary into the store, and removes all other versions except the active one.
    pub(crate) fn keep(&self, binary: &Path, sha256: Digest, release: &str) -> io::Result<()> {
        let version = self.version(sha256);
        let active_dir = self.active().map(|digest| self.version(digest));
        fs::create_dir_all(&version)?;
        for path in fs::read_dir(&self.directory)?.flatten().map(|entry| entry.path()) {
            if path.is_dir() && path != version && Some(&path) != active_dir.as_ref() {
                // If this fails, the next upgrade retries.
                let _ = fs::remove_dir_all(path);
            }
        }
        for path in [&self.directory, &version, binary] {
            fs::set_permissions(path, Permissions::from_mode(0o755))?;
        }
        atomic_file::write(&version.join(RELEASE), DEFAULT_MODE, release.as_bytes())?;
        fs::rename(binary, version.join(BINARY))?;
        // Sync the binary and each directory up to the data directory.
        version.join(BINARY).ancestors().take(4).try_for_each(atomic_file::sync)
    }

    pub(crate) fn activate(&self, sha256: Digest) -> io::Result<()> {
        let temp_path = self.directory.join(format!("active-{}", ulid::Ulid::generate()));
        let json = serde_json::to_vec(&Active { sha256, replaces: installed_stamp() })?;
        atomic_file::replace(&self.directory.join(ACTIVE), &temp_path, DEFAULT_MODE, &json)
    }

    /// The digest of the active runtime. `None` if another runtime has been installed since it was activated.
    fn active(&self) -> Option<Digest> {
        let record: Active = serde_json::from_slice(&fs::read(self.directory.join(ACTIVE)).ok()?).ok()?;
        let is_current = installed_stamp().is_none_or(|stamp| record.replaces == Some(stamp));
        is_current.then_some(record.sha256)
    }

    fn version(&self, sha256: Digest) -> PathBuf {
        self.directory.join(sha256.to_string())
    }
}

/// Finds the installed runtime, next to the current executable or on the `PATH`.
pub(crate) fn installed() -> Option<PathBuf> {
    let sibling = env::current_exe().ok().map(|exe| exe.with_file_name(BINARY));
    let search_path = env::var_os("PATH").unwrap_or_default();
    let mut candidates = sibling.into_iter().chain(env::split_paths(&search_path).map(|dir| dir.join(BINARY)));
    let is_executable =
        |path: &PathBuf| path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.mode() & 0o111 != 0);
    candidates.find(is_executable)?.canonicalize().ok()
}

fn installed_stamp() -> Option<(u64, i64)> {
    let metadata = installed()?.metadata().ok()?;
    Some((metadata.len(), metadata.mtime()))
}
