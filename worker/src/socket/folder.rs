//! The directory of the app sockets: in the data directory, unless that makes their paths too long.

use crate::data_folder::{make_passable, make_private};
use longshore_wire::TaskId;
use sha2::{Digest as _, Sha256};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Longest path of a Unix socket: `sun_path` has 108 bytes, the last one 0 (unix(7)).
const MAX_PATH: usize = 107;
/// Hexadecimal digits of a socket's name: enough that no two tasks of a worker get the same.
const NAME_DIGITS: usize = 12;

/// The directory of all app sockets of a worker.
#[derive(Debug, Clone)]
pub(crate) struct SocketFolder {
    folder: PathBuf,
}

impl SocketFolder {
    /// `s` in the data directory; if that is too long for a socket's path, a directory for this worker in `/run` or the temporary
    /// directory. The same at every start, since running tasks know their socket's path.
    pub(crate) fn choose(data: &Path) -> io::Result<Self> {
        let near = data.join("s");
        if fits(&near) {
            make_passable(&near)?;
            return Ok(Self { folder: near });
        }
        let name = format!("longshore-{}", short(data.as_os_str().as_bytes()));
        let candidates = [PathBuf::from("/run"), std::env::temp_dir(), PathBuf::from("/tmp")];
        let mut refused = io::Error::other("every directory for the app sockets is too long for a socket's path");
        for folder in candidates.into_iter().map(|parent| parent.join(&name)).filter(|folder| fits(folder)) {
            match make_private(&folder).and_then(|()| check_ours(&folder)) {
                Ok(()) => return Ok(Self { folder }),
                Err(error) => refused = error,
            }
        }
        Err(refused)
    }

    /// A task's socket. It has a directory of its own, which a container can mount: each start of the worker makes a new socket.
    pub(crate) fn path_of(&self, task: &TaskId) -> PathBuf {
        self.folder_of(task).join("app.sock")
    }

    /// The socket of a task's guard.
    pub(crate) fn path_of_guard(&self, task: &TaskId) -> PathBuf {
        self.folder_of(task).with_extension("guard")
    }

    /// Removes what a task has here, if anything.
    pub(crate) fn forget(&self, task: &TaskId) {
        let _ = fs::remove_dir_all(self.folder_of(task));
    }

    pub(super) fn folder_of(&self, task: &TaskId) -> PathBuf {
        self.folder.join(short(task.as_str().as_bytes()))
    }

    /// The worker's own socket.
    pub(super) fn path_of_worker(&self) -> PathBuf {
        self.folder.join("worker.sock")
    }
}

fn fits(folder: &Path) -> bool {
    folder.as_os_str().len() + "/".len() + NAME_DIGITS + "/app.sock".len() <= MAX_PATH
}

/// Refuses a directory of another user, who could listen to the tasks.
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
    fn a_long_data_folder_gets_a_short_socket_folder_that_never_changes() {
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
