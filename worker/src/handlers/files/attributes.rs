//! Sets the ownership and permissions of a received file. All functions are blocking.

use super::PERMISSION_MASK;
use crate::handlers::allowed_dirs::FileLocation;
use longshore_wire::file::FileWrite;
use longshore_wire::{Code, Failure};
use rustix::fs::{AtFlags, FileType, Stat, XattrFlags, fremovexattr, fsetxattr, lgetxattr, statat};
use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;
use std::process::Command;

/// The extended attribute that holds a file's ACL. With an ACL, the group bits of the mode are the ACL mask, so
/// copying the mode without the ACL could give the group more access than it had.
const ACL_XATTR: &str = "system.posix_acl_access";
const SELINUX_XATTR: &str = "security.selinux";
/// The Linux limit for the value of an extended attribute.
const MAX_XATTR_BYTES: usize = 64 * 1024;

/// The attributes that the caller has requested. Anything unspecified is copied from the file being replaced.
#[derive(Debug)]
pub(super) struct Attributes {
    /// The Unix permission bits to set on the file.
    mode: u32,
    /// Whether a file that is replaced passes its mode and ACL on to the new file, instead of `mode`.
    keep_mode: bool,
    uid: Option<u32>,
    gid: Option<u32>,
}

impl Attributes {
    /// Resolves the requested user and group names on this machine.
    pub(super) fn from_request(request: &FileWrite) -> Result<Self, Failure> {
        let owner = request.owner.as_deref().unwrap_or_default();
        let (user, group) = owner.split_once(':').unwrap_or((owner, ""));
        let uid = resolve_id("passwd", "user", user)?;
        let gid = resolve_id("group", "group", group)?;
        Ok(Self { mode: request.mode, keep_mode: request.keep_mode, uid, gid })
    }

    /// Fails early, before the download, if the worker may not set the file owner. As root, the worker changes the file
    /// owner only after the content has been verified.
    pub(super) fn check_ownership(&self, file: &File, location: &FileLocation) -> Result<(), Failure> {
        if rustix::process::geteuid().is_root() { Ok(()) } else { self.set_owner(file, location) }
    }

    /// Applies the attributes to `file`, which is about to be renamed to `location`.
    pub(super) fn apply(&self, file: &File, location: &FileLocation) -> Result<(), Failure> {
        self.set_owner(file, location)?;
        self.set_permissions(file, location).map_err(|error| {
            Failure::new(Code::Internal, format!("cannot set the permissions of {}: {error}", location.path.display()))
        })
    }

    /// Sets the Unix user and group that own `file`, which is about to be renamed to `location`.
    fn set_owner(&self, file: &File, location: &FileLocation) -> Result<(), Failure> {
        let old = stat_existing_file(location);
        let new = file.metadata().map_err(crate::download::disk_failure)?;
        let uid = self.uid.or(old.map(|old| old.st_uid)).unwrap_or(new.uid());
        let gid = self.gid.or(old.map(|old| old.st_gid)).unwrap_or(new.gid());
        if (uid, gid) == (new.uid(), new.gid()) {
            return Ok(());
        }
        fchown(file, Some(uid), Some(gid)).map_err(|error| {
            let path = location.path.display();
            let current = format!("{}:{}", new.uid(), new.gid());
            let message = format!(
                "the worker cannot change the owner of {path} to {uid}:{gid}: {error}; use --owner {current} instead"
            );
            Failure::new(Code::Forbidden, message)
        })
    }

    fn set_permissions(&self, file: &File, location: &FileLocation) -> io::Result<()> {
        if let Some(label) = read_xattr(location, SELINUX_XATTR) {
            // The SELinux policy may forbid this, in which case the directory's default label remains.
            let _ = fsetxattr(file, SELINUX_XATTR, &label, XattrFlags::empty());
        }
        let old = if self.keep_mode { stat_existing_file(location) } else { None };
        if old.is_some() {
            match read_xattr(location, ACL_XATTR) {
                Some(acl) => fsetxattr(file, ACL_XATTR, &acl, XattrFlags::empty())?,
                // The new file may have inherited an ACL from its directory.
                None => drop(fremovexattr(file, ACL_XATTR)),
            }
        }
        file.set_permissions(Permissions::from_mode(old.map_or(self.mode, |old| old.st_mode) & PERMISSION_MASK))
    }
}

fn stat_existing_file(location: &FileLocation) -> Option<Stat> {
    let stat = statat(&location.dir, &location.name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
    FileType::from_raw_mode(stat.st_mode).is_file().then_some(stat)
}

fn read_xattr(location: &FileLocation, name: &str) -> Option<Vec<u8>> {
    let path = Path::new("/proc/self/fd").join(location.dir.as_raw_fd().to_string()).join(&location.name);
    let mut value = vec![0; MAX_XATTR_BYTES];
    let length = lgetxattr(path, name, &mut value[..]).ok()?;
    value.truncate(length);
    Some(value)
}

/// Resolves a user or group name, or a number, to an id. `database` is `passwd` or `group`, and `kind` names it in
/// errors. Returns `None` for an empty name.
fn resolve_id(database: &str, kind: &str, name: &str) -> Result<Option<u32>, Failure> {
    if name.is_empty() {
        return Ok(None);
    }
    let find = |lines: Vec<u8>| {
        let id = |line: &str| line.strip_prefix(name)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok();
        String::from_utf8_lossy(&lines).lines().find_map(id)
    };
    let local = || find(std::fs::read(Path::new("/etc").join(database)).ok()?);
    // Use a timeout, because a directory service such as LDAP may hang.
    let remote = || find(Command::new("timeout").args(["5", "getent", "--", database, name]).output().ok()?.stdout);
    let id = name.parse().ok().or_else(local).or_else(remote).filter(|id| *id != u32::MAX);
    id.map(Some)
        .ok_or_else(|| Failure::new(Code::NotFound, format!("{kind} {name:?} does not exist on the worker's machine")))
}
