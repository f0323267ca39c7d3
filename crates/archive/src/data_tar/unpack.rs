//! Unpacks a tar into a directory that nothing else writes to.
//!
//! Every ancestor of an entry must be a real directory, and a directory is never replaced. No path therefore leads
//! through a link, even to a place inside the directory.

use super::read::{Entry, Kind, Origin, for_each_entry, read_error};
use super::sparse::SparseMap;
use super::{TarError, check_space};
use rustix::fs::{AtFlags, CWD, Mode, Timespec, Timestamps, mkfifoat, utimensat};
use std::collections::BTreeMap;
use std::error::Error as _;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

/// Unpacks a plain or compressed tar into the empty directory `root`, whose own mode stays. Files keep their mode,
/// without setuid and setgid, and their modification time. Nothing is synced.
/// Returns the tar's comment.
///
/// # Errors
/// Fails if the tar is invalid or the disk is nearly full. The caller then removes `root`.
pub fn unpack(input: impl Read, root: &Path) -> Result<Option<String>, TarError> {
    unpack_tree(input, root, false)
}

/// Like [`unpack`], and gives each entry its numeric owner, which needs root.
///
/// # Errors
/// As [`unpack`].
pub fn unpack_with_owners(input: impl Read, root: &Path) -> Result<Option<String>, TarError> {
    unpack_tree(input, root, true)
}

fn unpack_tree(input: impl Read, root: &Path, keep_owners: bool) -> Result<Option<String>, TarError> {
    let disk = File::open(root).map_err(|error| TarError::io("open", root, error))?;
    let mut unpacker = Unpacker { root, disk, dirs: BTreeMap::new() };
    let Origin { comment, .. } = for_each_entry(input, |path, kind, modified, entry| {
        unpacker.add(path, kind, modified, entry)?;
        if keep_owners {
            set_owner(&root.join(path), entry.header()).map_err(|error| TarError::io("unpack", path, error))?;
        }
        Ok(())
    })?;
    // Children come first, because a parent's mode may deny access to them.
    for (path, attributes) in unpacker.dirs.iter().rev() {
        if let Some(attributes) = attributes {
            attributes.apply(&root.join(path)).map_err(|error| TarError::io("unpack", path, error))?;
        }
    }
    Ok(comment)
}

fn set_owner(path: &Path, header: &tar::Header) -> io::Result<()> {
    let id = |id: u64| u32::try_from(id).map(Some).map_err(|_| io::Error::other("its owner's id is out of range"));
    std::os::unix::fs::lchown(path, id(header.uid()?)?, id(header.gid()?)?)
}

struct Unpacker<'a> {
    root: &'a Path,
    disk: File,
    /// The directories created so far. One without an entry of its own has no attributes, and stays private.
    dirs: BTreeMap<PathBuf, Option<DirAttributes>>,
}

struct DirAttributes {
    mode: u32,
    modified: Timespec,
}

impl DirAttributes {
    fn apply(&self, path: &Path) -> io::Result<()> {
        set_modified(path, self.modified)?;
        fs::set_permissions(path, Permissions::from_mode(self.mode & 0o3777))
    }
}

impl Unpacker<'_> {
    fn add(&mut self, path: &Path, kind: Kind, modified: Timespec, entry: &mut Entry<'_, '_>) -> Result<(), TarError> {
        let mode = entry.header().mode().map_err(read_error)?;
        let destination = self.root.join(path);
        let result = match kind {
            Kind::Dir => {
                self.create_dirs(path)?;
                self.dirs.insert(path.to_owned(), Some(DirAttributes { mode, modified }));
                return Ok(());
            }
            Kind::File(bytes) => {
                self.vacate(path)?;
                check_space(&self.disk, bytes).and_then(|()| unpack_entry(entry, &destination))
            }
            Kind::Sparse(map) => {
                self.vacate(path)?;
                check_space(&self.disk, map.data_bytes).and_then(|()| unpack_sparse(&map, entry, &destination, mode))
            }
            Kind::Symlink(target) => {
                self.vacate(path)?;
                symlink(target, &destination)
            }
            Kind::HardLink(target) if !self.has_file(&target) => {
                return Err(TarError::invalid_entry(path, "is a hard link to a file that the tar does not contain"));
            }
            // GNU tar stores a file that it is given twice as a link to itself.
            Kind::HardLink(target) if target == path => return Ok(()),
            Kind::HardLink(target) => {
                self.vacate(path)?;
                // The link shares its time with the file.
                let linked = fs::hard_link(self.root.join(target), destination);
                return linked.map_err(|error| TarError::io("unpack", path, error));
            }
            Kind::Fifo => {
                self.vacate(path)?;
                let created = mkfifoat(CWD, &destination, Mode::RUSR).map_err(io::Error::from);
                created.and_then(|()| fs::set_permissions(&destination, Permissions::from_mode(mode & 0o777)))
            }
        };
        result.and_then(|()| set_modified(&destination, modified)).map_err(|error| TarError::io("unpack", path, error))
    }

    fn is_dir(&self, path: &Path) -> bool {
        path.as_os_str().is_empty() || self.dirs.contains_key(path)
    }

    fn has_file(&self, path: &Path) -> bool {
        path.parent().is_some_and(|parent| self.is_dir(parent))
            && self.root.join(path).symlink_metadata().is_ok_and(|metadata| !metadata.is_dir())
    }

    fn create_dirs(&mut self, path: &Path) -> Result<(), TarError> {
        let missing: Vec<&Path> = path.ancestors().take_while(|dir| !self.is_dir(dir)).collect();
        for dir in missing.into_iter().rev() {
            DirBuilder::new().mode(0o700).create(self.root.join(dir)).map_err(|error| match error.kind() {
                ErrorKind::AlreadyExists => {
                    TarError::invalid_entry(dir, "is a link or a file, but a later entry uses it as a directory")
                }
                _ => TarError::io("unpack", dir, error),
            })?;
            self.dirs.insert(dir.to_owned(), None);
        }
        Ok(())
    }

    /// Creates the parents of `path`, and removes an earlier entry of that name, as `tar -r` produces.
    fn vacate(&mut self, path: &Path) -> Result<(), TarError> {
        if self.is_dir(path) {
            return Err(TarError::invalid_entry(path, "would replace a directory"));
        }
        if let Some(parent) = path.parent() {
            self.create_dirs(parent)?;
        }
        match fs::remove_file(self.root.join(path)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(TarError::io("unpack", path, error)),
            _ => Ok(()),
        }
    }
}

fn set_modified(path: &Path, time: Timespec) -> io::Result<()> {
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn unpack_sparse(map: &SparseMap, content: &mut dyn Read, destination: &Path, mode: u32) -> io::Result<()> {
    let file = File::create_new(destination)?;
    map.write(content, &file)?;
    file.set_permissions(Permissions::from_mode(mode & 0o777))
}

fn unpack_entry(entry: &mut Entry<'_, '_>, destination: &Path) -> io::Result<()> {
    entry.set_preserve_mtime(false);
    // The `tar` crate's own message omits the cause.
    entry.unpack(destination).map(drop).map_err(|error| match error.source() {
        Some(cause) => io::Error::new(error.kind(), cause.to_string()),
        None => error,
    })
}
