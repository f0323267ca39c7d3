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
const PROGRAM: &str = "longshore";
/// File that holds the state of the last upgrade.
const LAST: &str = "upgrade.json";

/// File with one byte for each start of the upgraded binary since it last ran stably or shut down cleanly.
const STARTS: &str = "starts";
/// After this many starts that end in a crash, the installed binary runs instead.
const MAX_STARTS: u64 = 5;

/// The upgraded binaries in a node's data directory.
#[derive(Debug, Clone)]
pub struct Programs {
    folder: PathBuf,
}

/// The state of the last upgrade. Other releases also read this record, so any new field must be optional.
#[derive(Debug, Serialize, Deserialize)]
struct Last {
    sha256: Digest,
    state: UpgradeState,
}

impl Programs {
    /// Opens the store in this data directory. No files are created until the first upgrade.
    pub fn new(data_dir: &Path) -> Self {
        // Paths are compared with that of the running executable, which the kernel reports with symbolic links
        // resolved.
        let data_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned());
        Self { folder: data_dir.join("program") }
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.folder.parent().unwrap_or(&self.folder)
    }

    /// Resolves an interrupted upgrade and removes its leftover files. Must not be called during a trial.
    pub fn settle(&self) {
        if let Some(Last { sha256, state: UpgradeState::Trying(release) }) = self.last() {
            let state = if self.new_program(sha256).exists() {
                UpgradeState::Returned("the node was stopped before the new binary had passed its trial".to_owned())
            } else {
                // The binary was already accepted; only the record was not updated.
                UpgradeState::Running(release)
            };
            self.note_or_warn(sha256, state);
        }
        for path in self.entries().filter(|path| path.is_file() && !path.ends_with(LAST) && !path.ends_with(STARTS)) {
            remove(&path, fs::remove_file(&path));
        }
    }

    /// Returns the upgraded binary that replaces `installed`. If another binary was installed since the upgrade,
    /// removes the upgraded one and returns `None`.
    pub fn newer(&self, installed: &Path) -> Option<PathBuf> {
        let key = self.key(installed).ok()?;
        let (fits, others): (Vec<PathBuf>, Vec<PathBuf>) =
            self.entries().filter(|path| path.is_dir()).partition(|path| path.ends_with(&key));
        for path in others {
            tracing::info!("another binary was installed since the last upgrade; discarding the upgraded binary");
            remove(&path, fs::remove_dir_all(&path));
            remove(&path, fs::remove_file(self.folder.join(LAST)));
        }
        fits.first().map(|folder| folder.join(PROGRAM)).filter(|program| program.exists())
    }

    /// Records a start of the upgraded binary. Returns false if that binary keeps crashing, in which case the
    /// installed one must run this time.
    pub fn may_start_newer(&self) -> bool {
        let count = || -> io::Result<u64> {
            let mut file = File::options().create(true).append(true).open(self.folder.join(STARTS))?;
            file.write_all(b".")?;
            Ok(file.metadata()?.len())
        };
        // An I/O error, such as a full disk, does not count against the binary.
        if count().unwrap_or(0) <= MAX_STARTS {
            return true;
        }
        self.forget_starts();
        if let Some(Last { sha256, .. }) = self.last() {
            let why = format!("it crashed {MAX_STARTS} times in a row");
            self.note_or_warn(sha256, UpgradeState::Returned(why));
        }
        false
    }

    pub fn forget_starts(&self) {
        let path = self.folder.join(STARTS);
        remove(&path, fs::remove_file(&path));
    }

    /// Whether the last upgrade was rolled back.
    pub fn last_upgrade_failed(&self) -> bool {
        self.last().is_some_and(|last| matches!(last.state, UpgradeState::Returned(_)))
    }

    /// Whether `binary` is in this store, as opposed to being an installed binary.
    pub fn contains(&self, binary: &Path) -> bool {
        binary.starts_with(&self.folder)
    }

    /// The binary that is currently on trial, if any.
    pub fn tried(&self) -> Option<PathBuf> {
        match self.last()? {
            Last { sha256, state: UpgradeState::Trying(_) } => {
                Some(self.new_program(sha256)).filter(|program| program.exists())
            }
            _ => None,
        }
    }

    /// Accepts the binary on trial as the replacement for `current`, and returns its new path.
    ///
    /// # Errors
    /// If there is no trial, or on an I/O error. `current` then stays in use.
    pub fn accept(&self, present: &Path) -> io::Result<PathBuf> {
        let Some(Last { sha256, state: UpgradeState::Trying(release) }) = self.last() else {
            return Err(io::Error::other("no binary is on trial"));
        };
        let folder = self.folder.join(self.key(present)?);
        make_folder(&folder)?;
        let program = folder.join(PROGRAM);
        atomic_file::rename(&self.new_program(sha256), &program)?;
        atomic_file::sync(&self.folder)?;
        self.note_or_warn(sha256, UpgradeState::Running(release));
        Ok(program)
    }

    /// Records that the binary on trial has failed, and removes it.
    pub fn refuse(&self, why: String) {
        let Some(Last { sha256, .. }) = self.last() else { return };
        self.note_or_warn(sha256, UpgradeState::Returned(why));
        let program = self.new_program(sha256);
        remove(&program, fs::remove_file(&program));
    }

    /// The state of the upgrade to this binary, if it is the most recent upgrade.
    pub(crate) fn state(&self, sha256: Digest) -> Option<UpgradeState> {
        let last = self.last().filter(|last| last.sha256 == sha256)?;
        if matches!(last.state, UpgradeState::Ready(_)) && !self.new_program(sha256).exists() {
            return None;
        }
        Some(last.state)
    }

    pub(crate) fn is_trying(&self) -> bool {
        self.last().is_some_and(|last| matches!(last.state, UpgradeState::Trying(_)))
    }

    /// The path of a verified binary that has not passed its trial yet.
    pub(crate) fn new_program(&self, sha256: Digest) -> PathBuf {
        self.folder.join(format!("new-{sha256}"))
    }

    /// Creates the store's directory and returns its path.
    pub(crate) fn create(&self) -> io::Result<&Path> {
        make_folder(&self.folder)?;
        Ok(&self.folder)
    }

    /// Persists the state of an upgrade.
    pub(crate) fn note(&self, sha256: Digest, state: UpgradeState) -> io::Result<()> {
        let text = serde_json::to_vec(&Last { sha256, state })?;
        atomic_file::replace(&self.folder.join(LAST), &self.folder.join("upgrade.new"), DEFAULT_MODE, &text)
    }

    fn note_or_warn(&self, sha256: Digest, state: UpgradeState) {
        if let Err(error) = self.note(sha256, state) {
            let dir = self.folder.display();
            tracing::warn!(%dir, %error, "failed to save the result of the upgrade");
        }
    }

    fn last(&self) -> Option<Last> {
        serde_json::from_slice(&fs::read(self.folder.join(LAST)).ok()?).ok()
    }

    fn entries(&self) -> impl Iterator<Item = PathBuf> + use<> {
        fs::read_dir(&self.folder).into_iter().flatten().flatten().map(|entry| entry.path())
    }

    /// Identifies the installed binary by its size and modification time, which change when another one is installed.
    fn key(&self, present: &Path) -> io::Result<String> {
        if let Some(key) = present.strip_prefix(&self.folder).ok().and_then(Path::parent) {
            // The current binary is itself an upgraded one, so its directory is already named after the key.
            return Ok(key.to_string_lossy().into_owned());
        }
        let metadata = fs::metadata(present)?;
        Ok(format!("{}-{}", metadata.len(), metadata.mtime()))
    }
}

fn make_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn remove(path: &Path, removed: io::Result<()>) {
    if let Err(error) = removed
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "failed to remove an obsolete upgrade file");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: Digest = Digest([7; 32]);

    /// Creates an installed binary, and a data directory with a binary on trial.
    fn trying() -> (tempfile::TempDir, Programs, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let programs = Programs::new(dir.path());
        let installed = dir.path().join("installed");
        fs::write(&installed, "old").unwrap();
        programs.create().unwrap();
        fs::write(programs.new_program(NEW), "new").unwrap();
        programs.note(NEW, UpgradeState::Trying("2".into())).unwrap();
        (dir, programs, installed)
    }

    #[test]
    fn accepted_binary_runs_until_another_is_installed() {
        let (_dir, programs, installed) = trying();
        assert_eq!(programs.newer(&installed), None);
        let newer = programs.accept(&installed).unwrap();
        assert_eq!((programs.newer(&installed), fs::read(&newer).unwrap()), (Some(newer.clone()), b"new".to_vec()));
        programs.settle();
        assert_eq!(programs.state(NEW), Some(UpgradeState::Running("2".into())));

        // A second upgrade replaces the binary of the first.
        let next = Digest([8; 32]);
        fs::write(programs.new_program(next), "newest").unwrap();
        programs.note(next, UpgradeState::Trying("3".into())).unwrap();
        assert_eq!(programs.accept(&newer).unwrap(), newer);
        assert_eq!(fs::read(programs.newer(&installed).unwrap()).unwrap(), b"newest");

        fs::write(&installed, "a newer package").unwrap();
        assert_eq!((programs.newer(&installed), programs.state(next)), (None, None));
        assert!(!newer.exists());
    }

    #[test]
    fn power_failure_during_the_trial_rolls_back() {
        let (_dir, programs, installed) = trying();
        programs.settle();
        assert!(matches!(programs.state(NEW), Some(UpgradeState::Returned(why)) if why.contains("was stopped")));
        assert_eq!((programs.newer(&installed), programs.tried()), (None, None));
        assert!(!programs.new_program(NEW).exists());

        // Once the binary has been renamed, the upgrade stands even if the record was not updated.
        let (_dir, programs, installed) = trying();
        let newer = programs.accept(&installed).unwrap();
        programs.note(NEW, UpgradeState::Trying("2".into())).unwrap();
        programs.settle();
        assert_eq!(programs.state(NEW), Some(UpgradeState::Running("2".into())));
        assert_eq!(programs.newer(&installed), Some(newer));
    }
}
