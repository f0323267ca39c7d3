//! A way for an app through directories that only root may enter, such as `/root`: to the data directory, and to the interpreter that
//! its entry names.
//!
//! The app gets mounts of its own. There, an empty directory that all may enter covers the closed one, and holds only the way.
//! Nothing changes for the rest of the machine, and the mounts end with the app's last process.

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

/// What an app needs below closed directories.
#[derive(Debug, Default, PartialEq, Eq, Clone, Serialize, Deserialize)]
pub(crate) struct Passage {
    /// The closed directories; of several above each other the uppermost.
    closed: BTreeSet<PathBuf>,
    /// The directories and files below them that the app needs.
    needed: BTreeSet<PathBuf>,
}

impl Passage {
    /// For the data directory and a program; `None` where the app can go by itself.
    pub(super) fn find(data: &Path, program: &Path) -> Option<Self> {
        let mut passage = Self::default();
        let runtime = (!program.starts_with(data)).then(|| program.to_owned());
        let installations = installations(program).into_iter().filter(|folder| !folder.starts_with(data));
        for needed in installations.chain(runtime).chain([data.to_owned()]) {
            if let Some(closed) = needed.ancestors().skip(1).filter(|folder| is_closed(folder)).last() {
                passage.closed.insert(closed.to_owned());
                passage.needed.insert(needed);
            }
        }
        (!passage.needed.is_empty()).then_some(passage)
    }

    /// Gives the calling thread mounts of its own, with the passage. Processes that it starts inherit them.
    pub(super) fn open(&self) -> io::Result<()> {
        self.mount().map_err(|error| {
            let closed: Vec<_> = self.closed.iter().map(|folder| folder.display().to_string()).collect();
            io::Error::other(format!(
                "apps may not enter {}, and the worker cannot lead them through ({error}); run `chmod o+x` on it, or set \
                 another node.data_dir",
                closed.join(" and ")
            ))
        })
    }

    fn mount(&self) -> io::Result<()> {
        own_mounts()?;
        // Opened before they are covered.
        let needed = self.needed.iter().map(|path| Ok((path, File::open(path)?))).collect::<io::Result<Vec<_>>>()?;
        let mask = umask(Mode::from_raw_mode(0o022));
        for folder in &self.closed {
            let options = c"mode=0711,size=64k";
            mount("longshore", folder.as_path(), "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, options)?;
        }
        for (path, folder) in needed {
            if folder.metadata()?.is_dir() {
                fs::create_dir_all(path)?;
            } else if !path.exists() {
                path.parent().map_or(Ok(()), fs::create_dir_all)?;
                File::create(path)?;
            }
            mount_bind_recursive(format!("/proc/self/fd/{}", folder.as_raw_fd()), path.as_path())?;
        }
        umask(mask);
        Ok(())
    }
}

/// Moves the calling thread to a new mount namespace.
#[expect(deprecated, reason = "its replacement is unsafe because of a flag that is not used here")]
pub(super) fn own_mounts() -> io::Result<()> {
    // Also gives the thread a mask for new files of its own.
    rustix::thread::unshare(UnshareFlags::NEWNS)?;
    // What is mounted on the machine from now on is seen here, but not the other way round.
    Ok(mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}

/// Whether users without special rights may not enter a directory.
fn is_closed(folder: &Path) -> bool {
    fs::metadata(folder).is_ok_and(|folder| folder.permissions().mode() & 0o001 == 0)
}

/// Where a script's interpreter is installed: `/root/python` for `#!/root/python/bin/python3`; and the same for the file to
/// which a link there leads.
fn installations(program: &Path) -> Vec<PathBuf> {
    let named = interpreter(program).filter(|path| path.is_absolute() && path.is_file());
    let real = named.as_ref().and_then(|path| path.canonicalize().ok());
    let installation = |path: PathBuf| Some(path.parent().filter(|bin| bin.ends_with("bin"))?.parent()?.to_owned());
    [named, real].into_iter().flatten().filter_map(installation).filter(|folder| is_of_root(folder)).collect()
}

/// Whether a path leads only through directories of root. An app chooses it, and must not be able to change where it leads.
fn is_of_root(folder: &Path) -> bool {
    let is_own = |path: &Path| {
        path.symlink_metadata().is_ok_and(|found| found.is_dir() && [0, geteuid().as_raw()].contains(&found.uid()))
    };
    folder.canonicalize().is_ok_and(|real| real == folder) && folder.ancestors().all(is_own)
}

/// The path after `#!` in a program's first line.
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
    fn the_uppermost_closed_folder_is_covered() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (data, python) = (root.join("home/a/data"), root.join("home/python"));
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

        // The data of another app is no installation, also not through a link.
        fs::create_dir_all(data.join("other/bin")).unwrap();
        fs::write(data.join("other/bin/x"), "").unwrap();
        std::os::unix::fs::symlink(data.join("other"), root.join("home/link")).unwrap();
        for folder in [data.join("other"), root.join("home/link"), root.join("home/python/../a/data/other")] {
            fs::write(&program, format!("#!{}/bin/x\n", folder.display())).unwrap();
            assert_eq!(Passage::find(&data, &program).unwrap().needed, [data.clone()].into());
        }
    }
}
