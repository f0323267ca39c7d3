//! Compares what a hand-run project mounts with what the new one will. All functions block.

use crate::budget::list_dir;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::compose::container::{Container, MountPoint};
use crate::tasks::runtimes::compose::content::Method;
use crate::tasks::runtimes::compose::difference::{Difference, Kind};
use crate::tasks::runtimes::compose::hand_run::{Copies, HandRun};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A mounted directory with more differing files is named as a whole.
const MAX_NAMED_FILES: usize = 3;
const NETWORK_FILE_SYSTEMS: [&str; 5] = ["nfs", "nfs4", "cifs", "smb3", "fuse.sshfs"];

/// Lists the mounts of an old container that its service would lack, or would find with other content.
pub(super) fn compare_mounts(old: &HandRun, container: &Container, new: &Adapted) -> Vec<Difference> {
    let service = container.service();
    let mut differences = Vec::new();
    let targets = || new.model.services[service].volumes.iter().map(|mount| mount.target.as_path());
    let inherits = !new.model.services[service].get("volumes_from").is_null();
    for mount in container.mounts.iter().filter(|mount| !mount.name.is_empty() && !inherits) {
        if targets().all(|target| target != mount.destination) {
            let kind = if old.dir_of(mount).is_some() { Kind::Mount } else { Kind::Disk };
            differences.push(Difference::new(kind, &mount.destination.display().to_string(), service));
        }
    }
    for mount in container.mounts.iter().filter(|mount| mount.name.is_empty() && mount.source.exists()) {
        let Some(source) = new.model.source_at(service, &mount.destination) else {
            if !inherits {
                differences.push(Difference::new(Kind::Mount, &old.name_path(&mount.source), service));
            }
            continue;
        };
        match new.mounts.content.source_of(source) {
            Some((file, Method::Link)) => {
                let is_private = mount.source.metadata().is_ok_and(|it| it.is_file() && it.mode() & 0o044 == 0);
                if is_private && new.mounts.content.permissions_in(file).next().is_none() {
                    differences.push(Difference::new(Kind::Permissions, &old.name_path(&mount.source), service));
                }
                let mut unequal = find_unequal(&mount.source, file);
                if unequal.len() > MAX_NAMED_FILES {
                    unequal = vec![mount.source.clone()];
                }
                differences.extend(unequal.iter().map(|it| Difference::new(Kind::File, &old.name_path(it), service)));
            }
            // A file that app.toml renders is deliberate.
            Some((_, Method::Copy)) => {}
            None if source.starts_with(&new.mounts.data) || resolve(source) == resolve(&mount.source) => {}
            None => differences.push(Difference::new(Kind::Mount, &old.name_path(&mount.source), service)),
        }
    }
    differences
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

pub(super) fn is_equal(old: &Path, new: &Path) -> bool {
    find_unequal(old, new).is_empty()
}

/// Returns the paths at or below `old` that `new` lacks, or has with other content.
fn find_unequal(old: &Path, new: &Path) -> Vec<PathBuf> {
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

fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}
