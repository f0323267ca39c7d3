//! Walks an app's directory and hashes the files to pack.

use super::TEMP_FILE_PREFIX;
use crate::app_toml::APP_TOML;
use crate::manifest::{EMPTY_DIR_MARKER, entry};
use crate::{ArchiveError, Hashing, Limits, link, path};
use longshore_wire::app::{FileEntry, MANIFEST_NAME};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

/// Excluded at every depth, because version history is not part of the app.
const GIT_DIR: &str = ".git";

/// Selects the files of an app's directory that are packed.
pub(super) struct Selection {
    /// The canonical path of the directory.
    pub(super) root: PathBuf,
    /// Paths relative to `root`; empty to include everything.
    pub(super) include: Vec<PathBuf>,
    /// Top-level file names reserved for packing's own output.
    pub(super) reserved: [String; 2],
}

impl Selection {
    pub(super) fn new(dir: &Path, app: &str, include: &[String]) -> Result<Self, ArchiveError> {
        let root = dir.canonicalize().map_err(|error| ArchiveError::io(dir.display(), error))?;
        let include: Vec<PathBuf> = include.iter().map(|path| without_dots(path.as_ref())).collect();
        for path in include.iter().map(|path| dir.join(path)) {
            fs::metadata(&path)
                .map_err(|error| ArchiveError::io(format!("include in {APP_TOML}: {}", path.display()), error))?;
        }
        Ok(Self { root, include, reserved: [MANIFEST_NAME.to_owned(), format!("{app}.tar")] })
    }

    /// Whether `include` selects this path, something below it, or one of its ancestors.
    pub(super) fn includes(&self, path: &Path) -> bool {
        self.include.is_empty()
            || self.include.iter().any(|included| included.starts_with(path) || path.starts_with(included))
    }

    /// Appends the entries under `prefix`, which is empty or ends with `/`, to `files`.
    pub(super) fn collect(
        &self,
        prefix: &str,
        limits: &Limits,
        files: &mut Vec<FileEntry>,
    ) -> Result<(), ArchiveError> {
        let dir = self.root.join(prefix);
        let initial_len = files.len();
        let read_error = |source| ArchiveError::io(dir.display(), source);
        for dir_entry in fs::read_dir(&dir).map_err(read_error)? {
            let dir_entry = dir_entry.map_err(read_error)?;
            let name = dir_entry.file_name();
            let display_path = format!("{prefix}{}", name.display());
            let is_reserved = self.reserved.contains(&display_path)
                || name.as_encoded_bytes().starts_with(TEMP_FILE_PREFIX.as_bytes());
            if name == GIT_DIR || is_reserved || !self.includes(display_path.as_ref()) {
                continue;
            }
            if files.len() as u64 >= limits.max_files {
                return Err(ArchiveError::TooManyFiles(limits.max_files));
            }
            let path_bytes = [prefix.as_bytes(), name.as_encoded_bytes()].concat();
            let archive_path = path::check(&path_bytes)?;
            match dir_entry.file_type().map_err(read_error)? {
                kind if kind.is_dir() => self.collect(&format!("{archive_path}/"), limits, files)?,
                kind if kind.is_file() => files.push(file_entry(&dir_entry.path(), archive_path)?),
                kind if kind.is_symlink() => files.push(self.link_entry(archive_path)?),
                kind => {
                    return Err(ArchiveError::SpecialFile { path: display_path, kind: describe_special_file(kind) });
                }
            }
        }
        if files.len() == initial_len && !prefix.is_empty() {
            files.push(entry(&format!("{prefix}{EMPTY_DIR_MARKER}"), b""));
        }
        Ok(())
    }

    /// Returns the entry for a link. A target that archives do not allow is rewritten as a relative path to the same
    /// file, if that file is inside the app.
    fn link_entry(&self, archive_path: &str) -> Result<FileEntry, ArchiveError> {
        let path = self.root.join(archive_path);
        let original_target = fs::read_link(&path).map_err(|source| ArchiveError::io(path.display(), source))?;
        let validate_target = |target: PathBuf| {
            let target = if target.as_os_str().is_empty() { "." } else { target.to_str()? };
            link::destination(archive_path, target).map(|_| target.to_owned())
        };
        let from_root = || {
            let up: PathBuf = path::parents(archive_path).map(|_| "..").collect();
            validate_target(without_dots(&up.join(path.canonicalize().ok()?.strip_prefix(&self.root).ok()?)))
        };
        let outside = || ArchiveError::LinkOutside {
            path: archive_path.to_owned(),
            target: original_target.display().to_string(),
        };
        let target = validate_target(without_dots(&original_target)).or_else(from_root).ok_or_else(outside)?;
        Ok(FileEntry { link: Some(target.clone()), ..entry(archive_path, target.as_bytes()) })
    }
}

/// Removes the `.` components of a path.
fn without_dots(path: &Path) -> PathBuf {
    path.components().filter(|part| *part != Component::CurDir).collect()
}

fn describe_special_file(kind: fs::FileType) -> &'static str {
    match kind {
        kind if kind.is_fifo() => "a pipe",
        kind if kind.is_socket() => "a socket",
        kind if kind.is_block_device() => "a block device",
        _ => "a character device",
    }
}

fn file_entry(path: &Path, archive_path: &str) -> Result<FileEntry, ArchiveError> {
    let read_error = |source| ArchiveError::io(path.display(), source);
    let file = File::open(path).map_err(read_error)?;
    let executable = file.metadata().map_err(read_error)?.permissions().mode() & 0o111 != 0;
    let mut reader = Hashing::new(file);
    io::copy(&mut reader, &mut io::sink()).map_err(read_error)?;
    let (sha256, size) = reader.finish();
    Ok(FileEntry { path: archive_path.to_owned(), size, sha256, executable, link: None })
}
