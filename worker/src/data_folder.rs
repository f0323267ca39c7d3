//! The worker's data directory: who uses it, what lies where, and how a file in it is replaced.
//!
//! ```text
//! worker.lock  node-id  cluster.json  secrets  tickets  cache/<digest>/…  downloads/<digest>  arriving/<id>  trash/  s/<short>/app.sock  s/<short>.guard
//! tasks/<task>/task.json  run.json  guard.json  stopped.json  log/<position>  config/  data/<app>/  data-<app>.json
//! aside/<instance>-<id>/data/<app>/  reserve/  known-keys/
//! ```
//!
//! Nothing is written outside of it. Names that come from the cluster are checked before they become paths. Apps may run as
//! users of their own. So directories on the way to an app's files let others pass, and every other file is for the worker only.

pub(crate) mod identity;

use crate::error::StartError;
use crate::reserve;
use longshore_wire::TaskId;
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use ulid::Ulid;

pub(crate) use crate::reserve::replace;

/// How long to wait for the lock of a worker that is ending.
const LOCK_WAIT: Duration = Duration::from_secs(2);
/// Pause between two tries.
const LOCK_POLL: Duration = Duration::from_millis(10);
/// Longest task id that becomes a directory's name: an instance's 64 characters, a dash, a short id.
const MAX_TASK_ID: usize = 80;

/// A data directory that is locked for this process while any clone lives.
#[derive(Debug, Clone)]
pub(crate) struct DataFolder {
    root: PathBuf,
    _lock: Arc<File>,
}

impl DataFolder {
    /// Makes the directory when it does not exist, and locks it.
    pub(crate) fn open(path: &Path) -> Result<Self, StartError> {
        let failed = |source| StartError::Folder { path: path.to_owned(), source };
        make_private(path).map_err(failed)?;
        let root = path.canonicalize().map_err(failed)?;
        let folder = Self { _lock: Arc::new(lock(&root)?), root };
        for part in [folder.tasks(), folder.archives(), folder.trash()] {
            make_passable(&part).map_err(|source| StartError::Folder { path: part, source })?;
        }
        Ok(folder)
    }

    /// The data directory itself.
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// What the worker remembers of its cluster.
    pub(crate) fn cluster(&self) -> PathBuf {
        self.root.join("cluster.json")
    }

    /// The secrets that the worker has made for itself.
    pub(crate) fn secrets(&self) -> PathBuf {
        self.root.join("secrets")
    }

    /// The unpacked archives.
    pub(crate) fn archives(&self) -> PathBuf {
        self.root.join("cache")
    }

    /// Partial downloads.
    pub(crate) fn downloads(&self) -> PathBuf {
        self.root.join("downloads")
    }

    /// Notes of files that arrive in other directories.
    pub(crate) fn arriving(&self) -> PathBuf {
        self.root.join("arriving")
    }

    /// The directories of all tasks.
    pub(crate) fn tasks(&self) -> PathBuf {
        self.root.join("tasks")
    }

    /// One task's directory. The id must have passed [`check_task_id`].
    pub(crate) fn task(&self, task: &TaskId) -> PathBuf {
        self.tasks().join(task.as_str())
    }

    /// Data that was set aside.
    pub(crate) fn aside(&self) -> PathBuf {
        self.root.join("aside")
    }

    /// Directories that are being removed.
    pub(crate) fn trash(&self) -> PathBuf {
        self.root.join("trash")
    }

    /// Moves a directory there, which takes no time whatever its size.
    pub(crate) fn throw_away(&self, path: &Path) -> io::Result<()> {
        let trash = self.trash();
        reserve::with_room(&trash, || fs::rename(path, trash.join(Ulid::generate().to_string())))
    }

    /// The directory that a task may write to. Both names must have been checked.
    pub(crate) fn task_data(&self, task: &TaskId, app: &str) -> PathBuf {
        self.task(task).join("data").join(app)
    }
}

/// Locks the directory. Waits a little: a process that is being started holds a copy of its parent's lock until it executes its
/// own program.
fn lock(root: &Path) -> Result<File, StartError> {
    let path = root.join("worker.lock");
    let failed = |source| StartError::Folder { path: path.clone(), source };
    let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path).map_err(failed)?;
    let begin = Instant::now();
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(file),
            Err(rustix::io::Errno::WOULDBLOCK) if begin.elapsed() < LOCK_WAIT => std::thread::sleep(LOCK_POLL),
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(StartError::InUse(root.to_owned())),
            Err(error) => return Err(failed(error.into())),
        }
    }
}

/// Whether a task id can be a directory's name: no separator, no leading dot, nothing that a shell treats specially.
pub(crate) fn check_task_id(task: &TaskId) -> bool {
    let text = task.as_str();
    let fine = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte);
    (1..=MAX_TASK_ID).contains(&text.len()) && text.bytes().all(fine) && !text.starts_with(['.', '-', '_'])
}

/// Makes a directory and its parents, for this user only.
pub(crate) fn make_private(path: &Path) -> io::Result<()> {
    reserve::with_room(path, || fs::DirBuilder::new().recursive(true).mode(0o700).create(path))
}

/// Makes a directory through which other users can pass. They cannot list it.
pub(crate) fn make_passable(path: &Path) -> io::Result<()> {
    make_private(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o711))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_has_one_user_and_keeps_its_node_id() {
        let dir = tempfile::tempdir().unwrap();
        let folder = DataFolder::open(&dir.path().join("a/b")).unwrap();
        let id = folder.node_id().unwrap();
        assert!(matches!(DataFolder::open(&dir.path().join("a/b")), Err(StartError::InUse(_))));
        drop(folder);
        let folder = DataFolder::open(&dir.path().join("a/b")).unwrap();
        assert_eq!(folder.node_id().unwrap(), id);
    }

    #[test]
    fn a_task_id_cannot_leave_the_folder() {
        for fine in ["greeter-3", "a.b_c-12"] {
            assert!(check_task_id(&TaskId(fine.into())), "{fine}");
        }
        for wrong in ["", "..", ".a", "a/b", "A-1", "a b", &"a".repeat(81)] {
            assert!(!check_task_id(&TaskId(wrong.into())), "{wrong}");
        }
    }
}
