//! Recognizes a run's sockets by its cgroup. Older kernels forget the user of a closed socket, but not its cgroup.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::OnceLock;

/// The v2 cgroup of a run. Only root can move another process into it. The default matches no socket.
#[derive(Default)]
pub(crate) struct RunCgroup {
    dir: Option<PathBuf>,
    id: OnceLock<u64>,
}

impl RunCgroup {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self { dir: Some(dir), id: OnceLock::new() }
    }

    /// A cgroup's id is the inode of its directory. That exists only during the run, so the id is remembered.
    pub(super) fn id(&self) -> Option<u64> {
        if let Some(id) = self.id.get() {
            return Some(*id);
        }
        let inode = self.dir.as_ref()?.metadata().ok()?.ino();
        Some(*self.id.get_or_init(|| inode))
    }
}
