//! Stores upgraded binaries, and decides whether a node runs one of them or the installed binary.

use longshore_util::atomic_file::{self, DEFAULT_MODE};
use longshore_wire::Digest;
use longshore_wire::upgrade::UpgradeState;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// The file name of an upgraded binary, which is also the name that `ps` shows.
const BINARY_NAME: &str = "longshore";
/// File that holds the state of the last upgrade.
const RECORD_FILE: &str = "upgrade.json";

/// File with one byte for each start of the upgraded binary since it last ran stably or shut down cleanly.
const START_COUNT_FILE: &str = "starts";
/// After this many starts that end in a crash, the installed binary runs instead.
const MAX_CRASHED_STARTS: u64 = 5;

/// The upgraded binaries in a node's data directory.
#[derive(Debug, Clone)]
pub struct BinaryStore {
    /// The directory, inside the node's data directory, that holds the upgraded binaries.
    dir: PathBuf,
}

/// The state of the last upgrade. Other releases also read this record, so any new field must be optional.
#[derive(Debug, Serialize, Deserialize)]
struct UpgradeRecord {
    /// The digest of the binary that the node was upgraded to.
    sha256: Digest,
    state: UpgradeState,
}

impl BinaryStore {
    /// Opens the store in this data directory. No files are created until the first upgrade.
    pub fn new(data_dir: &Path) -> Self {
        // Paths are compared with that of the running executable, which the kernel reports with symbolic links
        // resolved.
        let data_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned());
        Self { dir: data_dir.join("program") }
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.dir.parent().unwrap_or(&self.dir)
    }

    /// Resolves an interrupted upgrade and removes its leftover files. Must not be called while a new binary is on
    /// trial, that is, running but not yet accepted.
    pub fn clean_up_interrupted(&self) {
        if let Some(UpgradeRecord { sha256, state: UpgradeState::Trying(release) }) = self.read_record() {
            let state = if self.staged_path(sha256).exists() {
                UpgradeState::RolledBack("the node was stopped before the new binary had passed its trial".to_owned())
            } else {
                // The binary was already accepted; only the record was not updated.
                UpgradeState::Running(release)
            };
            self.save_state_or_warn(sha256, state);
        }
        for path in self
            .entries()
            .filter(|path| path.is_file() && !path.ends_with(RECORD_FILE) && !path.ends_with(START_COUNT_FILE))
        {
            warn_if_not_removed(&path, fs::remove_file(&path));
        }
    }

    /// Returns the upgraded binary that replaces `installed`. If another binary was installed since the upgrade,
    /// removes the upgraded one and returns `None`.
    pub fn upgraded_binary(&self, installed: &Path) -> Option<PathBuf> {
        let key = self.installed_key(installed).ok()?;
        let (matching, stale): (Vec<PathBuf>, Vec<PathBuf>) =
            self.entries().filter(|path| path.is_dir()).partition(|path| path.ends_with(&key));
        for path in stale {
            tracing::info!("another binary was installed since the last upgrade; discarding the upgraded binary");
            warn_if_not_removed(&path, fs::remove_dir_all(&path));
            warn_if_not_removed(&path, fs::remove_file(self.dir.join(RECORD_FILE)));
        }
        matching.first().map(|dir| dir.join(BINARY_NAME)).filter(|binary| binary.exists())
    }

    /// Records a start of the upgraded binary. Returns false if that binary keeps crashing, in which case the
    /// installed one must run this time.
    pub fn try_record_start(&self) -> bool {
        let increment_count = || -> io::Result<u64> {
            let mut file = File::options().create(true).append(true).open(self.dir.join(START_COUNT_FILE))?;
            file.write_all(b".")?;
            Ok(file.metadata()?.len())
        };
        // An I/O error, such as a full disk, does not count against the binary.
        if increment_count().unwrap_or(0) <= MAX_CRASHED_STARTS {
            return true;
        }
        self.reset_start_count();
        if let Some(UpgradeRecord { sha256, .. }) = self.read_record() {
            let reason = format!("the new binary crashed {MAX_CRASHED_STARTS} times in a row");
            self.save_state_or_warn(sha256, UpgradeState::RolledBack(reason));
        }
        false
    }

    /// Clears the count of starts that detects a crash loop. Called after a stable run or a clean shutdown.
    pub fn reset_start_count(&self) {
        let path = self.dir.join(START_COUNT_FILE);
        warn_if_not_removed(&path, fs::remove_file(&path));
    }

    /// Whether the last upgrade was rolled back.
    pub fn last_upgrade_failed(&self) -> bool {
        self.read_record().is_some_and(|record| matches!(record.state, UpgradeState::RolledBack(_)))
    }

    /// Whether `binary` is in this store, as opposed to being an installed binary.
    pub fn contains(&self, binary: &Path) -> bool {
        binary.starts_with(&self.dir)
    }

    /// The path of the new binary that is on trial (started, but not yet accepted or rolled back), if any.
    pub fn trial_binary(&self) -> Option<PathBuf> {
        match self.read_record()? {
            UpgradeRecord { sha256, state: UpgradeState::Trying(_) } => {
                Some(self.staged_path(sha256)).filter(|binary| binary.exists())
            }
            _ => None,
        }
    }

    /// Accepts the binary on trial as the replacement for `current`, and returns its new path.
    ///
    /// # Errors
    /// If there is no trial, or on an I/O error. `current` then stays in use.
    pub fn accept(&self, current: &Path) -> io::Result<PathBuf> {
        let Some(UpgradeRecord { sha256, state: UpgradeState::Trying(release) }) = self.read_record() else {
            return Err(io::Error::other("cannot accept the upgrade: no new binary is on trial"));
        };
        let dir = self.dir.join(self.installed_key(current)?);
        create_private_dir(&dir)?;
        let binary = dir.join(BINARY_NAME);
        atomic_file::rename(&self.staged_path(sha256), &binary)?;
        atomic_file::sync(&self.dir)?;
        self.save_state_or_warn(sha256, UpgradeState::Running(release));
        Ok(binary)
    }

    /// Records that the binary on trial has failed, and removes it.
    pub fn reject(&self, reason: String) {
        let Some(UpgradeRecord { sha256, .. }) = self.read_record() else { return };
        self.save_state_or_warn(sha256, UpgradeState::RolledBack(reason));
        let binary = self.staged_path(sha256);
        warn_if_not_removed(&binary, fs::remove_file(&binary));
    }

    /// The state of the upgrade to this binary, if it is the most recent upgrade.
    pub(crate) fn state(&self, sha256: Digest) -> Option<UpgradeState> {
        let record = self.read_record().filter(|record| record.sha256 == sha256)?;
        if matches!(record.state, UpgradeState::Ready(_)) && !self.staged_path(sha256).exists() {
            return None;
        }
        Some(record.state)
    }

    /// Whether a new binary has been started, but has not yet been accepted or rolled back.
    pub(crate) fn is_trial_in_progress(&self) -> bool {
        self.read_record().is_some_and(|record| matches!(record.state, UpgradeState::Trying(_)))
    }

    /// The path of a new binary that is verified, but has not yet been accepted after a trial run.
    pub(crate) fn staged_path(&self, sha256: Digest) -> PathBuf {
        self.dir.join(format!("new-{sha256}"))
    }

    /// Creates the store's directory and returns its path.
    pub(crate) fn ensure_dir(&self) -> io::Result<&Path> {
        create_private_dir(&self.dir)?;
        Ok(&self.dir)
    }

    /// Persists the state of an upgrade.
    pub(crate) fn save_state(&self, sha256: Digest, state: UpgradeState) -> io::Result<()> {
        let json = serde_json::to_vec(&UpgradeRecord { sha256, state })?;
        atomic_file::replace(&self.dir.join(RECORD_FILE), &self.dir.join("upgrade.new"), DEFAULT_MODE, &json)
    }

    /// Persists the state of an upgrade, and only logs a warning if that fails.
    fn save_state_or_warn(&self, sha256: Digest, state: UpgradeState) {
        if let Err(error) = self.save_state(sha256, state) {
            let dir = self.dir.display();
            tracing::warn!(%dir, %error, "failed to save the result of the upgrade");
        }
    }

    /// Reads the state of the last upgrade; `None` if the file is missing or invalid.
    fn read_record(&self) -> Option<UpgradeRecord> {
        serde_json::from_slice(&fs::read(self.dir.join(RECORD_FILE)).ok()?).ok()
    }

    /// The paths in the store's directory. Errors are ignored.
    fn entries(&self) -> impl Iterator<Item = PathBuf> + use<> {
        fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path())
    }

    /// Identifies the installed binary by its size and modification time, which change when another one is installed.
    fn installed_key(&self, current: &Path) -> io::Result<String> {
        if let Some(key) = current.strip_prefix(&self.dir).ok().and_then(Path::parent) {
            // The current binary is itself an upgraded one, so its directory is already named after the key.
            return Ok(key.to_string_lossy().into_owned());
        }
        let metadata = fs::metadata(current)?;
        Ok(format!("{}-{}", metadata.len(), metadata.mtime()))
    }
}

fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Logs a warning if `result`, the outcome of removing `path`, is an error other than `NotFound`.
fn warn_if_not_removed(path: &Path, result: io::Result<()>) {
    if let Err(error) = result
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "failed to remove an obsolete upgrade file");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The digest of the binary that the tests upgrade to.
    const NEW_DIGEST: Digest = Digest([7; 32]);

    /// Creates an installed binary, and a data directory with a new binary on trial. Returns the temporary directory,
    /// the store and the installed binary's path.
    fn setup_trial() -> (tempfile::TempDir, BinaryStore, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let store = BinaryStore::new(dir.path());
        let installed = dir.path().join("installed");
        fs::write(&installed, "old").unwrap();
        store.ensure_dir().unwrap();
        fs::write(store.staged_path(NEW_DIGEST), "new").unwrap();
        store.save_state(NEW_DIGEST, UpgradeState::Trying("2".into())).unwrap();
        (dir, store, installed)
    }

    #[test]
    fn accepted_binary_runs_until_another_is_installed() {
        let (_dir, store, installed) = setup_trial();
        assert_eq!(store.upgraded_binary(&installed), None);
        let upgraded_binary = store.accept(&installed).unwrap();
        assert_eq!(
            (store.upgraded_binary(&installed), fs::read(&upgraded_binary).unwrap()),
            (Some(upgraded_binary.clone()), b"new".to_vec())
        );
        store.clean_up_interrupted();
        assert_eq!(store.state(NEW_DIGEST), Some(UpgradeState::Running("2".into())));

        // A second upgrade replaces the binary of the first.
        let next = Digest([8; 32]);
        fs::write(store.staged_path(next), "newest").unwrap();
        store.save_state(next, UpgradeState::Trying("3".into())).unwrap();
        assert_eq!(store.accept(&upgraded_binary).unwrap(), upgraded_binary);
        assert_eq!(fs::read(store.upgraded_binary(&installed).unwrap()).unwrap(), b"newest");

        fs::write(&installed, "a newer package").unwrap();
        assert_eq!((store.upgraded_binary(&installed), store.state(next)), (None, None));
        assert!(!upgraded_binary.exists());
    }

    #[test]
    fn power_failure_during_the_trial_rolls_back() {
        let (_dir, store, installed) = setup_trial();
        store.clean_up_interrupted();
        assert!(
            matches!(store.state(NEW_DIGEST), Some(UpgradeState::RolledBack(reason)) if reason.contains("was stopped"))
        );
        assert_eq!((store.upgraded_binary(&installed), store.trial_binary()), (None, None));
        assert!(!store.staged_path(NEW_DIGEST).exists());

        // Once the binary has been renamed, the upgrade stands even if the record was not updated.
        let (_dir, store, installed) = setup_trial();
        let upgraded_binary = store.accept(&installed).unwrap();
        store.save_state(NEW_DIGEST, UpgradeState::Trying("2".into())).unwrap();
        store.clean_up_interrupted();
        assert_eq!(store.state(NEW_DIGEST), Some(UpgradeState::Running("2".into())));
        assert_eq!(store.upgraded_binary(&installed), Some(upgraded_binary));
    }
}
