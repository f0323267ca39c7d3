//! The Troy runtime, `longshore-flow`: the installed one, or one that an upgrade has brought.
//!
//! ```text
//! DATA/troy/SHA256/longshore-flow   it runs on this machine; `release` is beside it
//! DATA/troy/active.json             which one new tasks use, and in place of which installed one
//! ```
//!
//! Not in `program/`: apps cannot enter that, and 0.1.0 deletes what it does not know there.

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

#[derive(Debug)]
pub(crate) struct Troy {
    directory: PathBuf,
}

/// Other releases read it too: a new field must be optional.
#[derive(Serialize, Deserialize)]
struct Active {
    sha256: Digest,
    /// The length and time of the installed runtime, which change when another one is installed.
    replaces: Option<(u64, i64)>,
}

impl Troy {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self { directory: data_dir.join("troy") }
    }

    pub(crate) fn upgraded(&self) -> Option<PathBuf> {
        Some(self.version(self.active()?).join(BINARY)).filter(|binary| binary.exists())
    }

    pub(crate) fn state(&self, sha256: Digest) -> Option<UpgradeState> {
        let version = Some(self.version(sha256)).filter(|version| version.join(BINARY).exists())?;
        let release = format!("{} of {BINARY} in new tasks", fs::read_to_string(version.join(RELEASE)).ok()?);
        Some(if self.active() == Some(sha256) { UpgradeState::Running(release) } else { UpgradeState::Ready(release) })
    }

    /// Moves a synced binary in, and removes all others but the active one.
    pub(crate) fn keep(&self, binary: &Path, sha256: Digest, release: &str) -> io::Result<()> {
        let (version, active) = (self.version(sha256), self.active().map(|active| self.version(active)));
        fs::create_dir_all(&version)?;
        for path in fs::read_dir(&self.directory)?.flatten().map(|entry| entry.path()) {
            if path.is_dir() && path != version && Some(&path) != active.as_ref() {
                // The next upgrade tries again.
                let _ = fs::remove_dir_all(path);
            }
        }
        for path in [&self.directory, &version, binary] {
            fs::set_permissions(path, Permissions::from_mode(0o755))?;
        }
        atomic_file::write(&version.join(RELEASE), DEFAULT_MODE, release.as_bytes())?;
        fs::rename(binary, version.join(BINARY))?;
        version.join(BINARY).ancestors().take(4).try_for_each(atomic_file::sync)
    }

    pub(crate) fn activate(&self, sha256: Digest) -> io::Result<()> {
        let temp_path = self.directory.join(format!("active-{}", ulid::Ulid::generate()));
        let json = serde_json::to_vec(&Active { sha256, replaces: installed_stamp() })?;
        atomic_file::replace(&self.directory.join(ACTIVE), &temp_path, DEFAULT_MODE, &json)
    }

    fn active(&self) -> Option<Digest> {
        let active: Active = serde_json::from_slice(&fs::read(self.directory.join(ACTIVE)).ok()?).ok()?;
        installed_stamp().is_none_or(|stamp| active.replaces == Some(stamp)).then_some(active.sha256)
    }

    fn version(&self, sha256: Digest) -> PathBuf {
        self.directory.join(sha256.to_string())
    }
}

/// The runtime beside this binary, or on the `PATH`.
pub(crate) fn installed() -> Option<PathBuf> {
    let beside = env::current_exe().ok().map(|own| own.with_file_name(BINARY));
    let path = env::var_os("PATH").unwrap_or_default();
    let mut places = beside.into_iter().chain(env::split_paths(&path).map(|directory| directory.join(BINARY)));
    places
        .find(|file| file.metadata().is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0))?
        .canonicalize()
        .ok()
}

fn installed_stamp() -> Option<(u64, i64)> {
    installed()?.metadata().ok().map(|file| (file.len(), file.mtime()))
}
