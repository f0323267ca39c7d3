//! Compares files and disks. All functions block.

use crate::budget::list_dir;
use crate::tasks::runtimes::compose::container::MountPoint;
use crate::tasks::runtimes::compose::difference::{Difference, Kind};
use crate::tasks::runtimes::compose::hand_run::{Copies, HandRun};
use crate::tasks::runtimes::compose::seeds::PLACEHOLDERS;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const NETWORK_FILE_SYSTEMS: [&str; 5] = ["nfs", "nfs4", "cifs", "smb3", "fuse.sshfs"];

/// Returns the paths below `old` at which only `new` has something. What git needs to keep a directory does not count.
pub(super) fn find_added(old: &Path, new: &Path) -> Vec<PathBuf> {
    let names = list_dir(new).filter_map(|path| path.file_name().map(ToOwned::to_owned));
    let below = |name: OsString| match old.join(&name) {
        _ if PLACEHOLDERS.iter().any(|it| name == *it) => Vec::new(),
        path if path.symlink_metadata().is_err() => vec![path],
        _ if new.join(&name).is_symlink() => Vec::new(),
        path => find_added(&path, &new.join(&name)),
    };
    names.flat_map(below).collect()
}

/// Whether only its owner may read a file.
pub(super) fn is_private(metadata: &fs::Metadata) -> bool {
    metadata.is_file() && metadata.mode() & 0o044 == 0
}

/// Lists the copied directories that someone has put on a disk of their own, or on a file server.
pub(super) fn find_other_disks(old: &HandRun, copies: &Copies, data: &Path) -> Vec<Difference> {
    let device = |path: &Path| path.ancestors().find_map(|dir| dir.metadata().ok()).map(|it| it.dev());
    let table = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let mount_points = Vec::from_iter(table.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some((PathBuf::from(fields.next()?.replace("\\040", " ")), NETWORK_FILE_SYSTEMS.contains(&fields.next()?)))
    }));
    let is_elsewhere = |source: &&PathBuf| {
        let source = resolve(source);
        let is_remote = mount_points.iter().any(|(dir, is_remote)| *is_remote && source.starts_with(dir));
        let usual = [device(data), old.working_dir().filter(|_| !is_remote).and_then(device)];
        let inner = mount_points.iter().map(|(dir, _)| dir).filter(|dir| dir.starts_with(&source));
        inner.chain([&source]).any(|dir| !usual.contains(&device(dir)))
    };
    let moved = copies.values().filter(|source| !old.is_engine_volume(source)).filter(is_elsewhere);
    moved.map(|source| Difference::new(Kind::Disk, &old.name_path(source), "")).collect()
}

/// Whether another container's mount shows data that is about to be copied, and will not show the copy.
pub(super) fn is_left_behind(old: &HandRun, mount: &MountPoint, copies: &Copies, data: &Path) -> bool {
    let Some(mounted) = old.dir_of(mount).filter(|dir| dir.is_absolute()).map(resolve) else { return false };
    // Monitoring tools mount the engine's whole directory.
    let contains = |source: &Path| {
        resolve(source).starts_with(&mounted) && !data.starts_with(&mounted) && !old.is_engine_volume(source)
    };
    copies.values().any(|source| mounted.starts_with(resolve(source)) || contains(source))
}

/// Returns the paths at or below `old` that `new` lacks, or has with other content.
pub(super) fn find_unequal(old: &Path, new: &Path) -> Vec<PathBuf> {
    let is_equal = match (old.metadata(), new.metadata()) {
        _ if old.ends_with(".git") => true,
        _ if new.is_symlink() => fs::read_link(old).ok() == fs::read_link(new).ok(),
        (Ok(a), Ok(b)) if a.is_dir() && b.is_dir() => {
            let names = list_dir(old).filter_map(|path| path.file_name().map(ToOwned::to_owned));
            return names.flat_map(|name| find_unequal(&old.join(&name), &new.join(&name))).collect();
        }
        (Ok(a), Ok(b)) if a.is_file() && b.is_file() => a.len() == b.len() && fs::read(old).ok() == fs::read(new).ok(),
        _ => false,
    };
    if is_equal { Vec::new() } else { vec![old.to_owned()] }
}

pub(super) fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}
