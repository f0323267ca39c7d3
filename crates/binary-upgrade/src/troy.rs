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

/// The file name of the Troy runtime's executable.
pub(crate) const BINARY_NAME: &str = "longshore-flow";
/// File that records which runtime new tasks use.
const ACTIVE_FILE: &str = "active.json";
/// File next to each stored runtime that holds its release version.
const RELEASE_FILE: &str = "release";

/// The upgraded Troy runtimes in a node's data directory.
#[derive(Debug)]
pub(crate) struct TroyStore {
    dir: PathBuf,
}

/// The content of `active.json`. Other releases also read it, so any new field must be optional.
#[derive(Serialize, Deserialize)]
struct ActiveRecord {
    /// The digest of the runtime that new tasks use.
    sha256: Digest,
    /// The size and modification time of the installed runtime, which change when another one is installed.
    replaces: Option<(u64, i64)>,
}

impl TroyStore {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self { dir: data_dir.join("troy") }
    }

    /// The path of the active upgraded runtime, or `None` if the installed runtime applies.
    pub(crate) fn upgraded_binary(&self) -> Option<PathBuf> {
        let binary = self.version_dir(self.active_digest()?).join(BINARY_NAME);
        binary.exists().then_some(binary)
    }

    /// The state of the upgrade to the runtime with this digest, or `None` if that runtime is not stored.
    pub(crate) fn state(&self, sha256: Digest) -> Option<UpgradeState> {
        let version_dir = self.version_dir(sha256);
        if !version_dir.join(BINARY_NAME).exists() {
            return None;
        }
        let release =
            format!("{} of {BINARY_NAME} in new tasks", fs::read_to_string(version_dir.join(RELEASE_FILE)).ok()?);
        Some(if self.active_digest() == Some(sha256) {
            UpgradeState::Running(release)
        } else {
            UpgradeState::Ready(release)
        })
    }

    /// Moves a synced binary into the store, and removes all other versions except the active one.
    pub(crate) fn add(&self, binary: &Path, sha256: Digest, release: &str) -> io::Result<()> {
        let version_dir = self.version_dir(sha256);
        let active_dir = self.active_digest().map(|digest| self.version_dir(digest));
        fs::create_dir_all(&version_dir)?;
        for path in fs::read_dir(&self.dir)?.flatten().map(|entry| entry.path()) {
            if path.is_dir() && path != version_dir && Some(&path) != active_dir.as_ref() {
                // If this fails, the next upgrade retries.
                let _ = fs::remove_dir_all(path);
            }
        }
        for path in [&self.dir, &version_dir, binary] {
            fs::set_permissions(path, Permissions::from_mode(0o755))?;
        }
        atomic_file::write(&version_dir.join(RELEASE_FILE), DEFAULT_MODE, release.as_bytes())?;
        fs::rename(binary, version_dir.join(BINARY_NAME))?;
        // Sync the binary and each directory up to the data directory.
        version_dir.join(BINARY_NAME).ancestors().take(4).try_for_each(atomic_file::sync)
    }

    /// Makes the stored runtime with this digest the one that new tasks use.
    pub(crate) fn activate(&self, sha256: Digest) -> io::Result<()> {
        let temp_path = self.dir.join(format!("active-{}", ulid::Ulid::generate()));
        let json = serde_json::to_vec(&ActiveRecord { sha256, replaces: installed_size_and_mtime() })?;
        atomic_file::replace(&self.dir.join(ACTIVE_FILE), &temp_path, DEFAULT_MODE, &json)
    }

    /// The digest of the active runtime. `None` if another runtime has been installed since it was activated.
    fn active_digest(&self) -> Option<Digest> {
        let record: ActiveRecord = serde_json::from_slice(&fs::read(self.dir.join(ACTIVE_FILE)).ok()?).ok()?;
        let is_current = installed_size_and_mtime().is_none_or(|stamp| record.replaces == Some(stamp));
        is_current.then_some(record.sha256)
    }

    /// The directory that holds the stored runtime with this digest.
    fn version_dir(&self, sha256: Digest) -> PathBuf {
        self.dir.join(sha256.to_string())
    }
}

/// Finds the installed runtime, next to the current executable or on the `PATH`.
pub(crate) fn find_installed() -> Option<PathBuf> {
    let sibling = env::current_exe().ok().map(|exe| exe.with_file_name(BINARY_NAME));
    let search_path = env::var_os("PATH").unwrap_or_default();
    let mut candidates = sibling.into_iter().chain(env::split_paths(&search_path).map(|dir| dir.join(BINARY_NAME)));
    let is_executable =
        |path: &PathBuf| path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.mode() & 0o111 != 0);
    candidates.find(is_executable)?.canonicalize().ok()
}

/// The size in bytes and the modification time in Unix seconds of the installed runtime, if there is one.
fn installed_size_and_mtime() -> Option<(u64, i64)> {
    let metadata = find_installed()?.metadata().ok()?;
    Some((metadata.len(), metadata.mtime()))
}
