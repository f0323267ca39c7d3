//! Compares what a hand-run project mounts with what the new one will. All functions block.

use crate::budget::list_dir;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::compose::container::{Container, MountPoint};
use crate::tasks::runtimes::compose::content::Method;
use crate::tasks::runtimes::compose::difference::{Comparison, Difference, Kind};
use crate::tasks::runtimes::compose::hand_run::{Copies, HandRun};
use crate::tasks::runtimes::compose::seeds::PLACEHOLDERS;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A mounted directory with more differing files is named as a whole.
const MAX_NAMED_FILES: usize = 3;
const NETWORK_FILE_SYSTEMS: [&str; 5] = ["nfs", "nfs4", "cifs", "smb3", "fuse.sshfs"];

/// Says whether a service would lack a mount of its old container, or would find other content in it.
pub(super) fn compare_mount(old: &HandRun, service: &str, mount: &MountPoint, new: &Adapted) -> Comparison {
    let mut found = Comparison::default();
    let of_app = new.model.services.get(service);
    let inherits = of_app.is_some_and(|it| !it.get("volumes_from").is_null());
    let named = |kind, path: &Path| Difference::new(kind, &old.name_path(path), service);
    let same_target = of_app.iter().flat_map(|it| &it.volumes).find(|it| it.target.as_path() == mount.destination);
    let changes_access = same_target.is_some_and(|it| it.read_only == mount.is_writable);
    if !mount.name.is_empty() {
        if changes_access || (!inherits && same_target.is_none()) {
            found.differences.insert(Difference::new(Kind::Mount, &mount.destination.display().to_string(), service));
        }
        return found;
    }
    let Ok(metadata) = mount.source.metadata() else { return found };
    let Some(source) = new.model.source_at(service, &mount.destination) else {
        found.differences.extend((!inherits).then(|| named(Kind::Mount, &mount.source)));
        return found;
    };
    match new.mounts.content.source_of(source) {
        Some((file, Method::Copy)) if find_unequal(&mount.source, file).is_empty() => {}
        Some((_, Method::Copy)) => drop(found.intended.insert(named(Kind::File, &mount.source))),
        _ if changes_access => drop(found.differences.insert(named(Kind::Mount, &mount.source))),
        Some((file, Method::Link)) => {
            let mut permissions = new.mounts.content.permissions_in(file);
            if is_private(&metadata) && !permissions.any(|(_, it)| it.uid.is_none_or(|uid| uid == metadata.uid())) {
                found.differences.insert(named(Kind::Permissions, &mount.source));
            }
            let mut unequal = find_unequal(&mount.source, file);
            // Another mount may cover a file, as one that is rendered from a secret does.
            unequal.retain(|path| {
                let target = mount.destination.join(path.strip_prefix(&mount.source).unwrap_or(path));
                let cover = new.model.source_at(service, &target).and_then(|it| new.mounts.content.source_of(it));
                cover.is_none_or(|(cover, _)| !find_unequal(path, cover).is_empty())
            });
            if unequal.len() > MAX_NAMED_FILES {
                unequal = vec![mount.source.clone()];
            }
            found.differences.extend(unequal.iter().map(|path| named(Kind::File, path)));
            let mut added = find_added(&mount.source, file);
            if added.len() > MAX_NAMED_FILES {
                added = vec![mount.source.clone()];
            }
            found.differences.extend(added.iter().map(|path| named(Kind::Addition, path)));
        }
        None if source.starts_with(&new.mounts.data) || resolve(source) == resolve(&mount.source) => {}
        None => drop(found.differences.insert(named(Kind::Mount, &mount.source))),
    }
    found
}

/// Lists the mounts that a service would gain. Those of its image, and those of what `app.toml` asks for, do not count.
pub(super) fn find_added_mounts(old: &Container, new: &Adapted, launch: &LaunchSpec) -> Vec<Difference> {
    let of_image = &new.images[old.service()]["Config"]["Volumes"];
    let is_intended = |source: &Path| {
        new.mounts.content.source_of(source).is_some_and(|(_, method)| matches!(method, Method::Copy))
            || launch
                .path_in("LONGSHORE_SOCKET")
                .is_some_and(|socket| socket == source || socket.parent() == Some(source))
    };
    let added = new.model.services[old.service()].volumes.iter().filter(|mount| {
        old.mounts.iter().all(|it| it.destination != mount.target.as_path())
            && of_image.get(&mount.target.0).is_none()
            && new.model.path_of(mount).is_none_or(|source| !is_intended(source))
    });
    added.map(|mount| Difference::new(Kind::Addition, &mount.target.0, old.service())).collect()
}

/// Returns the paths below `old` at which only `new` has something. What git needs to keep a directory does not count.
fn find_added(old: &Path, new: &Path) -> Vec<PathBuf> {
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

fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}
