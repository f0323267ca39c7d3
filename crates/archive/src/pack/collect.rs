//! Walks an app's directory and hashes the files to pack.

use super::private::Sample;
use super::screen::Screen;
use super::{Meter, PackPhase, PackProgress, TEMP_FILE_PREFIX, largest};
use crate::app_toml::{APP_TOML, AppToml};
use crate::manifest::{EMPTY_DIR_MARKER, entry};
use crate::{ArchiveError, Limits, link, manifest, path};
use longshore_wire::app::{FileEntry, MANIFEST_NAME};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

/// Listing stops at this multiple of the file limit. That finds the largest directories, and stays quick even for a
/// home directory that is packed by mistake.
const LISTING_LIMIT_FACTOR: u64 = 5;
/// How deep directories may be nested. Packing and workers walk them recursively.
pub(super) const MAX_DEPTH: usize = 100;
/// The file that marks the root of a Python virtual environment.
const VENV_CONFIG: &str = "pyvenv.cfg";

/// Whether a directory entry belongs to git or to macOS's Finder. It is no part of an app, at any depth.
pub fn is_metadata(name: &OsStr) -> bool {
    name == ".git" || name == ".DS_Store" || name.as_encoded_bytes().starts_with(b"._")
}

/// An entry that was found in the app's directory, and has not been read yet.
struct Listed {
    /// The path in the archive.
    path: String,
    kind: Kind,
}

/// What a listed entry becomes in the archive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    File,
    Link,
    /// The placeholder for an empty directory, or for a mounted file that is excluded.
    Empty,
}

/// Selects the files of an app's directory that are packed.
pub(super) struct Selection {
    /// The canonical path of the directory.
    pub(super) root: PathBuf,
    /// Paths relative to `root`; empty to include everything.
    include: Vec<PathBuf>,
    exclude: Vec<PathBuf>,
    /// Top-level file names reserved for packing's own output.
    reserved: [String; 2],
}

impl Selection {
    pub(super) fn new(dir: &Path, name: &str, app: &AppToml) -> Result<Self, ArchiveError> {
        let root = dir.canonicalize().map_err(|error| ArchiveError::io(dir.display(), error))?;
        let [include, exclude] =
            [&app.include, &app.exclude].map(|paths| Vec::from_iter(paths.iter().map(|it| without_dots(it.as_ref()))));
        let is_outside = |path: &&PathBuf| !path.components().all(|part| matches!(part, Component::Normal(_)));
        if let Some(path) = include.iter().chain(&exclude).find(is_outside) {
            return Err(ArchiveError::Refused(format!(
                "'{}' in {APP_TOML} is outside the app; write a path relative to the app's directory, without '..'",
                path.display()
            )));
        }
        // An excluded path need not exist, so a pattern would silently match nothing.
        if let Some(path) = app.exclude.iter().find(|path| path.contains(['*', '?', '\\'])) {
            let reason = "write each path in full, with '/' and without wildcards";
            return Err(ArchiveError::Refused(format!("cannot exclude '{path}'; {reason}")));
        }
        for path in include.iter().map(|path| dir.join(path)) {
            fs::metadata(&path)
                .map_err(|error| ArchiveError::io(format!("include in {APP_TOML}: {}", path.display()), error))?;
        }
        let selection = Self { root, include, exclude, reserved: [MANIFEST_NAME.to_owned(), format!("{name}.tar")] };
        selection.reserved.iter().try_for_each(|name| selection.check_reserved(name))?;
        Ok(selection)
    }

    /// Fails if a file that is not packing's own output has this reserved name.
    fn check_reserved(&self, name: &str) -> Result<(), ArchiveError> {
        let limits = Limits::default();
        let head = super::warnings::read_head(&self.root.join(name), limits.max_manifest_bytes);
        let is_output =
            head.is_empty() || head.starts_with(MANIFEST_NAME.as_bytes()) || manifest::parse(&head, &limits).is_ok();
        if is_output || !self.includes(name.as_ref()) {
            return Ok(());
        }
        Err(ArchiveError::Refused(format!(
            "'{name}' cannot be packed, because Longshore reserves that name; rename the file, move it into a \
             subdirectory, or list it in `exclude` in {APP_TOML}"
        )))
    }

    /// Whether `include` selects this path, something below it, or one of its ancestors, and `exclude` does not.
    pub(super) fn includes(&self, path: &Path) -> bool {
        let selects = |included: &PathBuf| included.starts_with(path) || path.starts_with(included);
        (self.include.is_empty() || self.include.iter().any(selects)) && !self.excludes(path)
    }

    pub(super) fn excludes(&self, path: &Path) -> bool {
        self.exclude.iter().any(|excluded| path.starts_with(excluded))
    }

    /// Returns the manifest entries of the selected files, in no particular order. Checks the limits before it reads any
    /// file.
    pub(super) fn collect(
        &self,
        limits: &Limits,
        screen: &mut Screen<'_>,
        on_progress: &mut dyn FnMut(PackProgress),
    ) -> Result<Vec<FileEntry>, ArchiveError> {
        let mut listed = Vec::new();
        let max_listed = limits.max_files.saturating_mul(LISTING_LIMIT_FACTOR);
        self.list("", max_listed, (&mut listed, screen), &mut Meter::new(PackPhase::Listing, 0, on_progress))?;
        if listed.len() as u64 > limits.max_files {
            let at_least = if listed.len() as u64 >= max_listed { "at least " } else { "" };
            return Err(ArchiveError::AppTooLarge {
                problem: format!("has {at_least}{} files, but the limit is {}", listed.len(), limits.max_files),
                largest: largest::by_file_count(listed.iter().map(|entry| entry.path.as_str())),
            });
        }
        let mut meter = Meter::new(PackPhase::Hashing, self.total_size(&listed, limits)?, on_progress);
        let mut files = Vec::with_capacity(listed.len());
        for Listed { path, kind } in listed {
            files.push(match kind {
                Kind::File => file_entry(&self.root.join(&path), path, screen, &mut meter)?,
                Kind::Link => self.link_entry(&path)?,
                Kind::Empty => entry(&path, b""),
            });
        }
        Ok(files)
    }

    /// Appends the entries under `prefix`, which is empty or ends with `/`, until `listed` has `max_listed` entries.
    fn list(
        &self,
        prefix: &str,
        max_listed: u64,
        (listed, screen): (&mut Vec<Listed>, &mut Screen<'_>),
        meter: &mut Meter<'_>,
    ) -> Result<(), ArchiveError> {
        if prefix.matches('/').count() > MAX_DEPTH {
            return Err(ArchiveError::Refused(format!(
                "'{prefix:.80}…' is more than {MAX_DEPTH} directories deep; flatten it, or list it in `exclude` in {APP_TOML}"
            )));
        }
        let dir = self.root.join(prefix);
        screen.enter(prefix)?;
        let initial_len = listed.len();
        let read_error = |source| ArchiveError::io(dir.display(), source);
        for dir_entry in fs::read_dir(&dir).map_err(read_error)? {
            if listed.len() as u64 >= max_listed {
                return Ok(());
            }
            let dir_entry = dir_entry.map_err(read_error)?;
            let name = dir_entry.file_name();
            let display_path = format!("{prefix}{}", name.display());
            let is_reserved = self.reserved.contains(&display_path)
                || name.as_encoded_bytes().starts_with(TEMP_FILE_PREFIX.as_bytes());
            let (relative, file_type) = (Path::new(&display_path), dir_entry.file_type().map_err(read_error)?);
            // Docker would create a directory in the place of a missing file.
            if file_type.is_file() && self.excludes(relative) && screen.is_writable_mount(relative) {
                listed.push(Listed { path: display_path, kind: Kind::Empty });
                continue;
            }
            if is_metadata(&name)
                || is_reserved
                || !self.includes(relative)
                || !screen.admits(relative, file_type.is_dir())
            {
                continue;
            }
            path::check(&[prefix.as_bytes(), name.as_encoded_bytes()].concat())?;
            let path = display_path;
            let kind = match file_type {
                kind if kind.is_dir() => {
                    self.list(&format!("{path}/"), max_listed, (listed, screen), meter)?;
                    continue;
                }
                kind if kind.is_file() || (kind.is_symlink() && self.is_venv_interpreter(&path)) => Kind::File,
                kind if kind.is_symlink() => Kind::Link,
                kind => return Err(ArchiveError::SpecialFile { path, kind: describe_special_file(kind) }),
            };
            listed.push(Listed { path, kind });
            meter.add(1);
        }
        if listed.len() == initial_len && !prefix.is_empty() {
            listed.push(Listed { path: format!("{prefix}{EMPTY_DIR_MARKER}"), kind: Kind::Empty });
        }
        Ok(())
    }

    /// Whether a link leads from a Python virtual environment to its interpreter outside the app. Such a link is packed
    /// as a copy of the interpreter, which is what `python -m venv --copies` creates.
    fn is_venv_interpreter(&self, archive_path: &str) -> bool {
        let is_python =
            |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"python"));
        let link = self.root.join(archive_path);
        is_python(&link)
            && link.parent().is_some_and(|dir| dir.ends_with("bin") && dir.with_file_name(VENV_CONFIG).is_file())
            && self.link_entry(archive_path).is_err()
            && link.canonicalize().is_ok_and(|target| is_python(&target) && target.is_file())
    }

    /// Returns the total size of the listed files, if it is within the limits.
    fn total_size(&self, listed: &[Listed], limits: &Limits) -> Result<u64, ArchiveError> {
        let mut sizes = Vec::with_capacity(listed.len());
        for entry in listed.iter().filter(|entry| entry.kind == Kind::File) {
            let path = self.root.join(&entry.path);
            let size = fs::metadata(&path).map_err(|source| ArchiveError::io(path.display(), source))?.len();
            if size > limits.max_file_bytes {
                let what = format!("file '{}'", entry.path);
                return Err(ArchiveError::TooLarge { what, limit: limits.max_file_bytes });
            }
            sizes.push((entry.path.as_str(), size));
        }
        let total = sizes.iter().map(|(_, size)| size).sum();
        if total > limits.max_bytes {
            return Err(too_many_bytes(sizes.into_iter(), limits));
        }
        Ok(total)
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

/// Hashes the file at `path`, and returns its manifest entry.
fn file_entry(
    path: &Path,
    archive_path: String,
    screen: &mut Screen<'_>,
    meter: &mut Meter<'_>,
) -> Result<FileEntry, ArchiveError> {
    let read_error = |source| ArchiveError::io(path.display(), source);
    let file = File::open(path).map_err(read_error)?;
    let sample = Sample::read(archive_path.as_ref(), &file).map_err(read_error)?;
    screen.check(&sample);
    let executable = sample.metadata.permissions().mode() & 0o111 != 0;
    let (sha256, size) = meter
        .copy_hashing(sample.head.as_slice().chain(file), sample.metadata.len(), &mut io::sink())
        .map_err(read_error)?;
    Ok(FileEntry { path: archive_path, size, sha256, executable, link: None })
}

/// Builds the error for an app whose archive would be too large. `files` are paths with their sizes.
pub(super) fn too_many_bytes<'a>(files: impl Iterator<Item = (&'a str, u64)>, limits: &Limits) -> ArchiveError {
    let problem = format!("is larger than {} bytes when packed", limits.max_bytes);
    ArchiveError::AppTooLarge { problem, largest: largest::by_size(files) }
}
