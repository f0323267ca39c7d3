//! The directory of the app sockets. It is inside the data directory, unless that would make socket paths too long.

use crate::data_dir::{create_private_dir, create_traversable_dir};
use longshore_wire::TaskId;
use sha2::{Digest as _, Sha256};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// `sun_path` holds 108 bytes, including the terminating NUL (unix(7)).
const MAX_SOCKET_PATH_BYTES: usize = 107;
/// Hex digits of the hash that names a task's socket directory: enough to avoid collisions within one worker.
const HASH_HEX_DIGITS: usize = 12;

/// The directory that holds all app sockets of a worker.
#[derive(Debug, Clone)]
pub(crate) struct SocketDir {
    dir: PathBuf,
}

impl SocketDir {
    /// Chooses `s` in the data directory. If socket paths would be too long there, chooses a per-worker directory in
    /// `/run` or in the temporary directory. The choice is stable across restarts, because running tasks know their
    /// socket's path.
    pub(crate) fn choose(data_dir: &Path) -> io::Result<Self> {
        let preferred = data_dir.join("s");
        if fits_socket_path(&preferred) {
            create_traversable_dir(&preferred)?;
            return Ok(Self { dir: preferred });
        }
        let name = format!("longshore-{}", short_hash(data_dir.as_os_str().as_bytes()));
        let candidates = [PathBuf::from("/run"), std::env::temp_dir(), PathBuf::from("/tmp")];
        let mut last_error = io::Error::other("no directory has a path short enough for the app sockets");
        for dir in candidates.into_iter().map(|parent| parent.join(&name)).filter(|dir| fits_socket_path(dir)) {
            match create_private_dir(&dir).and_then(|()| claim_shared_dir(&dir)) {
                Ok(()) => return Ok(Self { dir }),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// The path of a task's socket. The socket has its own directory so that a container can mount that: the socket
    /// file itself is recreated whenever the worker restarts.
    pub(crate) fn app_socket_path(&self, task: &TaskId) -> PathBuf {
        self.task_dir(task).join("app.sock")
    }

    pub(crate) fn guard_socket_path(&self, task: &TaskId) -> PathBuf {
        self.task_dir(task).with_extension("guard")
    }

    /// Removes a task's socket directory, if it exists.
    pub(crate) fn remove_task_dir(&self, task: &TaskId) {
        let _ = fs::remove_dir_all(self.task_dir(task));
    }

    pub(super) fn task_dir(&self, task: &TaskId) -> PathBuf {
        self.dir.join(short_hash(task.as_str().as_bytes()))
    }

    pub(crate) fn worker_socket_path(&self) -> PathBuf {
        self.dir.join("worker.sock")
    }
}

/// Whether the paths of sockets under `dir` fit into the length limit of a Unix socket address.
fn fits_socket_path(dir: &Path) -> bool {
    dir.as_os_str().len() + "/".len() + HASH_HEX_DIGITS + "/app.sock".len() <= MAX_SOCKET_PATH_BYTES
}

/// Rejects a directory that belongs to another user, who could intercept the tasks' requests, and makes it traversable
/// otherwise.
fn claim_shared_dir(dir: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(dir)?;
    if !metadata.is_dir() || metadata.uid() != rustix::process::getuid().as_raw() {
        return Err(io::Error::other(format!(
            "cannot use socket directory {}: it belongs to another user",
            dir.display()
        )));
    }
    create_traversable_dir(dir)
}

fn short_hash(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().take(HASH_HEX_DIGITS / 2).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_data_dir_gets_a_short_and_stable_socket_dir() {
        let dir = tempfile::tempdir().unwrap();
        let task = TaskId("greeter-3".into());
        assert!(SocketDir::choose(dir.path()).unwrap().app_socket_path(&task).starts_with(dir.path()));
        let deep = dir.path().join("d".repeat(120));
        let path = SocketDir::choose(&deep).unwrap().app_socket_path(&task);
        assert!(path.as_os_str().len() <= MAX_SOCKET_PATH_BYTES, "{}", path.display());
        assert_eq!(SocketDir::choose(&deep).unwrap().app_socket_path(&task), path);
        fs::remove_dir_all(path.ancestors().nth(2).unwrap()).unwrap();
    }
}
