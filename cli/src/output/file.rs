//! Writes a command's output to a path that the user gave.
//!
//! Nothing is written to that path until the content is complete. A regular file is replaced atomically, following
//! symbolic links. A device or a pipe is written to, never replaced.

use anyhow::Context as _;
use longshore_archive::TEMP_FILE_PREFIX;
use longshore_util::atomic_file::{PRIVATE_MODE, parent_dir};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Seek as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// The maximum number of symbolic links to follow, as in Linux.
const MAX_SYMLINKS: usize = 40;

/// An output file. Dropped without [`OutputFile::commit`], it leaves the destination untouched.
pub(crate) struct OutputFile {
    /// The destination path as the user gave it, used in error messages.
    name: PathBuf,
    destination: Destination,
    /// The temporary file that holds the content until it is committed.
    temporary: NamedTempFile,
}

/// Where an `OutputFile` is written on commit.
enum Destination {
    /// The path of a regular file with links resolved, and the metadata of the existing file, if any.
    File(PathBuf, Option<Box<Metadata>>),
    /// A device, a pipe or an inherited descriptor.
    Stream,
    Stdout,
}

impl OutputFile {
    pub(crate) fn create(name: &Path) -> anyhow::Result<Self> {
        let destination = Destination::resolve(name).with_context(|| format!("cannot write {}", name.display()))?;
        let dir = match &destination {
            Destination::File(path, _) => parent_dir(path).to_owned(),
            Destination::Stream | Destination::Stdout => std::env::temp_dir(),
        };
        // `tempfile_in` would add the temporary name to the error.
        let create =
            |path: &Path| File::options().read(true).write(true).create_new(true).mode(PRIVATE_MODE).open(path);
        let temporary = tempfile::Builder::new().prefix(TEMP_FILE_PREFIX).make_in(&dir, create);
        let temporary = temporary.with_context(|| format!("cannot write to {}", dir.display()))?;
        Ok(Self { name: name.to_owned(), destination, temporary })
    }

    /// Returns the temporary file to write the content to.
    pub(crate) fn file(&mut self) -> &mut File {
        self.temporary.as_file_mut()
    }

    /// Returns the path of the temporary file.
    pub(crate) fn temp_path(&self) -> &Path {
        self.temporary.path()
    }

    /// Whether the content goes to standard output, where the command must then print nothing else.
    pub(crate) const fn is_stdout(&self) -> bool {
        matches!(self.destination, Destination::Stdout)
    }

    /// Returns the destination with links resolved, if it is a regular file.
    pub(crate) fn regular_path(&self) -> Option<&Path> {
        match &self.destination {
            Destination::File(path, _) => Some(path),
            Destination::Stream | Destination::Stdout => None,
        }
    }

    /// Returns the permissions of the regular file that will be replaced.
    pub(crate) fn existing_mode(&self) -> Option<u32> {
        match &self.destination {
            Destination::File(_, Some(old)) => Some(old.mode() & 0o777),
            _ => None,
        }
    }

    /// Moves or copies the content to the destination. A regular file gets the permissions `mode`, and is synced.
    pub(crate) fn commit(self, mode: u32) -> anyhow::Result<()> {
        let error_context = format!("cannot write {}", self.name.display());
        self.write_destination(mode).context(error_context)
    }

    fn write_destination(mut self, mode: u32) -> io::Result<()> {
        let file = self.temporary.as_file_mut();
        file.rewind()?;
        match self.destination {
            Destination::Stdout => io::copy(file, &mut super::stdout()).and_then(|_| super::stdout().flush()),
            Destination::Stream => {
                // A descriptor of a regular file may have been opened with `>>`.
                let mut stream = File::options().write(true).append(self.name.is_file()).open(&self.name)?;
                io::copy(file, &mut stream).map(drop)
            }
            Destination::File(path, old) => {
                if let Some(old) = old {
                    // Preserve the file owner if possible. Only root may change it.
                    let _ = fchown(&*file, Some(old.uid()), Some(old.gid()));
                }
                file.set_permissions(Permissions::from_mode(mode))?;
                file.sync_all()?;
                self.temporary.persist(&path)?;
                // A directory without read permission cannot be synced.
                File::open(parent_dir(&path)).map_or(Ok(()), |dir| dir.sync_all())
            }
        }
    }
}

impl Destination {
    /// Determines what kind of destination a path is, following symbolic links. Fails for a directory.
    fn resolve(name: &Path) -> io::Result<Self> {
        // On macOS these are no links, and their metadata differs from that of the descriptor.
        if name == "/dev/stdout" || name == "/dev/fd/1" {
            return Ok(Self::Stdout);
        }
        let old = match fs::metadata(name) {
            Ok(old) if old.is_dir() => return Err(ErrorKind::IsADirectory.into()),
            Ok(old) if is_stdout(&old) => return Ok(Self::Stdout),
            Ok(old) if !old.is_file() || name.starts_with("/dev/fd") => return Ok(Self::Stream),
            Ok(old) => Some(Box::new(old)),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let mut path = name.to_owned();
        for _ in 0..MAX_SYMLINKS {
            let Ok(target) = fs::read_link(&path) else { break };
            let dir = parent_dir(&path).canonicalize()?;
            if dir.starts_with("/proc") {
                return Ok(Self::Stream);
            }
            path = dir.join(target);
        }
        Ok(Self::File(path, old))
    }
}

fn is_stdout(file: &Metadata) -> bool {
    let stdout = io::stdout().as_fd().try_clone_to_owned().and_then(|copy| File::from(copy).metadata());
    stdout.is_ok_and(|stdout| (stdout.dev(), stdout.ino()) == (file.dev(), file.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, Mode, mkfifoat};
    use std::os::unix::fs::{FileTypeExt as _, symlink};

    /// Creates an `OutputFile` for `path` and writes `text` to it, without committing.
    fn write_uncommitted(path: &Path, text: &str) -> OutputFile {
        let mut output = OutputFile::create(path).unwrap();
        output.file().write_all(text.as_bytes()).unwrap();
        output
    }

    #[test]
    fn symlink_is_preserved_and_its_target_changes_only_on_commit() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        symlink("target", &link).unwrap();
        write_uncommitted(&link, "first").commit(0o640).unwrap();
        assert_eq!(write_uncommitted(&link, "abandoned").existing_mode(), Some(0o640));
        assert_eq!(fs::read_to_string(dir.path().join("target")).unwrap(), "first");
        write_uncommitted(&link, "second").commit(0o640).unwrap();
        assert_eq!(fs::read_to_string(&link).unwrap(), "second");
        assert!(link.is_symlink());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn error_names_the_missing_directory_and_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("missing");
        let error = OutputFile::create(&missing.join("db.tar")).err().unwrap();
        let expected = format!("cannot write to {}: No such file or directory (os error 2)", missing.display());
        assert_eq!(format!("{error:#}"), expected);
    }

    #[test]
    fn pipe_is_written_to_and_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        mkfifoat(CWD, &pipe, Mode::RWXU).unwrap();
        let path = pipe.clone();
        let reader = std::thread::spawn(move || fs::read_to_string(path).unwrap());
        write_uncommitted(&pipe, "through").commit(0o600).unwrap();
        assert!(pipe.metadata().unwrap().file_type().is_fifo());
        assert_eq!(reader.join().unwrap(), "through");
    }
}
