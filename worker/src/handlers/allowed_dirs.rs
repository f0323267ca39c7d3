//! Confines file access to the directories listed in `worker.files`. No path can escape them.
//!
//! A path is resolved one component at a time with `openat`, never following a symbolic link. Another process therefore
//! cannot redirect the path between the check and the use.

use super::advice::{NOT_CONFIGURABLE, configure_command};
use crate::fence::WorkerName;
use longshore_wire::{Code, Failure};
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, openat, statat};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::path::{Component, Path, PathBuf};

/// Opens a directory with `O_PATH`, which does not require read permission.
const DIR_OPEN_FLAGS: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The directories that `worker.files` allows.
#[derive(Debug)]
pub(super) struct AllowedDirs {
    /// Used in error messages.
    pub(super) worker_name: WorkerName,
    pub(super) is_configurable: bool,
    pub(super) allowed: Vec<PathBuf>,
}

/// The open parent directory and the name of a file, which may not exist yet.
#[derive(Debug)]
pub(super) struct FileLocation {
    pub(super) dir: OwnedFd,
    pub(super) name: OsString,
    /// The full path, for messages.
    pub(super) path: PathBuf,
}

impl AllowedDirs {
    /// Resolves the location of a file. A relative path starts at the first allowed directory. If `path` is a
    /// directory, the file is `name` inside it. Blocking.
    ///
    /// # Errors
    /// [`Code::Forbidden`] outside the allowed directories, [`Code::NotFound`] if a directory does not exist,
    /// [`Code::Invalid`] if the path is not a regular file.
    pub(super) fn resolve(&self, path: &str, name: &str) -> Result<FileLocation, Failure> {
        let first = self.allowed.first().ok_or_else(|| self.forbidden_failure(Path::new(path)))?;
        let full_path = first.join(path);
        let containing = self.allowed.iter().filter(|dir| full_path.starts_with(dir));
        // Allowed directories may be nested, so use the innermost.
        let root =
            containing.max_by_key(|dir| dir.components().count()).ok_or_else(|| self.forbidden_failure(&full_path))?;
        let mut resolved_path = root.clone();
        let mut dir =
            openat(CWD, root.as_path(), DIR_OPEN_FLAGS, Mode::empty()).map_err(|error| self.os_failure(root, error))?;
        let components = full_path.components().skip(root.components().count()).collect::<Vec<_>>();
        for (index, component) in components.iter().enumerate() {
            let Component::Normal(component) = component else {
                return Err(Failure::new(
                    Code::Invalid,
                    format!("invalid path {}: specify the path without '..'", full_path.display()),
                ));
            };
            resolved_path.push(component);
            let is_last = index + 1 == components.len() && !path.ends_with('/');
            match openat(&dir, *component, DIR_OPEN_FLAGS | OFlags::NOFOLLOW, Mode::empty()) {
                Ok(inner) => dir = inner,
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) if is_last => {
                    return self.check_regular_file(dir, component, resolved_path);
                }
                Err(error) => return Err(self.os_failure(&resolved_path, error)),
            }
        }
        if name.is_empty() || name.contains('/') || [".", ".."].contains(&name) {
            return Err(Failure::new(
                Code::Invalid,
                format!("{} is a directory; specify the path of a file", resolved_path.display()),
            ));
        }
        resolved_path.push(name);
        self.check_regular_file(dir, OsStr::new(name), resolved_path)
    }

    /// Returns the location if it holds a regular file or does not exist.
    fn check_regular_file(&self, dir: OwnedFd, name: &OsStr, path: PathBuf) -> Result<FileLocation, Failure> {
        let kind = match statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => FileType::from_raw_mode(stat.st_mode),
            Err(Errno::NOENT) => FileType::RegularFile,
            Err(error) => return Err(self.os_failure(&path, error)),
        };
        let description = match kind {
            FileType::RegularFile => return Ok(FileLocation { dir, name: name.to_owned(), path }),
            FileType::Symlink => "a symbolic link, which is not followed; specify the path of its target",
            FileType::Directory => "a directory",
            _ => "neither a file nor a directory",
        };
        Err(Failure::new(
            Code::Invalid,
            format!("{} on worker '{}' is {description}", path.display(), self.worker_name),
        ))
    }

    /// Builds the error for a path outside the allowed directories, with advice on how to allow it.
    fn forbidden_failure(&self, path: &Path) -> Failure {
        let suggested_dir =
            path.parent().filter(|parent| parent.is_absolute()).unwrap_or_else(|| Path::new("/srv/data"));
        let mut dirs: Vec<String> = self.allowed.iter().map(|dir| dir.display().to_string()).collect();
        let allowed = if dirs.is_empty() { "no directory".to_owned() } else { format!("only {}", dirs.join(", ")) };
        dirs.push(suggested_dir.display().to_string());
        let (name, command) = (&self.worker_name, configure_command(&self.worker_name, "worker.files", &dirs));
        let remedy = format!("to allow {}, run {command}", suggested_dir.display());
        let advice = if self.is_configurable { remedy.as_str() } else { NOT_CONFIGURABLE };
        Failure::new(Code::Forbidden, format!("worker '{name}' allows {allowed} for file transfers; {advice}"))
    }

    /// Converts an OS error on `path` to a message for the operator.
    pub(super) fn os_failure(&self, path: &Path, error: Errno) -> Failure {
        let (code, reason) = match error {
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
        Failure::new(code, format!("{} on worker '{}': {reason}", path.display(), self.worker_name))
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
        let dirs = AllowedDirs { worker_name: "w1".into(), is_configurable: true, allowed: vec![allowed.clone()] };
        let to_string = |path: &Path| path.to_str().unwrap().to_owned();
        let resolve = |path: &str| dirs.resolve(path, "a.txt").map(|location| location.path);

        for (path, expected) in [
            (to_string(&allowed), "a.txt"),
            (String::new(), "a.txt"),
            ("in/".into(), "in/a.txt"),
            ("in".into(), "in/a.txt"),
            ("in/new".into(), "in/new"),
            ("./file".into(), "file"),
        ] {
            assert_eq!(resolve(&path).unwrap(), allowed.join(expected), "{path}");
        }
        for (path, code) in [
            (to_string(&outside), Code::Forbidden),
            ("/etc/passwd".into(), Code::Forbidden),
            (to_string(&allowed) + "2/x", Code::Forbidden),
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
            assert!(dirs.resolve("in", name).is_err(), "{name}");
        }
        let allows_none = |is_configurable| AllowedDirs { worker_name: "w1".into(), is_configurable, allowed: vec![] };
        let failure = allows_none(false).resolve("/srv/a", "").unwrap_err();
        assert!(failure.message.ends_with(NOT_CONFIGURABLE), "{failure}");
        let failure = allows_none(true).resolve("/srv/a", "").unwrap_err();
        assert!(failure.message.contains("--set worker.files=/srv`"), "{failure}");
        let failure = allows_none(true).resolve("a", "").unwrap_err();
        assert!(failure.message.contains("to allow /srv/data, run"), "the example is named: {failure}");
    }
}
