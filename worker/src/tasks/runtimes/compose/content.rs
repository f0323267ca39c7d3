//! Copies of the app's files and of rendered files, at paths that are named after their content.
//!
//! A container that mounts such a path is replaced exactly when that content changes. The copy outlives the version
//! that brought it. All functions that access the disk block.

use crate::budget::list_dir;
use crate::data_dir::create_private_dir;
use crate::tasks::process::launch_spec::LaunchSpec;
use longshore_wire::settings::FilePermissions;
use rustix::fs::{Mode, OFlags};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{PermissionsExt as _, fchown, symlink};
use std::path::{Path, PathBuf};

/// The directory of the copies, inside the task's. Only the worker's user may enter it.
const DIR_NAME: &str = "content";
const TEMP_NAME: &str = "partial";

/// How a file gets into a copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Method {
    /// For files that no container may write.
    Link,
    Copy,
}

/// The copies that one model refers to.
pub(super) struct Content {
    dir: PathBuf,
    salt: String,
    /// The source of each copy.
    copies: BTreeMap<PathBuf, (PathBuf, Method)>,
    /// The flow's `permissions`, by the path of the source.
    permissions: BTreeMap<PathBuf, FilePermissions>,
}

impl Content {
    pub(super) fn new(task_dir: &Path, salt: &str) -> Self {
        Self {
            dir: task_dir.join(DIR_NAME),
            salt: salt.to_owned(),
            copies: BTreeMap::new(),
            permissions: BTreeMap::new(),
        }
    }

    /// A name in `permissions` is that of a rendered file, or a path in the app. After a site's directory, it applies only
    /// to that site, and takes precedence there.
    pub(super) fn with_permissions(
        mut self,
        launch: &LaunchSpec,
        permissions: &BTreeMap<String, FilePermissions>,
        site_dir: Option<&str>,
    ) -> Self {
        let of_app = permissions.iter().map(|(name, it)| (Path::new(name), *it));
        let of_site = of_app.clone().filter_map(|(name, it)| Some((name.strip_prefix(site_dir?).ok()?, it)));
        for dir in launch.path_in("LONGSHORE_CONFIG").into_iter().chain([launch.dir.as_path()]) {
            let named = of_app.clone().chain(of_site.clone());
            self.permissions.extend(named.filter_map(|(name, it)| Some((dir.join(name).canonicalize().ok()?, it))));
        }
        self
    }

    /// Iterates over the `permissions` at or below a canonical path, each with its path relative to that.
    pub(super) fn permissions_in(&self, dir: &Path) -> impl Iterator<Item = (&Path, FilePermissions)> {
        self.permissions.iter().filter_map(move |(file, it)| Some((file.strip_prefix(dir).ok()?, *it)))
    }

    pub(super) fn source_of(&self, copy: &Path) -> Option<&(PathBuf, Method)> {
        self.copies.get(copy)
    }

    /// Returns the path at which [`Content::create`] will provide a file or directory.
    pub(super) fn add(&mut self, source: &Path, method: Method) -> io::Result<PathBuf> {
        let mut hasher = Sha256::new_with_prefix(&self.salt).chain_update([method as u8]);
        hash_tree(source, &mut hasher)?;
        for (file, FilePermissions { mode, uid, gid }) in self.permissions_in(source) {
            hasher.update(format!("{file:?} {mode:?} {uid:?} {gid:?}"));
        }
        let copy = self.dir.join(to_name(hasher));
        self.copies.insert(copy.clone(), (source.to_owned(), method));
        Ok(copy)
    }

    /// Whether a path is that of a copy, which may not have been created yet.
    pub(super) fn holds(&self, path: &Path) -> bool {
        path.starts_with(&self.dir)
    }

    pub(super) fn hash_text(&self, text: &str) -> String {
        to_name(Sha256::new_with_prefix(&self.salt).chain_update(text))
    }

    /// Creates the copies that do not exist yet. They are durable, because the engine mounts them at boot.
    pub(super) fn create(&self) -> io::Result<()> {
        let temp = self.dir.join(TEMP_NAME);
        for (copy, (source, method)) in self.copies.iter().filter(|(copy, _)| !copy.exists()) {
            create_private_dir(&self.dir)?;
            longshore_archive::remove(&temp)?;
            copy_tree(source, &temp, *method, &self.permissions)?;
            fs::rename(&temp, copy)?;
            File::open(&self.dir)?.sync_all()?;
        }
        Ok(())
    }

    /// Removes the copies that neither this model nor a container uses. They may hold old secrets.
    pub(super) fn remove_unused(&self, mounted: &[&Path]) -> io::Result<()> {
        let is_used = |copy: &PathBuf| self.copies.contains_key(copy) || mounted.contains(&copy.as_path());
        list_dir(&self.dir).filter(|copy| !is_used(copy)).try_for_each(|copy| longshore_archive::remove(&copy))
    }
}

/// Follows no link, because a container may have put one in the file's place.
pub(super) fn set_permissions(path: &Path, FilePermissions { mode, uid, gid }: FilePermissions) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    if let Some(mode) = mode {
        file.set_permissions(Permissions::from_mode(mode & 0o777))?;
    }
    fchown(&file, uid, gid)?;
    file.sync_all()
}

fn to_name(hasher: Sha256) -> String {
    hasher.finalize().iter().take(12).map(|byte| format!("{byte:02x}")).collect()
}

fn hash_tree(path: &Path, hasher: &mut Sha256) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    if metadata.is_symlink() {
        hasher.update(format!("link {:?}", fs::read_link(path)?));
    } else if metadata.is_dir() {
        let mut names = fs::read_dir(path)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        names.sort();
        hasher.update(format!("directory {names:?}"));
        names.iter().try_for_each(|name| hash_tree(&path.join(name), hasher))?;
    } else {
        hasher.update(format!("file {} {};", metadata.permissions().mode() & 0o100, metadata.len()));
        let (mut file, mut buffer) = (File::open(path)?, vec![0; 64 * 1024]);
        while let count @ 1.. = file.read(&mut buffer)? {
            hasher.update(&buffer[..count]);
        }
    }
    Ok(())
}

fn copy_tree(
    source: &Path,
    target: &Path,
    method: Method,
    permissions: &BTreeMap<PathBuf, FilePermissions>,
) -> io::Result<()> {
    let metadata = source.symlink_metadata()?;
    if metadata.is_symlink() {
        return symlink(fs::read_link(source)?, target);
    }
    if metadata.is_dir() {
        fs::create_dir(target)?;
        fs::set_permissions(target, Permissions::from_mode(0o755))?;
        for entry in fs::read_dir(source)? {
            let name = entry?.file_name();
            copy_tree(&source.join(&name), &target.join(&name), method, permissions)?;
        }
    } else if let Some(permissions) = permissions.get(source) {
        fs::copy(source, target)?;
        return set_permissions(target, *permissions);
    } else if method == Method::Link && fs::hard_link(source, target).is_ok() {
        return Ok(());
    } else {
        fs::copy(source, target)?;
    }
    File::open(target)?.sync_all()
}
