//! The directory of the app sockets. It is inside the data directory, unless that would make socket paths too long.

use crate::data_folder::{make_passable, make_private};
use longshore_wire::TaskId;
use sha2::{Digest as _, Sha256};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// `sun_path` holds 108 bytes, including the terminating NUL (unix(7)).
const MAX_PATH: usize = 107;
/// Hex digits of the hash that names a task's socket directory: enough to avoid collisions within one worker.
const NAME_DIGITS: usize = 12;

/// The directory that holds all app sockets of a worker.
#[derive(Debug, Clone)]
pub(crate) struct SocketFolder {
    folder: PathBuf,
}

impl SocketFolder {
    /// Chooses `s` in the data directory. If socket paths would be too long there, chooses a per-worker directory in
    /// `/run` or in the temporary directory. The choice is stable across restarts, because running tasks know their
    /// socket's path.
    pub(crate) fn choose(data: &Path) -> io::Result<Self> {
        let near = data.join("s");
        if fits(&near) {
            make_passable(&near)?;
            return Ok(Self { folder: near });
        }
        let name = format!("longshore-{}", short(data.as_os_str().as_bytes()));
        let candidates = [PathBuf::from("/run"), std::env::temp_dir(), PathBuf::from("/tmp")];
        let mut refused = io::Error::other("no directory has a path short enough for the app sockets");
        for folder in candidates.into_iter().map(|parent| parent.join(&name)).filter(|folder| fits(folder)) {
            match make_private(&folder).and_then(|()| check_ours(&folder)) {
                Ok(()) => return Ok(Self { folder }),
                Err(error) => refused = error,
            }
        }
        Err(refused)
    }

    /// The path of a task's socket. The socket has its own directory so that a container can mount that: the socket
    /// file itself is recreated whenever the worker restarts.
    pub(crate) fn path_of(&self, task: &TaskId) -> PathBuf {
        self.folder_of(task).join("app.sock")
    }

    pub(crate) fn path_of_guard(&self, task: &TaskId) -> PathBuf {
        self.folder_of(task).with_extension("guard")
    }

    /// Removes a task's socket directory, if it exists.
    pub(crate) fn forget(&self, task: &TaskId) {
        let _ = fs::remove_dir_all(self.folder_of(task));
    }

    pub(super) fn folder_of(&self, task: &TaskId) -> PathBuf {
        self.folder.join(short(task.as_str().as_bytes()))
    }

    pub(super) fn path_of_worker(&self) -> PathBuf {
        self.folder.join("worker.sock")
    }
}

fn fits(folder: &Path) -> bool {
    folder.as_os_str().len() + "/".len() + NAME_DIGITS + "/app.sock".len() <= MAX_PATH
}

/// Rejects a directory that belongs to another user, who could intercept the tasks' requests, and makes it traversable
/// otherwise.
fn check_ours(folder: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(folder)?;
    if !found.is_dir() || found.uid() != rustix::process::getuid().as_raw() {
        return Err(io::Error::other(format!("{}: belongs to another user", folder.display())));
    }
    make_passable(folder)
}

fn short(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().take(NAME_DIGITS / 2).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_data_dir_gets_a_short_and_stable_socket_dir() {
        let dir = tempfile::tempdir().unwrap();
        let task = TaskId("greeter-3".into());
        assert!(SocketFolder::choose(dir.path()).unwrap().path_of(&task).starts_with(dir.path()));
        let deep = dir.path().join("d".repeat(120));
        let path = SocketFolder::choose(&deep).unwrap().path_of(&task);
        assert!(path.as_os_str().len() <= MAX_PATH, "{}", path.display());
        assert_eq!(SocketFolder::choose(&deep).unwrap().path_of(&task), path);
        fs::remove_dir_all(path.ancestors().nth(2).unwrap()).unwrap();
    }
}
