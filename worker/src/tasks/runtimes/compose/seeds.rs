//! Keeps the site's copies of the app's writable files as `git pull` keeps a working tree: a version's change to a file
//! arrives unless the site has changed that file too. All functions block.

use super::data_record::{DataRecord, temp_file};
use super::error::ProjectError;
use super::mounts::{BINDS_DIR, create_dirs};
use crate::budget::list_dir;
use longshore_archive::layout::is_empty_marker;
use longshore_archive::{Hashing, compose, site};
use longshore_wire::Digest;
use longshore_wire::app::FileEntry;
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

/// Files that only keep a directory in git.
pub(super) const PLACEHOLDERS: [&str; 3] = [".gitignore", ".gitkeep", ".keep"];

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
            _ => fs::set_permissions(path, Permissions::from_mode(path.metadata()?.mode() | 0o666)),
        }
    }
}

/// One version's files in its writable binds. Paths are relative to the app.
#[derive(Default)]
pub(super) struct BindFiles {
    app: PathBuf,
    data: PathBuf,
    pub(super) binds: BTreeMap<PathBuf, Writer>,
    files: BTreeMap<PathBuf, FileEntry>,
    empty_dirs: Vec<PathBuf>,
}

/// What a version means for one of the site's files.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Change {
    /// This comes first, because a directory may take the file's place.
    Remove,
    Write,
    SetMode,
    /// Both have changed it.
    Conflict,
}

impl BindFiles {
    pub(super) fn read(app: &Path, data: &Path, binds: BTreeMap<PathBuf, Writer>) -> Result<Self, ProjectError> {
        let mut seeds = Self { app: app.to_owned(), data: data.to_owned(), binds, ..Self::default() };
        if seeds.binds.is_empty() {
            return Ok(seeds);
        }
        for file in site::list_files(app).map_err(|error| ProjectError::io("read the app", error))? {
            let path = PathBuf::from(&file.path);
            if file.path.starts_with(compose::IMAGES_DIR) || seeds.bind_of(&path).is_none() {
                continue;
            }
            if is_empty_marker(&file) {
                seeds.empty_dirs.extend(path.parent().map(Path::to_owned));
            } else {
                seeds.files.insert(path, file);
            }
        }
        Ok(seeds)
    }

    /// Iterates over the version's files at or below a path.
    pub(super) fn files_in<'a>(&'a self, dir: &'a Path) -> impl Iterator<Item = (&'a PathBuf, &'a FileEntry)> {
        self.files.range(dir.to_owned()..).take_while(move |(path, _)| path.starts_with(dir))
    }

    /// Describes the files that both this version and the site have changed, if there are any.
    pub(super) fn describe_conflicts(&self, record: &DataRecord) -> Result<Option<String>, ProjectError> {
        let changes = self.changes(record)?;
        let conflicts = changes.iter().filter(|(change, _)| *change == Change::Conflict).map(|(_, path)| &**path);
        Ok(name_paths(conflicts).map(|paths| format!("both the app and this worker have changed {paths}")))
    }

    /// Applies this version's changes, and notes them in `record`, which the caller stores. In a conflict, the site's
    /// file stays. An interrupted attempt can be repeated.
    pub(super) fn apply(&self, record: &mut DataRecord) -> Result<(), ProjectError> {
        let dirs = self.binds.keys().filter(|bind| !self.files.contains_key(*bind));
        for dir in dirs.chain(self.empty_dirs.iter().filter(|dir| !is_seeded(record, dir))) {
            create_dirs(&self.data, &Path::new(BINDS_DIR).join(dir), &self.writer_of(dir))?;
        }
        let changes = self.changes(record)?;
        for (change, path) in &changes {
            if *change == Change::Write {
                let parent = Path::new(BINDS_DIR).join(path.parent().unwrap_or(path));
                create_dirs(&self.data, &parent, &self.writer_of(path))?;
            }
            self.change_file(*change, path).map_err(|error| {
                ProjectError::io(format!("update '{}' in the data directory", path.display()), error)
            })?;
        }
        if !changes.is_empty() {
            let sync = || Ok(rustix::fs::syncfs(File::open(&self.data)?)?);
            sync().map_err(|error: io::Error| ProjectError::io(format!("write to {}", self.data.display()), error))?;
        }
        self.note(record, Path::new(""));
        Ok(())
    }

    /// Notes that the site has brought its own files at `dir`. Names those that are not this version's.
    pub(super) fn accept(&self, record: &mut DataRecord, dir: &Path) -> Vec<PathBuf> {
        self.note(record, dir);
        let differs =
            |(path, file): &(&PathBuf, &FileEntry)| self.site_digest(path).ok().flatten() != Some(file.sha256);
        let own = Vec::from_iter(self.files_in(dir).filter(differs).map(|(path, _)| path.clone()));
        record.adopted.extend(own.iter().cloned());
        own
    }

    /// Makes this version's files in `dir` those to which the next version is compared.
    fn note(&self, record: &mut DataRecord, dir: &Path) {
        let is_replaced = |path: &Path| path.starts_with(dir) && self.is_tracked(path);
        record.files.retain(|path, _| !is_replaced(path));
        record.executables.retain(|path| !is_replaced(path));
        record.files.extend(self.files_in(dir).map(|(path, file)| (path.clone(), file.sha256)));
        record.executables.extend(self.files_in(dir).filter(|(_, file)| file.executable).map(|(path, _)| path.clone()));
        record.dirs.extend(self.binds.keys().filter(|bind| bind.starts_with(dir)).cloned());
    }

    fn changes(&self, record: &DataRecord) -> Result<BTreeSet<(Change, PathBuf)>, ProjectError> {
        let removed = record.files.keys().filter(|path| !self.files.contains_key(*path) && self.is_tracked(path));
        let removed = removed.filter(|path| !record.adopted.contains(*path));
        let mut changes = BTreeSet::new();
        for path in self.files.keys().chain(removed) {
            let change = self
                .compare(record, path)
                .map_err(|error| ProjectError::io(format!("read this worker's '{}'", path.display()), error))?;
            changes.extend(change.map(|change| (change, path.clone())));
        }
        Ok(changes)
    }

    fn compare(&self, record: &DataRecord, path: &Path) -> io::Result<Option<Change>> {
        let file = self.files.get(path);
        let (old, new) = (record.files.get(path).copied(), file.map(|file| file.sha256));
        let has_new_mode = file.is_some_and(|file| file.executable != record.executables.contains(path));
        // The engine would create a directory in place of a bound file that is missing.
        let must_exist = self.binds.contains_key(path) && self.site_path(path).symlink_metadata().is_err();
        if old == new && !must_exist {
            return Ok(has_new_mode.then_some(Change::SetMode));
        }
        Ok(match self.site_digest(path)? {
            site if site == new => has_new_mode.then_some(Change::SetMode),
            site if site.is_none() || site == old => Some(if new.is_some() { Change::Write } else { Change::Remove }),
            // `data load` has brought the file before any version.
            _ if !is_seeded(record, path) => None,
            _ => Some(Change::Conflict),
        })
    }

    /// Whether versions change this path. One that has no files in a bind leaves that to the services.
    fn is_tracked(&self, path: &Path) -> bool {
        self.bind_of(path).is_some_and(|(bind, _)| self.files_in(bind).any(|(file, _)| !is_placeholder(file)))
    }

    /// Returns the innermost bind that contains a path.
    fn bind_of(&self, path: &Path) -> Option<(&PathBuf, &Writer)> {
        self.binds.iter().rfind(|(bind, _)| path.starts_with(bind))
    }

    fn writer_of(&self, path: &Path) -> Writer {
        self.bind_of(path).map_or(Writer::ROOT, |(_, writer)| *writer)
    }

    fn site_path(&self, path: &Path) -> PathBuf {
        self.data.join(BINDS_DIR).join(path)
    }

    /// Hashes the site's file as a manifest does. An empty directory counts as nothing, because the engine creates one
    /// for a missing source.
    fn site_digest(&self, path: &Path) -> io::Result<Option<Digest>> {
        let path = self.site_path(path);
        match path.symlink_metadata() {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(error),
            Ok(it) if it.is_symlink() => {
                Ok(Some(Digest(Sha256::digest(fs::read_link(path)?.as_os_str().as_encoded_bytes()).into())))
            }
            Ok(it) if it.is_file() => {
                let mut hashing = Hashing::new(io::sink());
                io::copy(&mut File::open(path)?, &mut hashing)?;
                Ok(Some(hashing.finish().0))
            }
            Ok(it) if it.is_dir() && fs::read_dir(&path)?.next().is_none() => Ok(None),
            Ok(_) => Ok(Some(Digest([0; 32]))),
        }
    }

    fn change_file(&self, change: Change, path: &Path) -> io::Result<()> {
        let target = self.site_path(path);
        let existing = target.symlink_metadata().ok().filter(fs::Metadata::is_file);
        match (change, self.files.get(path), existing) {
            (Change::Remove, ..) => fs::remove_file(target),
            (Change::SetMode, Some(file), Some(existing)) => set_mode(&target, existing.mode(), file),
            (Change::Write, Some(file), existing) => {
                let temp = temp_file(&self.data);
                match &file.link {
                    Some(link) => symlink(link, &temp)?,
                    None => self.copy(file, &temp, existing)?,
                }
                let _ = fs::remove_dir(&target);
                fs::rename(temp, target)
            }
            _ => Ok(()),
        }
    }

    /// Copies a file of the app. It gets the owner and the mode of the `existing` one.
    fn copy(&self, file: &FileEntry, copy: &Path, existing: Option<fs::Metadata>) -> io::Result<()> {
        let path = Path::new(&file.path);
        io::copy(&mut File::open(self.app.join(path))?, &mut File::create_new(copy)?)?;
        if let Some(existing) = existing {
            // A worker that is not root cannot give a file away.
            let _ = lchown(copy, Some(existing.uid()), Some(existing.gid()));
            return set_mode(copy, existing.mode(), file);
        }
        // An empty file that is bound alone is a program's store, and those of keys must be private.
        set_mode(copy, if file.size == 0 && self.binds.contains_key(path) { 0o600 } else { 0o644 }, file)?;
        self.writer_of(path).grant(copy)
    }
}

/// Whether the app has nothing at a path, or only a directory for the site's files.
pub(super) fn is_vacant(path: &Path) -> bool {
    !path.exists() || (path.is_dir() && list_dir(path).all(|file| is_placeholder(&file)))
}

fn is_placeholder(file: &Path) -> bool {
    PLACEHOLDERS.iter().any(|name| file.ends_with(name))
}

fn is_seeded(record: &DataRecord, path: &Path) -> bool {
    record.dirs.iter().any(|seeded| path.starts_with(seeded))
}

/// Sets a mode, in which every reader may execute exactly if the app's file is executable.
fn set_mode(path: &Path, mode: u32, file: &FileEntry) -> io::Result<()> {
    let executable = if file.executable { (mode & 0o444) >> 2 } else { 0 };
    fs::set_permissions(path, Permissions::from_mode(mode & 0o666 | executable))
}

/// Names the first of some paths, and counts the others.
pub(super) fn name_paths<'a>(mut paths: impl Iterator<Item = &'a Path>) -> Option<String> {
    let first = paths.next()?.display();
    Some(match paths.count() {
        0 => format!("'{first}'"),
        more => format!("'{first}' and {more} more"),
    })
}
