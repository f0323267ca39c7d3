//! Adds a passwd and group entry for an app's Unix user, in private copies of `/etc/passwd` and `/etc/group`.
//!
//! See docs/internals/decisions/0025-templates-and-accounts.md.

use super::bind_mounts::unshare_mounts;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, unmount};
use serde::{Deserialize, Serialize};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// The prefix of an app's Unix user name. Without it, an app could inherit the `sudoers` rules of a real user.
const USER_NAME_PREFIX: &str = "longshore-";

/// The Unix user and group of an app.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Account {
    pub(crate) app: String,
    /// Both the uid and the gid.
    pub(crate) id: u32,
    /// The home directory in the user's passwd entry.
    pub(crate) home: PathBuf,
}

impl Account {
    /// Returns each file name in `/etc` with the line to append to that file.
    pub(crate) fn etc_entries(&self) -> [(&'static str, String); 2] {
        let Self { app, id, home } = self;
        let home = home.to_str().filter(|home| !home.contains([':', '\n'])).unwrap_or("/");
        [
            ("passwd", format!("{USER_NAME_PREFIX}{app}:*:{id}:{id}::{home}:/bin/sh\n")),
            ("group", format!("{USER_NAME_PREFIX}{app}:*:{id}:\n")),
        ]
    }

    /// Moves the calling thread to a new mount namespace, in which `/etc/passwd` and `/etc/group` are replaced by
    /// copies that contain this account. The copies are created in a tmpfs that is temporarily mounted on `scratch`.
    pub(crate) fn mount(&self, scratch: &Path) -> io::Result<()> {
        unshare_mounts()?;
        mount("longshore", scratch, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, c"mode=0700")?;
        let result = self.etc_entries().into_iter().try_for_each(|(name, line)| {
            let original = Path::new("/etc").join(name);
            let copy = scratch.join(name);
            fs::write(&copy, append_line(fs::read(&original)?, &line))?;
            fs::set_permissions(&copy, Permissions::from_mode(0o644))?;
            Ok(mount_bind(&copy, &original)?)
        });
        unmount(scratch, UnmountFlags::DETACH)?;
        result
    }
}

pub(crate) fn append_line(mut text: Vec<u8>, line: &str) -> Vec<u8> {
    if text.last().is_some_and(|last| *last != b'\n') {
        text.push(b'\n');
    }
    [&text, line.as_bytes()].concat()
}
