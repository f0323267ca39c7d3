//! Packs a directory that its app may be changing. Each name is opened relative to its parent's descriptor, so
//! replacing a directory with a link cannot redirect the walk.

use super::extents::Extents;
use super::{TarError, check_space};
use crate::Hashing;
use longshore_wire::Digest;
use longshore_wire::data_transfer::PackedTar;
use rustix::fs::{Access, Dir, Mode, OFlags, access, openat, readlinkat};
use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, ErrorKind, Read as _, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Component, Path, PathBuf};
use tar::{Builder, EntryType, Header};

/// A longer path could not be unpacked again. This also bounds the recursion.
const MAX_PATH_BYTES: usize = 4000;
/// Bounds [`PackedTar::linked_data`].
const MAX_LINKED_PATHS: usize = 10;

/// The options of [`pack`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Packing<'a> {
    /// For the global header.
    pub comment: Option<&'a str>,
    /// Whether to record the numeric owners, which mean the same in a container on any machine.
    pub keep_owners: bool,
    /// Whether to read the directory again, for [`PackedTar::is_verified`].
    pub verify: bool,
}

/// Writes `dir` to `out` as a GNU tar, compressed with Zstandard, and syncs it. Sockets and devices are omitted. An
/// unchanged directory yields the same bytes, so that a later export can continue the download of an earlier one.
///
/// # Errors
/// Fails if a file cannot be read, or the disk is nearly full.
pub fn pack(dir: &Path, packing: Packing, out: &File) -> Result<PackedTar, TarError> {
    let mut encoder = zstd::Encoder::new(Hashing::new(SpaceChecked(out)), 0).map_err(root_error)?;
    let (content, found) = walk(dir, packing, &mut encoder)?;
    let (digest, size) = encoder.finish().map_err(root_error)?.finish();
    // If two walks agree, the tar shows the moment between them. The content must be compared too, because a write
    // to a mapped file need not change its times.
    let mut is_verified = false;
    if packing.verify && found.changed_files == 0 {
        let (later_content, later) = walk(dir, packing, io::sink())?;
        is_verified =
            (later_content, later.ctimes.finish(), later.changed_files) == (content, found.ctimes.finish(), 0);
    }
    out.sync_all().map_err(root_error)?;
    let Findings { changed_files, external_links, linked_data, .. } = found;
    Ok(PackedTar { size, digest, changed_files, external_links, linked_data, is_verified })
}

/// Writes `dir` to `out` as a plain tar, and returns the digest of that.
fn walk(dir: &Path, packing: Packing, out: impl Write) -> Result<(Digest, Findings), TarError> {
    let mut packer = Packer {
        tar: Builder::new(Hashing::new(out)),
        dir,
        keep_owners: packing.keep_owners,
        first_paths: HashMap::new(),
        found: Findings::default(),
    };
    if let Some(comment) = packing.comment {
        super::comment::append(&mut packer.tar, comment).map_err(root_error)?;
    }
    packer.append_tree(&File::open(dir).map_err(root_error)?, Path::new("."))?;
    Ok((packer.tar.into_inner().map_err(root_error)?.finish().0, packer.found))
}

fn root_error(error: io::Error) -> TarError {
    TarError::io("pack", Path::new("."), error)
}

/// What a walk has seen beside the content.
#[derive(Default)]
struct Findings {
    /// Of all entries. They reveal a file that was changed, and changed back.
    ctimes: DefaultHasher,
    changed_files: u64,
    external_links: u64,
    linked_data: Vec<String>,
}

struct Packer<'a, W: Write> {
    tar: Builder<W>,
    dir: &'a Path,
    keep_owners: bool,
    /// Where each file with several hard links was stored, by device, inode and modification time. The time tells a
    /// reused inode apart.
    first_paths: HashMap<(u64, u64, i64, i64), PathBuf>,
    found: Findings,
}

impl<W: Write> Packer<'_, W> {
    fn append_tree(&mut self, dir: &File, path: &Path) -> Result<(), TarError> {
        for name in self.append_dir(dir, path).map_err(|error| TarError::io("pack", path, error))? {
            let path = path.join(&name);
            match self.append_child(dir, &name, &path) {
                Ok(Some(subdir)) => self.append_tree(&subdir, &path)?,
                Ok(None) => {}
                // If the directory is a file system of its own, this belongs to fsck and not to the app.
                Err(error) if error.kind() == ErrorKind::PermissionDenied && path == Path::new("./lost+found") => {}
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                    let advice = format!("{error}; make it readable for the task's user, or move it aside");
                    return Err(TarError::io("pack", &path, io::Error::new(error.kind(), advice)));
                }
                Err(error) => return Err(TarError::io("pack", &path, error)),
            }
        }
        Ok(())
    }

    /// Appends a directory's own entry, and returns the sorted names in it.
    fn append_dir(&mut self, dir: &File, path: &Path) -> io::Result<Vec<OsString>> {
        self.tar.append_data(&mut new_header(&dir.metadata()?, self.keep_owners), path.join(""), io::empty())?;
        let mut names = Vec::new();
        for entry in Dir::new(dir.try_clone()?)? {
            names.push(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned());
        }
        names.retain(|name| name != "." && name != "..");
        names.sort();
        Ok(names)
    }

    /// Appends one member of `parent`. A directory is returned instead.
    fn append_child(&mut self, parent: &File, name: &OsStr, path: &Path) -> io::Result<Option<File>> {
        if path.as_os_str().len() > MAX_PATH_BYTES {
            return Err(rustix::io::Errno::NAMETOOLONG.into());
        }
        let file = match open_child(parent, name) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.found.changed_files += 1;
                return Ok(None);
            }
            file => file?,
        };
        let metadata = file.metadata()?;
        (metadata.ctime(), metadata.ctime_nsec()).hash(&mut self.found.ctimes);
        if metadata.is_dir() {
            return Ok(Some(file));
        }
        if metadata.is_file() {
            self.append_file(&file, &metadata, path)?;
        } else if metadata.is_symlink() {
            let target = readlinkat(&file, "", Vec::new())?;
            let target = Path::new(OsStr::from_bytes(target.as_bytes()));
            if is_external(path, target) {
                self.found.external_links += 1;
                // A container's links mean nothing outside it.
                if !self.keep_owners && self.found.linked_data.len() < MAX_LINKED_PATHS {
                    self.found.linked_data.extend(find_linked_data(self.dir, path));
                }
            }
            self.append_link(new_header(&metadata, self.keep_owners), path, target)?;
        } else if metadata.file_type().is_fifo() {
            self.tar.append_data(&mut new_header(&metadata, self.keep_owners), path, io::empty())?;
        }
        Ok(None)
    }

    fn append_file(&mut self, file: &File, metadata: &Metadata, path: &Path) -> io::Result<()> {
        let mut header = new_header(metadata, self.keep_owners);
        if metadata.nlink() > 1 {
            let key = (metadata.dev(), metadata.ino(), metadata.mtime(), metadata.mtime_nsec());
            if let Some(first_path) = self.first_paths.get(&key).cloned() {
                header.set_entry_type(EntryType::Link);
                header.set_size(0);
                return self.append_link(header, path, &first_path);
            }
            self.first_paths.insert(key, path.strip_prefix(".").unwrap_or(path).to_owned());
        }
        let extents = Extents::of(file, metadata);
        let sparse_map = extents.describe(&mut header);
        self.tar.append_data(&mut header, path, sparse_map.chain(extents))?;
        let after = file.metadata()?;
        self.found.changed_files +=
            u64::from(after.len() != metadata.len() || after.modified()? != metadata.modified()?);
        Ok(())
    }

    fn append_link(&mut self, mut header: Header, path: &Path, target: &Path) -> io::Result<()> {
        // `Builder::append_link` would normalize a short target.
        match header.set_link_name_literal(target.as_os_str().as_bytes()) {
            Ok(()) => self.tar.append_data(&mut header, path, io::empty()),
            Err(_) => self.tar.append_link(&mut header, path, target),
        }
    }
}

/// Opens a file or directory for reading, and anything else only for its metadata.
fn open_child(parent: &File, name: &OsStr) -> io::Result<File> {
    let open = |flags| openat(parent, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).map(File::from);
    let handle = open(OFlags::PATH)?;
    let metadata = handle.metadata()?;
    if !metadata.is_file() && !metadata.is_dir() {
        return Ok(handle);
    }
    // If a FIFO has just replaced the file, a blocking open would wait for its writer.
    Ok(open(OFlags::RDONLY | OFlags::NONBLOCK)?)
}

/// Returns a file's header. The id of an app's own user means nothing on another machine.
fn new_header(metadata: &Metadata, keep_owner: bool) -> Header {
    let mut header = Header::new_gnu();
    header.set_metadata(metadata);
    if !keep_owner {
        header.set_uid(0);
        header.set_gid(0);
    }
    header.set_mtime(metadata.mtime().try_into().unwrap_or(0));
    // Unpacked by root, a setuid file would otherwise run as root.
    header.set_mode(metadata.mode() & if metadata.is_dir() { 0o3777 } else { 0o777 });
    header
}

/// Whether the target of the link at `path` is absolute, or starts above the packed directory.
fn is_external(path: &Path, target: &Path) -> bool {
    let depth = path.components().filter(|part| matches!(part, Component::Normal(_))).count();
    target.is_absolute() || target.components().take_while(|part| *part == Component::ParentDir).count() >= depth
}

/// Returns the target of the link at `path`, if it is outside `dir`, writable for this process, and not a program.
fn find_linked_data(dir: &Path, path: &Path) -> Option<String> {
    let target = dir.join(path).canonicalize().ok()?;
    let metadata = target.metadata().ok()?;
    let is_data = metadata.is_dir() || (metadata.is_file() && metadata.mode() & 0o111 == 0);
    let is_outside = !target.starts_with(dir.canonicalize().ok()?);
    (is_data && is_outside && access(&target, Access::WRITE_OK).is_ok()).then(|| target.display().to_string())
}

/// A file whose writes fail before the disk is full.
struct SpaceChecked<'a>(&'a File);

impl Write for SpaceChecked<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        check_space(self.0, bytes.len() as u64)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
