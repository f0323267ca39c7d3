//! Finds and hashes what belongs into an archive.

use super::UNFINISHED;
use crate::app_toml::APP_TOML;
use crate::manifest::{EMPTY_MARKER, entry};
use crate::{ArchiveError, Hashing, Limits, link, path};
use longshore_wire::app::{FileEntry, MANIFEST_NAME};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

/// Left out at every depth: the history of the source is not part of the app.
const LEFT_OUT: &str = ".git";

/// What is packed of an app's directory.
pub(super) struct Selection {
    /// The directory, with links resolved.
    pub(super) root: PathBuf,
    /// Relative to it; empty for everything.
    pub(super) include: Vec<PathBuf>,
    /// Names at the top that packing itself writes.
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

    pub(super) fn includes(&self, path: &Path) -> bool {
        self.include.is_empty() || self.include.iter().any(|named| named.starts_with(path) || path.starts_with(named))
    }

    /// Adds what is below `prefix`, which is empty or ends with `/`.
    pub(super) fn collect(
        &self,
        prefix: &str,
        limits: &Limits,
        files: &mut Vec<FileEntry>,
    ) -> Result<(), ArchiveError> {
        let (dir, before) = (self.root.join(prefix), files.len());
        let unreadable = |source| ArchiveError::io(dir.display(), source);
        for found in fs::read_dir(&dir).map_err(unreadable)? {
            let found = found.map_err(unreadable)?;
            let name = found.file_name();
            let shown = format!("{prefix}{}", name.display());
            let is_own = self.reserved.contains(&shown) || name.as_encoded_bytes().starts_with(UNFINISHED.as_bytes());
            if name == LEFT_OUT || is_own || !self.includes(shown.as_ref()) {
                continue;
            }
            if files.len() as u64 >= limits.max_files {
                return Err(ArchiveError::TooManyFiles(limits.max_files));
            }
            let inside = [prefix.as_bytes(), name.as_encoded_bytes()].concat();
            let inside = path::check(&inside)?;
            match found.file_type().map_err(unreadable)? {
                kind if kind.is_dir() => self.collect(&format!("{inside}/"), limits, files)?,
                kind if kind.is_file() => files.push(hash(&found.path(), inside)?),
                kind if kind.is_symlink() => files.push(self.link(inside)?),
                kind => return Err(ArchiveError::SpecialFile { path: shown, kind: special(kind) }),
            }
        }
        if files.len() == before && !prefix.is_empty() {
            files.push(entry(&format!("{prefix}{EMPTY_MARKER}"), b""));
        }
        Ok(())
    }

    /// Keeps the link's target if an archive allows it, and otherwise looks for an allowed way to the same file.
    fn link(&self, inside: &str) -> Result<FileEntry, ArchiveError> {
        let path = self.root.join(inside);
        let written = fs::read_link(&path).map_err(|source| ArchiveError::io(path.display(), source))?;
        let allowed = |target: PathBuf| {
            let target = if target.as_os_str().is_empty() { "." } else { target.to_str()? };
            link::destination(inside, target).map(|_| target.to_owned())
        };
        let from_root = || {
            let up: PathBuf = path::parents(inside).map(|_| "..").collect();
            allowed(without_dots(&up.join(path.canonicalize().ok()?.strip_prefix(&self.root).ok()?)))
        };
        let outside = || ArchiveError::LinkOutside { path: inside.to_owned(), target: written.display().to_string() };
        let target = allowed(without_dots(&written)).or_else(from_root).ok_or_else(outside)?;
        Ok(FileEntry { link: Some(target.clone()), ..entry(inside, target.as_bytes()) })
    }
}

fn without_dots(path: &Path) -> PathBuf {
    path.components().filter(|part| *part != Component::CurDir).collect()
}

fn special(kind: fs::FileType) -> &'static str {
    match kind {
        kind if kind.is_fifo() => "a pipe",
        kind if kind.is_socket() => "a socket",
        kind if kind.is_block_device() => "a block device",
        _ => "a character device",
    }
}

fn hash(path: &Path, inside: &str) -> Result<FileEntry, ArchiveError> {
    let unreadable = |source| ArchiveError::io(path.display(), source);
    let file = File::open(path).map_err(unreadable)?;
    let executable = file.metadata().map_err(unreadable)?.permissions().mode() & 0o111 != 0;
    let mut reader = Hashing::new(file);
    io::copy(&mut reader, &mut io::sink()).map_err(unreadable)?;
    let (sha256, size) = reader.finish();
    Ok(FileEntry { path: inside.to_owned(), size, sha256, executable, link: None })
}
