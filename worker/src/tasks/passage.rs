//! Bind mounts that let an app reach its data directory and its interpreter through directories that only root may
//! enter, such as `/root`.
//!
//! The app gets its own mount namespace. In it, a traversable tmpfs covers each restricted directory and contains only
//! the required paths. The rest of the machine is unaffected, and the mounts disappear with the app's last process.

use rustix::fs::Mode;
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_bind_recursive, mount_change};
use rustix::process::{geteuid, umask};
use rustix::thread::UnshareFlags;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The paths that an app needs under directories that it may not enter.
#[derive(Debug, Default, PartialEq, Eq, Clone, Serialize, Deserialize)]
pub(crate) struct Passage {
    /// The restricted directories to cover. Of several nested ones, only the outermost is listed.
    #[serde(rename = "closed")]
    closed: BTreeSet<PathBuf>,
    /// The directories and files under them to bind-mount.
    #[serde(rename = "needed")]
    needed: BTreeSet<PathBuf>,
}

impl Passage {
    /// Determines the mounts needed to reach the data directory and an executable, or `None` if none are needed.
    pub(super) fn find(data: &Path, program: &Path) -> Option<Self> {
        let mut passage = Self::default();
        let runtime = if program.starts_with(data) { None } else { Some(program.to_owned()) };
        let installations = installations(program).into_iter().filter(|folder| !folder.starts_with(data));
        for needed in installations.chain(runtime).chain([data.to_owned()]) {
            if let Some(closed) = needed.ancestors().skip(1).filter(|folder| is_closed(folder)).last() {
                passage.closed.insert(closed.to_owned());
                passage.needed.insert(needed);
            }
        }
        if passage.needed.is_empty() { None } else { Some(passage) }
    }

    /// Moves the calling thread to a new mount namespace with these mounts. Processes that it starts inherit them.
    pub(super) fn open(&self) -> io::Result<()> {
        self.mount().map_err(|error| {
            let closed: Vec<_> = self.closed.iter().map(|folder| folder.display().to_string()).collect();
            io::Error::other(format!(
                "apps may not enter {}, and the worker cannot bind-mount the paths under it ({error}); run `chmod o+x` \
                 on it, or set another node.data_dir",
                closed.join(" and ")
            ))
        })
    }

    fn mount(&self) -> io::Result<()> {
        own_mounts()?;
        // Open the paths before the tmpfs mounts hide them.
        let needed = self.needed.iter().map(|path| Ok((path, File::open(path)?))).collect::<io::Result<Vec<_>>>()?;
        let mask = umask(Mode::from_raw_mode(0o022));
        for folder in &self.closed {
            let options = c"mode=0711,size=64k";
            mount("longshore", folder.as_path(), "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, options)?;
        }
        for (path, source) in needed {
            if source.metadata()?.is_dir() {
                fs::create_dir_all(path)?;
            } else if !path.exists() {
                path.parent().map_or(Ok(()), fs::create_dir_all)?;
                File::create(path)?;
            }
            mount_bind_recursive(format!("/proc/self/fd/{}", source.as_raw_fd()), path.as_path())?;
        }
        umask(mask);
        Ok(())
    }
}

/// Moves the calling thread to a new mount namespace.
#[expect(deprecated, reason = "its replacement is unsafe because of a flag that is not used here")]
pub(super) fn own_mounts() -> io::Result<()> {
    // This also gives the thread its own umask.
    rustix::thread::unshare(UnshareFlags::NEWNS)?;
    // Later mounts of the host propagate into this namespace, but not the other way round.
    Ok(mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}

/// Whether unprivileged users lack permission to enter a directory.
fn is_closed(folder: &Path) -> bool {
    fs::metadata(folder).is_ok_and(|metadata| metadata.permissions().mode() & 0o001 == 0)
}

/// Returns the installation prefix of a script's interpreter, such as `/root/python` for `#!/root/python/bin/python3`.
/// If the interpreter is a symlink, also returns the prefix of its target.
fn installations(program: &Path) -> Vec<PathBuf> {
    let interpreter_path = interpreter(program).filter(|path| path.is_absolute() && path.is_file());
    let real = interpreter_path.as_ref().and_then(|path| path.canonicalize().ok());
    let installation = |path: PathBuf| Some(path.parent().filter(|bin| bin.ends_with("bin"))?.parent()?.to_owned());
    [interpreter_path, real]
        .into_iter()
        .flatten()
        .filter_map(installation)
        .filter(|folder| is_of_root(folder))
        .collect()
}

/// Whether a path has no symlinks, and root or the worker's user owns all its directories. The app chooses the path,
/// so it must be unable to change what the path resolves to.
fn is_of_root(folder: &Path) -> bool {
    let is_own = |path: &Path| {
        path.symlink_metadata().is_ok_and(|found| found.is_dir() && [0, geteuid().as_raw()].contains(&found.uid()))
    };
    folder.canonicalize().is_ok_and(|real| real == folder) && folder.ancestors().all(is_own)
}

/// Returns the interpreter path in a script's `#!` line.
fn interpreter(program: &Path) -> Option<PathBuf> {
    let mut start = [0; 256];
    let count = File::open(program).and_then(|mut file| file.read(&mut start)).ok()?;
    let text = String::from_utf8_lossy(&start[..count]);
    text.lines().next()?.strip_prefix("#!")?.split_whitespace().next().map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::Permissions;

    #[test]
    fn outermost_restricted_directory_is_covered() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let data = root.join("home/a/data");
        let python = root.join("home/python");
        fs::create_dir_all(&data).unwrap();
        fs::create_dir_all(python.join("bin")).unwrap();
        fs::write(python.join("bin/python3"), "").unwrap();
        let program = root.join("run");
        fs::write(&program, format!("#!{}/bin/python3 -u\n", python.display())).unwrap();
        let mode = |path: &str, mode| fs::set_permissions(root.join(path), Permissions::from_mode(mode)).unwrap();

        mode("", 0o755);
        assert_eq!(Passage::find(&data, &program), None);
        mode("home/a", 0o700);
        let passage = Passage::find(&data, &program).unwrap();
        assert_eq!((passage.closed, passage.needed), ([root.join("home/a")].into(), [data.clone()].into()));
        mode("home", 0o750);
        let passage = Passage::find(&data, &program).unwrap();
        assert_eq!((passage.closed, passage.needed), ([root.join("home")].into(), [data.clone(), python].into()));

        // Another app's data does not count as an interpreter installation, even through a symlink.
        fs::create_dir_all(data.join("other/bin")).unwrap();
        fs::write(data.join("other/bin/x"), "").unwrap();
        std::os::unix::fs::symlink(data.join("other"), root.join("home/link")).unwrap();
        for folder in [data.join("other"), root.join("home/link"), root.join("home/python/../a/data/other")] {
            fs::write(&program, format!("#!{}/bin/x\n", folder.display())).unwrap();
            assert_eq!(Passage::find(&data, &program).unwrap().needed, [data.clone()].into());
        }
    }
}
