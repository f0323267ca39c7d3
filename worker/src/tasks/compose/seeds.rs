//! Fills the writable copy of an app's directory once, and notices when a later version would fill it differently.

use super::mounts::{BINDS_DIR, create_dirs};
use longshore_archive::layout::is_empty_marker;
use longshore_archive::{Limits, compose, parse_manifest};
use longshore_util::atomic_file;
use longshore_wire::Digest;
use longshore_wire::app::{FileEntry, MANIFEST_NAME};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

/// The file in a data directory that holds its [`Record`].
const RECORD_FILE: &str = "longshore-compose.json";
/// Where a file in the data directory is written before it gets its name.
const TEMP_FILE: &str = "longshore-compose.tmp";

/// Whether a project has run on a data directory. An app's own user cannot create a file of the worker's. Blocks.
pub(in crate::tasks) fn holds_project(data: &Path) -> bool {
    let worker = rustix::process::geteuid().as_raw();
    data.join(RECORD_FILE).symlink_metadata().is_ok_and(|record| record.is_file() && record.uid() == worker)
}

/// Who must be able to write to a seeded directory. On the author's machine that often works only by a matching uid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writer {
    Id(u32, u32),
    /// Several users, or one whose uid only the image knows. The data directory itself stays private.
    Anyone,
}

impl Writer {
    pub(super) const ROOT: Self = Self::Id(0, 0);

    /// Converts the `USER[:GROUP]` of a service or image.
    pub(super) fn parse(user: &str) -> Self {
        let (user, group) = user.split_once(':').unwrap_or((user, "0"));
        match user.parse() {
            _ if matches!(user, "" | "root" | "0") => Self::ROOT,
            Ok(uid) => Self::Id(uid, group.parse().unwrap_or(0)),
            Err(_) => Self::Anyone,
        }
    }

    pub(super) fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::ROOT, writer) | (writer, Self::ROOT) => writer,
            _ if self == other => self,
            _ => Self::Anyone,
        }
    }

    /// Lets this writer change a file or directory that was just created.
    pub(super) fn grant(self, path: &Path) -> io::Result<()> {
        match self {
            Self::ROOT => Ok(()),
            Self::Id(uid, gid) if rustix::process::geteuid().is_root() => lchown(path, Some(uid), Some(gid)),
            _ => fs::set_permissions(path, Permissions::from_mode(path.metadata()?.mode() | 0o222)),
        }
    }
}

/// What a data directory was seeded with. Paths are relative to the app.
#[derive(Default, Clone, PartialEq, Serialize, Deserialize)]
struct Record {
    dirs: BTreeSet<PathBuf>,
    files: BTreeMap<PathBuf, Digest>,
}

/// The seeds of one version, and the record of earlier ones. Errors are messages for users.
pub(super) struct Seeds<'a> {
    app: &'a Path,
    data: &'a Path,
    writable: &'a BTreeMap<PathBuf, Writer>,
    /// The app's files in the writable directories.
    files: Vec<FileEntry>,
    record: Option<Record>,
}

impl<'a> Seeds<'a> {
    pub(super) fn read(app: &'a Path, data: &'a Path, writable: &'a BTreeMap<PathBuf, Writer>) -> Result<Self, String> {
        let mut files = Vec::new();
        if !writable.is_empty() {
            let json = fs::read(app.join(MANIFEST_NAME)).map_err(|error| format!("cannot read the app: {error}"))?;
            files = parse_manifest(&json, &Limits::default()).map_err(|error| error.to_string())?.files;
            files.retain(|file| {
                !file.path.starts_with(compose::BUILT_IMAGES_DIR)
                    && writable.keys().any(|dir| Path::new(&file.path).starts_with(dir))
            });
        }
        let path = data.join(RECORD_FILE);
        let read = || -> io::Result<Option<Record>> {
            match path.symlink_metadata() {
                Ok(metadata) if metadata.is_file() => Ok(Some(serde_json::from_slice(&fs::read(&path)?)?)),
                Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
                _ => Ok(None),
            }
        };
        let record = read().map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        Ok(Self { app, data, writable, files, record })
    }

    /// Fails if this version differs from the one that a directory was seeded from. A version that has no files there
    /// leaves the directory to the services.
    pub(super) fn check(&self) -> Result<(), String> {
        let Some(record) = &self.record else { return Ok(()) };
        for dir in self.writable.keys() {
            let files = self.files.iter().filter(|file| !is_empty_marker(file));
            let files =
                files.map(|file| (Path::new(&file.path), file.sha256)).filter(|(path, _)| path.starts_with(dir));
            let files: BTreeMap<&Path, Digest> = files.collect();
            let differs = |path: &&Path| {
                path.starts_with(dir)
                    && record.dirs.iter().any(|seeded| path.starts_with(seeded))
                    && files.get(path) != record.files.get(*path)
            };
            let mut paths = files.keys().copied().chain(record.files.keys().map(PathBuf::as_path));
            if let Some(changed) = paths.find(differs)
                && !files.is_empty()
            {
                return Err(format!(
                    "'{}' has changed, but './{}' is mounted writable, so it keeps the files of an earlier version; add `:ro` to the mount, or remove the directory's files from the app",
                    changed.display(),
                    dir.display()
                ));
            }
        }
        Ok(())
    }

    /// Copies the files that have never been seeded. The record is written last, so an interrupted attempt is resumed.
    pub(super) fn plant(&self) -> Result<(), String> {
        let mut record = self.record.clone().unwrap_or_default();
        let is_new = |path: &Path| !record.dirs.iter().any(|seeded| path.starts_with(seeded));
        let new_files: Vec<&FileEntry> = self.files.iter().filter(|file| is_new(file.path.as_ref())).collect();
        for (dir, writer) in self.writable {
            create_dirs(self.data, &Path::new(BINDS_DIR).join(dir), writer)?;
        }
        for file in &new_files {
            self.copy(file)?;
        }
        let copied = new_files.iter().filter(|file| !is_empty_marker(file));
        record.files.extend(copied.map(|file| (file.path.clone().into(), file.sha256)));
        record.dirs.extend(self.writable.keys().cloned());
        if self.record.as_ref() == Some(&record) {
            return Ok(());
        }
        let write = || -> io::Result<()> {
            if !new_files.is_empty() {
                rustix::fs::syncfs(File::open(self.data)?)?;
            }
            atomic_file::replace(&self.data.join(RECORD_FILE), &self.temp_file(), 0o644, &serde_json::to_vec(&record)?)
        };
        write().map_err(|error| format!("cannot write to {}: {error}", self.data.display()))
    }

    /// Copies one file, unless its path is taken.
    fn copy(&self, file: &FileEntry) -> Result<(), String> {
        let relative = Path::new(BINDS_DIR).join(&file.path);
        let innermost = self.writable.iter().rfind(|(dir, _)| Path::new(&file.path).starts_with(dir));
        let writer = innermost.map_or(Writer::ROOT, |(_, writer)| *writer);
        create_dirs(self.data, relative.parent().unwrap_or(&relative), &writer)?;
        let target = self.data.join(&relative);
        if is_empty_marker(file) || target.symlink_metadata().is_ok() {
            return Ok(());
        }
        let copy = || -> io::Result<()> {
            if let Some(link) = &file.link {
                return symlink(link, &target);
            }
            let temp = self.temp_file();
            io::copy(&mut File::open(self.app.join(&file.path))?, &mut File::create_new(&temp)?)?;
            fs::set_permissions(&temp, Permissions::from_mode(if file.executable { 0o755 } else { 0o644 }))?;
            writer.grant(&temp)?;
            fs::rename(temp, &target)
        };
        copy().map_err(|error| format!("cannot copy '{}' to the data directory: {error}", file.path))
    }

    /// Returns the path for a temporary file, and removes what an interrupted attempt has left there.
    fn temp_file(&self) -> PathBuf {
        let path = self.data.join(TEMP_FILE);
        let _ = fs::remove_file(&path);
        path
    }
}
