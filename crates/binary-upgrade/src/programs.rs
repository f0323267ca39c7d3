//! Which program a node runs: the installed one, or one that an upgrade has brought.

use longshore_util::atomic_file::{self, DEFAULT_MODE};
use longshore_wire::Digest;
use longshore_wire::upgrade::UpgradeState;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// What `ps` shows of a program that an upgrade has brought.
const PROGRAM: &str = "longshore";
/// The last upgrade.
const LAST: &str = "upgrade.json";

/// Has a byte for each start of the upgraded program since it last ran steadily or stopped cleanly.
const STARTS: &str = "starts";
/// After so many the installed program gets a turn.
const MAX_STARTS: u64 = 5;

/// The programs in a data directory.
#[derive(Debug, Clone)]
pub struct Programs {
    folder: PathBuf,
}

/// The last upgrade. Programs of other releases read it, too: a new field must be optional.
#[derive(Debug, Serialize, Deserialize)]
struct Last {
    sha256: Digest,
    state: UpgradeState,
}

impl Programs {
    /// Those of the node with this data directory. Nothing is created before the first upgrade.
    pub fn new(data_dir: &Path) -> Self {
        // The kernel names programs without symbolic links.
        let data_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned());
        Self { folder: data_dir.join("program") }
    }

    pub(crate) fn data_dir(&self) -> &Path {
        self.folder.parent().unwrap_or(&self.folder)
    }

    /// Tidies up after an upgrade in whose middle everything has stopped. Must not be called while a new program is tried.
    pub fn settle(&self) {
        if let Some(Last { sha256, state: UpgradeState::Trying(release) }) = self.last() {
            let state = if self.new_program(sha256).exists() {
                UpgradeState::Returned("the node was stopped before the new program had proven itself".to_owned())
            } else {
                // Only the last word was missing.
                UpgradeState::Running(release)
            };
            self.note_or_warn(sha256, state);
        }
        for path in self.entries().filter(|path| path.is_file() && !path.ends_with(LAST) && !path.ends_with(STARTS)) {
            remove(&path, fs::remove_file(&path));
        }
    }

    /// The program that runs in place of the installed one. If another one was installed since the upgrade, there is none.
    pub fn newer(&self, installed: &Path) -> Option<PathBuf> {
        let key = self.key(installed).ok()?;
        let (fits, others): (Vec<PathBuf>, Vec<PathBuf>) =
            self.entries().filter(|path| path.is_dir()).partition(|path| path.ends_with(&key));
        for path in others {
            tracing::info!("another program was installed since the last upgrade; it runs from now on");
            remove(&path, fs::remove_dir_all(&path));
            remove(&path, fs::remove_file(self.folder.join(LAST)));
        }
        fits.first().map(|folder| folder.join(PROGRAM)).filter(|program| program.exists())
    }

    /// Counts a start of the upgraded program. Returns false when the installed one shall run this time, because the upgraded one
    /// keeps crashing.
    pub fn may_start_newer(&self) -> bool {
        let count = || -> io::Result<u64> {
            let mut file = File::options().create(true).append(true).open(self.folder.join(STARTS))?;
            file.write_all(b".")?;
            Ok(file.metadata()?.len())
        };
        // A full disk is not the fault of the program.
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

    /// Counts the starts from zero again.
    pub fn forget_starts(&self) {
        let path = self.folder.join(STARTS);
        remove(&path, fs::remove_file(&path));
    }

    /// Whether the last upgrade was rolled back.
    pub fn last_upgrade_failed(&self) -> bool {
        self.last().is_some_and(|last| matches!(last.state, UpgradeState::Returned(_)))
    }

    /// Whether an upgrade has brought this binary.
    pub fn contains(&self, binary: &Path) -> bool {
        binary.starts_with(&self.folder)
    }

    /// The new program that is tried now.
    pub fn tried(&self) -> Option<PathBuf> {
        match self.last()? {
            Last { sha256, state: UpgradeState::Trying(_) } => {
                Some(self.new_program(sha256)).filter(|program| program.exists())
            }
            _ => None,
        }
    }

    /// The new program has proven itself: from now on it runs in place of `present`. Returns where it is.
    ///
    /// # Errors
    /// When the disk fails. Then `present` stays.
    pub fn accept(&self, present: &Path) -> io::Result<PathBuf> {
        let Some(Last { sha256, state: UpgradeState::Trying(release) }) = self.last() else {
            return Err(io::Error::other("no new program is being tried"));
        };
        let folder = self.folder.join(self.key(present)?);
        make_folder(&folder)?;
        let program = folder.join(PROGRAM);
        atomic_file::rename(&self.new_program(sha256), &program)?;
        atomic_file::sync(&self.folder)?;
        self.note_or_warn(sha256, UpgradeState::Running(release));
        Ok(program)
    }

    /// The new program has failed.
    pub fn refuse(&self, why: String) {
        let Some(Last { sha256, .. }) = self.last() else { return };
        self.note_or_warn(sha256, UpgradeState::Returned(why));
        let program = self.new_program(sha256);
        remove(&program, fs::remove_file(&program));
    }

    /// How far the upgrade to this program is, if it was the last one.
    pub(crate) fn state(&self, sha256: Digest) -> Option<UpgradeState> {
        let last = self.last().filter(|last| last.sha256 == sha256)?;
        let is_here = !matches!(last.state, UpgradeState::Ready(_)) || self.new_program(sha256).exists();
        is_here.then_some(last.state)
    }

    pub(crate) fn is_trying(&self) -> bool {
        self.last().is_some_and(|last| matches!(last.state, UpgradeState::Trying(_)))
    }

    /// Where a program is that would run, but does not yet.
    pub(crate) fn new_program(&self, sha256: Digest) -> PathBuf {
        self.folder.join(format!("new-{sha256}"))
    }

    /// Makes the directory.
    pub(crate) fn create(&self) -> io::Result<&Path> {
        make_folder(&self.folder)?;
        Ok(&self.folder)
    }

    /// Writes down how far an upgrade is.
    pub(crate) fn note(&self, sha256: Digest, state: UpgradeState) -> io::Result<()> {
        let text = serde_json::to_vec(&Last { sha256, state })?;
        atomic_file::replace(&self.folder.join(LAST), &self.folder.join("upgrade.new"), DEFAULT_MODE, &text)
    }

    fn note_or_warn(&self, sha256: Digest, state: UpgradeState) {
        if let Err(error) = self.note(sha256, state) {
            let folder = self.folder.display();
            tracing::warn!(%folder, %error, "the result of the upgrade cannot be written down");
        }
    }

    fn last(&self) -> Option<Last> {
        serde_json::from_slice(&fs::read(self.folder.join(LAST)).ok()?).ok()
    }

    fn entries(&self) -> impl Iterator<Item = PathBuf> + use<> {
        fs::read_dir(&self.folder).into_iter().flatten().flatten().map(|entry| entry.path())
    }

    /// Stands for the installed program: its length and its time, which change when another one is installed.
    fn key(&self, present: &Path) -> io::Result<String> {
        let own = present.strip_prefix(&self.folder).ok().and_then(Path::parent);
        if let Some(key) = own {
            // It runs in place of the installed one already.
            return Ok(key.to_string_lossy().into_owned());
        }
        let about = fs::metadata(present)?;
        Ok(format!("{}-{}", about.len(), about.mtime()))
    }
}

fn make_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

fn remove(path: &Path, removed: io::Result<()>) {
    if let Err(error) = removed
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "an old program cannot be removed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW: Digest = Digest([7; 32]);

    /// A data directory with a program that is being tried, and an installed program.
    fn trying() -> (tempfile::TempDir, Programs, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let (programs, installed) = (Programs::new(dir.path()), dir.path().join("installed"));
        fs::write(&installed, "old").unwrap();
        programs.create().unwrap();
        fs::write(programs.new_program(NEW), "new").unwrap();
        programs.note(NEW, UpgradeState::Trying("2".into())).unwrap();
        (dir, programs, installed)
    }

    #[test]
    fn an_accepted_program_runs_until_another_one_is_installed() {
        let (_dir, programs, installed) = trying();
        assert_eq!(programs.newer(&installed), None);
        let newer = programs.accept(&installed).unwrap();
        assert_eq!((programs.newer(&installed), fs::read(&newer).unwrap()), (Some(newer.clone()), b"new".to_vec()));
        programs.settle();
        assert_eq!(programs.state(NEW), Some(UpgradeState::Running("2".into())));

        // The next upgrade replaces the program of the first one.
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
    fn a_power_cut_during_the_trial_brings_the_old_program_back() {
        let (_dir, programs, installed) = trying();
        programs.settle();
        assert!(matches!(programs.state(NEW), Some(UpgradeState::Returned(why)) if why.contains("was stopped")));
        assert_eq!((programs.newer(&installed), programs.tried()), (None, None));
        assert!(!programs.new_program(NEW).exists());

        // After the rename it counts.
        let (_dir, programs, installed) = trying();
        let newer = programs.accept(&installed).unwrap();
        programs.note(NEW, UpgradeState::Trying("2".into())).unwrap();
        programs.settle();
        assert_eq!(programs.state(NEW), Some(UpgradeState::Running("2".into())));
        assert_eq!(programs.newer(&installed), Some(newer));
    }
}
