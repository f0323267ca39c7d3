//! Confines file access to the directories listed in `worker.files`. No path can escape them.
//!
//! A path is resolved one component at a time with `openat`, never following a symbolic link. Another process therefore
//! cannot redirect the path between the check and the use.

use longshore_wire::{Code, Failure};
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, openat, statat};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::path::{Component, Path, PathBuf};

/// Opens a directory with `O_PATH`, which does not require read permission.
const FOLDER: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The directories that `worker.files` allows.
#[derive(Debug)]
pub(super) struct Folders {
    /// Used in error messages.
    pub(super) worker: String,
    pub(super) allowed: Vec<PathBuf>,
}

/// The open parent directory and the name of a file, which may not exist yet.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) folder: OwnedFd,
    pub(super) name: OsString,
    /// The full path, for messages.
    pub(super) path: PathBuf,
}

impl Folders {
    /// Resolves the location of a file. A relative path starts at the first allowed directory. If `path` is a
    /// directory, the file is `name` inside it. Blocking.
    ///
    /// # Errors
    /// [`Code::Forbidden`] outside the allowed directories, [`Code::NotFound`] if a directory does not exist,
    /// [`Code::Invalid`] if the path is not a regular file.
    pub(super) fn place(&self, path: &str, name: &str) -> Result<Place, Failure> {
        let first = self.allowed.first().ok_or_else(|| self.forbidden(Path::new(path)))?;
        let whole = first.join(path);
        let around = self.allowed.iter().filter(|folder| whole.starts_with(folder));
        // Allowed directories may be nested, so use the innermost.
        let root = around.max_by_key(|folder| folder.components().count()).ok_or_else(|| self.forbidden(&whole))?;
        let mut at = root.clone();
        let mut folder =
            openat(CWD, root.as_path(), FOLDER, Mode::empty()).map_err(|error| self.failed(root, error))?;
        let names = whole.components().skip(root.components().count()).collect::<Vec<_>>();
        for (number, part) in names.iter().enumerate() {
            let Component::Normal(part) = part else {
                return Err(Failure::new(Code::Invalid, format!("{}: write the path without '..'", whole.display())));
            };
            at.push(part);
            let is_last = number + 1 == names.len() && !path.ends_with('/');
            match openat(&folder, *part, FOLDER | OFlags::NOFOLLOW, Mode::empty()) {
                Ok(inner) => folder = inner,
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) if is_last => return self.file(folder, part, at),
                Err(error) => return Err(self.failed(&at, error)),
            }
        }
        if name.is_empty() || name.contains('/') || [".", ".."].contains(&name) {
            return Err(Failure::new(Code::Invalid, format!("{} is a directory; name a file", at.display())));
        }
        at.push(name);
        self.file(folder, OsStr::new(name), at)
    }

    /// Returns the location if it holds a regular file or does not exist.
    fn file(&self, folder: OwnedFd, name: &OsStr, path: PathBuf) -> Result<Place, Failure> {
        let kind = match statat(&folder, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => FileType::from_raw_mode(stat.st_mode),
            Err(Errno::NOENT) => FileType::RegularFile,
            Err(error) => return Err(self.failed(&path, error)),
        };
        let what = match kind {
            FileType::RegularFile => return Ok(Place { folder, name: name.to_owned(), path }),
            FileType::Symlink => "a symbolic link, which is not followed; name the file itself",
            FileType::Directory => "a directory",
            _ => "neither a file nor a directory",
        };
        Err(Failure::new(Code::Invalid, format!("{} on worker '{}' is {what}", path.display(), self.worker)))
    }

    fn forbidden(&self, path: &Path) -> Failure {
        let folder = path.parent().filter(|parent| parent.is_absolute()).unwrap_or_else(|| Path::new("/srv/data"));
        let mut folders: Vec<String> = self.allowed.iter().map(|folder| folder.display().to_string()).collect();
        let allowed =
            if folders.is_empty() { "no directory".to_owned() } else { format!("only {}", folders.join(", ")) };
        folders.push(folder.display().to_string());
        let message = format!(
            "worker '{}' allows {allowed} for files; in the configuration file on that machine, set `files = {folders:?}` under [worker], and restart the worker",
            self.worker
        );
        Failure::new(Code::Forbidden, message)
    }

    /// Converts an OS error on `path` to a message for the operator.
    pub(super) fn failed(&self, path: &Path, error: Errno) -> Failure {
        let (code, why) = match error {
            Errno::NOENT => (Code::NotFound, "the file or directory does not exist".to_owned()),
            Errno::NOTDIR | Errno::LOOP => {
                (Code::Invalid, "not a directory (symbolic links are not followed)".to_owned())
            }
            Errno::ACCESS | Errno::PERM => {
                let user = rustix::process::geteuid().as_raw();
                (Code::Forbidden, format!("permission denied: the worker runs as user {user}"))
            }
            Errno::NOSPC | Errno::DQUOT => (Code::NoSpace, "the disk is full".to_owned()),
            other => (Code::Internal, other.to_string()),
        };
        Failure::new(code, format!("{} on worker '{}': {why}", path.display(), self.worker))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn paths_cannot_escape_the_allowed_dirs() {
        let dir = tempfile::tempdir().unwrap();
        let allowed = dir.path().join("allowed");
        let outside = dir.path().join("outside");
        fs::create_dir_all(allowed.join("in")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(allowed.join("file"), "").unwrap();
        symlink(&outside, allowed.join("link")).unwrap();
        let folders = Folders { worker: "w1".into(), allowed: vec![allowed.clone()] };
        let text = |path: &Path| path.to_str().unwrap().to_owned();
        let resolve = |path: &str| folders.place(path, "a.txt").map(|location| location.path);

        for (path, expected) in [
            (text(&allowed), "a.txt"),
            (String::new(), "a.txt"),
            ("in/".into(), "in/a.txt"),
            ("in".into(), "in/a.txt"),
            ("in/new".into(), "in/new"),
            ("./file".into(), "file"),
        ] {
            assert_eq!(resolve(&path).unwrap(), allowed.join(expected), "{path}");
        }
        for (path, code) in [
            (text(&outside), Code::Forbidden),
            ("/etc/passwd".into(), Code::Forbidden),
            (text(&allowed) + "2/x", Code::Forbidden),
            ("../outside/x".into(), Code::Invalid),
            ("link".into(), Code::Invalid),
            ("link/x".into(), Code::Invalid),
            ("file/x".into(), Code::Invalid),
            ("none/x".into(), Code::NotFound),
            ("none/".into(), Code::NotFound),
        ] {
            let failure = resolve(&path).unwrap_err();
            assert_eq!(failure.code, code, "{path}: {failure}");
        }
        for name in ["", "..", "a/b"] {
            assert!(folders.place("in", name).is_err(), "{name}");
        }
        let nothing = Folders { worker: "w1".into(), allowed: vec![] }.place("/srv/a", "").unwrap_err();
        assert!(nothing.message.contains("files = [\"/srv\"]"), "{nothing}");
    }
}
