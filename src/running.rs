//! The nodes that run on this machine, and how commands find them.
//!
//! Each control node puts a link to its API's socket into a directory that commands know:
//!
//! ```text
//! /run/longshore/01J8ZJ3V5T0000000000000000 → /var/lib/longshore/api.sock
//! ```
//!
//! Workers do the same in the directory `workers` there, for `longshore drain`.
//!
//! A link does not mean that the node lives: a killed node leaves its link behind. So commands try them all, and the next node
//! that starts removes links that lead nowhere.

use longshore_control::{ApiListen, ControlNode};
use longshore_wire::NodeId;
use longshore_worker::Worker;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

/// For nodes that may write there: those of root, and services with `RuntimeDirectory=longshore`.
const SYSTEM: &str = "/run/longshore";
/// For all others, in the home of their user. `XDG_RUNTIME_DIR` is not there in containers, in cron jobs and after `su`.
const USER: &str = ".longshore";

/// Where workers put their links, in each of the directories.
const WORKERS: &str = "workers";

/// Where `longshore dev` puts a second link, in the user's directory: it takes precedence over that user's current context.
const DEV: &str = "dev";

/// `~/.longshore`
pub(crate) fn user_folder() -> Option<PathBuf> {
    std::env::var_os("HOME").filter(|home| !home.is_empty()).map(|home| Path::new(&home).join(USER))
}

/// The directories, in the order in which a node tries them.
pub(crate) fn folders() -> Vec<PathBuf> {
    [PathBuf::from(SYSTEM)].into_iter().chain(user_folder()).collect()
}

/// The sockets of the control nodes that were started here. Some may have ended.
pub(crate) fn sockets() -> Vec<PathBuf> {
    folders().iter().flat_map(|folder| links(folder)).collect()
}

/// The sockets of the clusters that this user has started with `longshore dev`. Some may have ended.
pub(crate) fn dev_sockets() -> Vec<PathBuf> {
    user_folder().map(|folder| links(&folder.join(DEV))).unwrap_or_default()
}

/// Marks a control node as one of `longshore dev`. Returns false if a context could get the commands that are meant for it.
pub(crate) fn announce_dev(node: NodeId, socket: &Path) -> bool {
    user_folder().is_none_or(|folder| link(&folder.join(DEV), node, socket).is_ok() || !folder.exists())
}

/// The sockets of the workers that were started here. Some may have ended.
pub(crate) fn workers() -> Vec<PathBuf> {
    folders().iter().flat_map(|folder| links(&folder.join(WORKERS))).collect()
}

/// Lets `longshore drain` find a worker.
pub(crate) fn announce_worker(worker: &Worker) {
    let Some(socket) = worker.socket() else { return };
    let linked = |folder: &PathBuf| link(&folder.join(WORKERS), worker.node_id(), socket).is_ok();
    if !folders().iter().any(linked) {
        tracing::info!(socket = %socket.display(), "`longshore drain` needs --socket for this worker, because it can write neither to /run/longshore nor to ~/.longshore");
    }
}

/// Lets commands on this machine find a control node. Returns whether they can; without it they need the address.
pub(crate) fn announce(control: &ControlNode) -> bool {
    let socket = control.api_addresses().iter().find_map(|address| match address {
        ApiListen::Unix(path) => Some(path),
        ApiListen::Tcp(_) => None,
    });
    let Some(socket) = socket else { return false };
    for folder in folders() {
        match link(&folder, control.node_id(), socket) {
            Ok(()) => return true,
            Err(error) => {
                tracing::debug!(folder = %folder.display(), %error, "cannot write a link to the API's socket")
            }
        }
    }
    let api = socket.display();
    tracing::warn!(%api, "commands on this machine will not find this node, because it can write neither to /run/longshore nor to ~/.longshore; name its socket with --api or LONGSHORE_API");
    false
}

fn link(folder: &Path, node: NodeId, socket: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let link = folder.join(node.to_string());
    for old in links(folder) {
        let leads_nowhere = fs::metadata(&old).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if old == link || leads_nowhere {
            // Another node that starts may have removed it already.
            drop(fs::remove_file(old));
        }
    }
    symlink(std::path::absolute(socket)?, link)
}

fn links(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_symlink()));
    let mut links: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    links.sort();
    links
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_link_replaces_those_that_lead_nowhere() {
        let dir = tempfile::tempdir().unwrap();
        let (folder, socket) = (dir.path().join("a/run"), dir.path().join("api.sock"));
        fs::write(&socket, "").unwrap();
        let node = NodeId::from_u128;
        link(&folder, node(1), &dir.path().join("gone")).unwrap();
        link(&folder, node(2), &socket).unwrap();
        // A node that starts again.
        link(&folder, node(2), &socket).unwrap();
        assert_eq!(links(&folder), [folder.join(node(2).to_string())]);
        assert_eq!(fs::read_link(&links(&folder)[0]).unwrap(), socket);
    }
}
