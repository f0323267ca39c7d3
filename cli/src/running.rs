//! The registry through which CLI commands discover the nodes that run on this machine.
//!
//! Each control node creates a symlink to its API socket in a well-known directory:
//!
//! ```text
//! /run/longshore/01J8ZJ3V5T0000000000000000 → /var/lib/longshore/api.sock
//! ```
//!
//! Workers do the same in the subdirectory `workers`, for `longshore drain`.
//!
//! A symlink does not prove that the node is running, because a killed node leaves it behind. Commands therefore try
//! all symlinks, and each node removes dangling ones when it starts.

use longshore_wire::NodeId;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

/// The directory in which nodes register their sockets if they can write to it: nodes that run as root, and services
/// with `RuntimeDirectory=longshore`.
const SYSTEM_RUNTIME_DIR: &str = "/run/longshore";
/// The directory under the user's home in which nodes register their sockets if `/run/longshore` is not writable.
/// `XDG_RUNTIME_DIR` is not used, because it is unset in containers, in cron jobs and after `su`.
const USER_DIR_NAME: &str = ".longshore";

/// The subdirectory of `/run/longshore` or `~/.longshore` that contains the symlinks to the sockets of workers.
const WORKERS_SUBDIR: &str = "workers";

/// The subdirectory of `~/.longshore` in which `longshore dev` creates a second symlink to its API socket. That symlink
/// takes precedence over the user's current context.
const DEV_SUBDIR: &str = "dev";

/// Returns `~/.longshore`, or `None` if `HOME` is not set.
pub(crate) fn user_dir() -> Option<PathBuf> {
    std::env::var_os("HOME").filter(|home| !home.is_empty()).map(|home| Path::new(&home).join(USER_DIR_NAME))
}

/// Returns the directories in which nodes create symlinks to their sockets, in the order in which a node tries them.
pub(crate) fn registry_dirs() -> Vec<PathBuf> {
    [PathBuf::from(SYSTEM_RUNTIME_DIR)].into_iter().chain(user_dir()).collect()
}

/// Returns the API sockets of the control nodes that were started on this machine. Some may no longer be running.
pub(crate) fn control_sockets() -> Vec<PathBuf> {
    registry_dirs().iter().flat_map(|dir| list_links(dir)).collect()
}

/// Returns the API sockets of this user's `longshore dev` clusters. Some may no longer be running.
pub(crate) fn dev_sockets() -> Vec<PathBuf> {
    user_dir().map(|dir| list_links(&dir.join(DEV_SUBDIR))).unwrap_or_default()
}

/// Registers a control node as part of `longshore dev`. Returns false if this fails and a saved context could receive
/// the commands that are meant for the dev cluster.
pub fn announce_dev(node: NodeId, socket: &Path) -> bool {
    user_dir().is_none_or(|dir| create_link(&dir.join(DEV_SUBDIR), node, socket).is_ok() || !dir.exists())
}

/// Returns the sockets of the workers that were started on this machine. Some may no longer be running.
pub fn worker_sockets() -> Vec<PathBuf> {
    registry_dirs().iter().flat_map(|dir| list_links(&dir.join(WORKERS_SUBDIR))).collect()
}

/// Registers a worker's socket, so that `longshore drain` can find it.
pub fn announce_worker(node: NodeId, socket: &Path) {
    let try_link = |dir: &PathBuf| create_link(&dir.join(WORKERS_SUBDIR), node, socket).is_ok();
    if !registry_dirs().iter().any(try_link) {
        tracing::info!(socket = %socket.display(), "`longshore drain` needs --socket for this worker, because neither /run/longshore nor ~/.longshore is writable");
    }
}

/// Registers a control node's API socket, so that local commands can find it. Returns false on failure, in which case
/// commands need `--api`.
pub fn announce_control(node: NodeId, socket: &Path) -> bool {
    for dir in registry_dirs() {
        match create_link(&dir, node, socket) {
            Ok(()) => return true,
            Err(error) => {
                tracing::debug!(dir = %dir.display(), %error, "cannot create a symlink to the API socket")
            }
        }
    }
    let api = socket.display();
    tracing::warn!(%api, "commands on this machine will not find this node, because neither /run/longshore nor ~/.longshore is writable; pass its socket with --api or LONGSHORE_API");
    false
}

/// Creates the symlink `dir/NODE_ID` to `socket`, and removes outdated symlinks from `dir`.
fn create_link(dir: &Path, node: NodeId, socket: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let (link, socket) = (dir.join(node.to_string()), std::path::absolute(socket)?);
    for old in list_links(dir) {
        let is_dangling = fs::metadata(&old).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        // A machine that joins again has a new id and the same socket.
        let is_replaced = old == link || fs::read_link(&old).is_ok_and(|target| target == socket);
        if is_replaced || is_dangling {
            // Another starting node may have removed it already.
            drop(fs::remove_file(old));
        }
    }
    symlink(socket, link)
}

fn list_links(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_symlink()));
    let mut links: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    links.sort();
    links
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creating_a_link_removes_dangling_links_and_others_to_the_same_socket() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("a/run");
        let socket = dir.path().join("api.sock");
        fs::write(&socket, "").unwrap();
        let node = NodeId::from_u128;
        create_link(&directory, node(1), &dir.path().join("gone")).unwrap();
        create_link(&directory, node(3), &socket).unwrap();
        create_link(&directory, node(2), &socket).unwrap();
        // The same node restarts.
        create_link(&directory, node(2), &socket).unwrap();
        assert_eq!(list_links(&directory), [directory.join(node(2).to_string())]);
        assert_eq!(fs::read_link(&list_links(&directory)[0]).unwrap(), socket);
    }
}
