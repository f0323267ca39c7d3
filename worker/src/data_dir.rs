//! The worker's data directory: its lock, its layout, and atomic file replacement.
//!
//! ```text
//! worker.lock  node-id  cluster.json  controls  secrets  tickets  cache/<digest>/…  downloads/<digest>  arriving/<id>
//! trash/  s/<short>/app.sock  s/<short>.guard
//! tasks/<task>/task.json  run.json  guard.json  stopped.json  ports.json  served-ports.json
//! tasks/<task>/log/<position>  config/  data/<app>/  data-<app>.json
//! instances/<instance>  refused/<project>/<digest>  aside/<instance>-<id>/data/<app>/  staging/<id>/data/<app>/  exports/<id>  reserve/  known-keys/  outbox/<app>/<topic>/
//! ```
//!
//! The worker writes nothing outside this directory. Names that come from the cluster are validated before they become
//! paths. Apps may run as their own Unix users, so the ancestors of an app's files are traversable by others. Every
//! other file is private to the worker.

pub(crate) mod identity;

use crate::budget::Budget;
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

pub(crate) use crate::reserve::replace_file;

pub(crate) const LOCK_FILE: &str = "worker.lock";
pub(crate) const TASKS_DIR: &str = "tasks";
/// How long to wait for an exiting worker to release the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Limit for a task id used as a directory name: an instance name of 64 characters, a dash and a short id.
const MAX_TASK_ID_LEN: usize = 80;

/// A data directory that stays locked by this process until the last clone is dropped.
#[derive(Debug, Clone)]
pub(crate) struct DataDir {
    root: PathBuf,
    budget: Arc<Budget>,
    _lock: Arc<File>,
}

impl DataDir {
    /// Creates the directory if necessary, and locks it.
    pub(crate) fn open(path: &Path) -> Result<Self, StartError> {
        let to_error = |source| StartError::DataDir { path: path.to_owned(), source };
        create_private_dir(path).map_err(to_error)?;
        let root = path.canonicalize().map_err(to_error)?;
        let data_dir = Self { _lock: Arc::new(lock(&root)?), budget: Budget::new(&root), root };
        for subdir in [data_dir.tasks_dir(), data_dir.archives_dir(), data_dir.trash_dir()] {
            create_traversable_dir(&subdir).map_err(|source| StartError::DataDir { path: subdir, source })?;
        }
        Ok(data_dir)
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) const fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// The file with the cluster id, the highest accepted epoch and the worker's short id.
    pub(crate) fn cluster_file(&self) -> PathBuf {
        self.root.join("cluster.json")
    }

    /// The file with the addresses of the control nodes.
    pub(crate) fn controls_file(&self) -> PathBuf {
        self.root.join("controls")
    }

    /// The file with the secrets that the worker has generated for itself.
    pub(crate) fn secrets_file(&self) -> PathBuf {
        self.root.join("secrets")
    }

    /// The cache of unpacked archives.
    pub(crate) fn archives_dir(&self) -> PathBuf {
        self.root.join("cache")
    }

    /// Holds the records that apps have buffered.
    pub(crate) fn outbox_dir(&self) -> PathBuf {
        self.root.join("outbox")
    }

    /// Holds partial downloads.
    pub(crate) fn downloads_dir(&self) -> PathBuf {
        self.root.join("downloads")
    }

    /// Holds symlinks to the temporary files of `file send` transfers in progress, for cleanup after a crash.
    pub(crate) fn incoming_dir(&self) -> PathBuf {
        self.root.join("arriving")
    }

    /// The parent of all task directories.
    pub(crate) fn tasks_dir(&self) -> PathBuf {
        self.root.join(TASKS_DIR)
    }

    /// The directory of one task. The id must have passed [`is_valid_task_id`].
    pub(crate) fn task_dir(&self, id: &TaskId) -> PathBuf {
        self.tasks_dir().join(id.as_str())
    }

    /// The directory for task data that was preserved for an operator instead of being deleted.
    pub(crate) fn aside_dir(&self) -> PathBuf {
        self.root.join("aside")
    }

    /// Holds the data directories that `data load` is filling.
    pub(crate) fn staging_dir(&self) -> PathBuf {
        self.root.join("staging")
    }

    /// Holds the tars that `data save` has not downloaded yet.
    pub(crate) fn exports_dir(&self) -> PathBuf {
        self.root.join("exports")
    }

    /// Holds directories that await deletion.
    pub(crate) fn trash_dir(&self) -> PathBuf {
        self.root.join("trash")
    }

    /// Moves a directory to the trash. This is a rename, so it is fast regardless of size.
    pub(crate) fn move_to_trash(&self, path: &Path) -> io::Result<()> {
        let trash = self.trash_dir();
        reserve::retry_on_full_disk(&trash, || fs::rename(path, trash.join(Ulid::generate().to_string())))
    }

    /// The directory that a task may write to. Both names must have been validated.
    pub(crate) fn task_data_dir(&self, task: &TaskId, app: &str) -> PathBuf {
        self.task_dir(task).join("data").join(app)
    }
}

/// Returns the link to an instance's data in the worker's directory `root`. Unlike its target, it has the same path on every
/// worker.
pub(crate) fn instance_link(root: &Path, instance: impl AsRef<Path>) -> PathBuf {
    root.join("instances").join(instance)
}

/// Locks the directory. Retries briefly, because a forked child holds a copy of its parent's lock until it calls
/// `exec`.
fn lock(root: &Path) -> Result<File, StartError> {
    let path = root.join(LOCK_FILE);
    let to_error = |source| StartError::DataDir { path: path.clone(), source };
    let opened = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
    let file = match opened {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => File::open(&path).map_err(|_| error),
        opened => opened,
    };
    let file = file.map_err(to_error)?;
    let started_at = Instant::now();
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(file),
            Err(rustix::io::Errno::WOULDBLOCK) if started_at.elapsed() < LOCK_TIMEOUT => {
                std::thread::sleep(LOCK_POLL_INTERVAL)
            }
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(StartError::InUse(root.to_owned())),
            Err(error) => return Err(to_error(error.into())),
        }
    }
}

/// Whether a task id is safe as a directory name: no separator, no leading dot, no shell metacharacter.
pub(crate) fn is_valid_task_id(task: &TaskId) -> bool {
    let text = task.as_str();
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.".contains(&byte);
    (1..=MAX_TASK_ID_LEN).contains(&text.len()) && text.bytes().all(is_allowed) && !text.starts_with(['.', '-', '_'])
}

/// Creates a directory and its parents, accessible only to the current user.
///
/// # Errors
/// If the directory cannot be created.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    reserve::retry_on_full_disk(path, || fs::DirBuilder::new().recursive(true).mode(0o700).create(path))
}

/// Creates a directory that other users can traverse but not list.
pub(crate) fn create_traversable_dir(path: &Path) -> io::Result<()> {
    create_private_dir(path)?;
    // A read-only disk refuses even the mode that the directory has.
    if fs::metadata(path)?.permissions().mode() & 0o7777 == 0o711 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(0o711))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_dir_is_locked_exclusively_and_persists_the_node_id() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(&dir.path().join("a/b")).unwrap();
        let id = data_dir.node_id().unwrap();
        assert!(matches!(DataDir::open(&dir.path().join("a/b")), Err(StartError::InUse(_))));
        drop(data_dir);
        let data_dir = DataDir::open(&dir.path().join("a/b")).unwrap();
        assert_eq!(data_dir.node_id().unwrap(), id);
    }

    #[test]
    fn unsafe_task_ids_are_rejected() {
        for valid in ["greeter-3", "a.b_c-12"] {
            assert!(is_valid_task_id(&TaskId(valid.into())), "{valid}");
        }
        for invalid in ["", "..", ".a", "a/b", "A-1", "a b", &"a".repeat(81)] {
            assert!(!is_valid_task_id(&TaskId(invalid.into())), "{invalid}");
        }
    }
}
