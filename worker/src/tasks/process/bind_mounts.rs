//! Bind mounts that let an app reach its data directory and its interpreter through directories that only root may
//! enter, such as `/root`.
//!
//! The app gets its own mount namespace. In it, a traversable tmpfs covers each restricted directory and contains only
//! the required paths. The rest of the machine is unaffected, and the mounts disappear with the app's last process.

use rustix::fs::Mode;
use rustix::mount::{
    MountFlags, MountPropagationFlags, mount, mount_bind, mount_bind_recursive, mount_change, mount_remount,
};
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
pub(crate) struct BindMounts {
    /// The restricted directories to cover. Of several nested ones, only the outermost is listed.
    #[serde(rename = "closed")]
    restricted: BTreeSet<PathBuf>,
    /// The directories and files under them to bind-mount.
    #[serde(rename = "needed")]
    required: BTreeSet<PathBuf>,
}

impl BindMounts {
    /// Determines the mounts needed to reach the data directory and an executable, or `None` if none are needed.
    pub(crate) fn required_for(data: &Path, program: &Path) -> Option<Self> {
        let mut mounts = Self::default();
        let external_program = if program.starts_with(data) { None } else { Some(program.to_owned()) };
        let interpreter_prefixes = interpreter_prefixes(program).into_iter().filter(|dir| !dir.starts_with(data));
        for required in interpreter_prefixes.chain(external_program).chain([data.to_owned()]) {
            if let Some(restricted) = required.ancestors().skip(1).filter(|dir| is_restricted(dir)).last() {
                mounts.restricted.insert(restricted.to_owned());
                mounts.required.insert(required);
            }
        }
        if mounts.required.is_empty() { None } else { Some(mounts) }
    }

    /// Moves the calling thread to a new mount namespace with these mounts. Processes that it starts inherit them.
    pub(crate) fn apply(&self) -> io::Result<()> {
        self.mount().map_err(|error| {
            let restricted: Vec<_> = self.restricted.iter().map(|dir| dir.display().to_string()).collect();
            io::Error::other(format!(
                "apps have no permission to enter directory {}, and the worker cannot bind-mount the paths under it ({error}); run `chmod o+x` \
                 on it, or set another node.data_dir",
                restricted.join(" and ")
            ))
        })
    }

    /// Covers the restricted directories, and bind-mounts the required paths under them.
    fn mount(&self) -> io::Result<()> {
        unshare_mounts()?;
        // Open the paths before the tmpfs mounts hide them.
        let required =
            self.required.iter().map(|path| Ok((path, File::open(path)?))).collect::<io::Result<Vec<_>>>()?;
        let mask = umask(Mode::from_raw_mode(0o022));
        for dir in &self.restricted {
            let options = c"mode=0711,size=64k";
            mount("longshore", dir.as_path(), "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, options)?;
        }
        for (path, source) in required {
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

/// Moves the calling thread to a new mount namespace, in which a directory is read-only.
pub(crate) fn mount_read_only(dir: &Path) -> io::Result<()> {
    unshare_mounts()?;
    mount_bind(dir, dir)?;
    Ok(mount_remount(dir, MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV, "")?)
}

/// Moves the calling thread to a new mount namespace.
#[expect(deprecated, reason = "its replacement is unsafe because of a flag that is not used here")]
pub(crate) fn unshare_mounts() -> io::Result<()> {
    // This also gives the thread its own umask.
    rustix::thread::unshare(UnshareFlags::NEWNS)?;
    // Later mounts of the host propagate into this namespace, but not the other way round.
    Ok(mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}

/// Whether unprivileged users lack permission to enter a directory.
fn is_restricted(dir: &Path) -> bool {
    fs::metadata(dir).is_ok_and(|metadata| metadata.permissions().mode() & 0o001 == 0)
}

/// Returns the installation prefix of a script's interpreter, such as `/root/python` for `#!/root/python/bin/python3`.
/// If the interpreter is a symlink, also returns the prefix of its target.
fn interpreter_prefixes(program: &Path) -> Vec<PathBuf> {
    let interpreter_path = interpreter(program).filter(|path| path.is_absolute() && path.is_file());
    let resolved = interpreter_path.as_ref().and_then(|path| path.canonicalize().ok());
    let prefix_of = |path: PathBuf| Some(path.parent().filter(|bin| bin.ends_with("bin"))?.parent()?.to_owned());
    [interpreter_path, resolved]
        .into_iter()
        .flatten()
        .filter_map(prefix_of)
        .filter(|dir| is_trusted_path(dir))
        .collect()
}

/// Whether a path has no symlinks, and root or the worker's user owns all its directories. The app chooses the path,
/// so it must be unable to change what the path resolves to.
fn is_trusted_path(dir: &Path) -> bool {
    let has_trusted_uid = |path: &Path| {
        path.symlink_metadata()
            .is_ok_and(|metadata| metadata.is_dir() && [0, geteuid().as_raw()].contains(&metadata.uid()))
    };
    dir.canonicalize().is_ok_and(|real| real == dir) && dir.ancestors().all(has_trusted_uid)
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
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        let data = root.join("home/a/data");
        let python = root.join("home/python");
        fs::create_dir_all(&data).unwrap();
        fs::create_dir_all(python.join("bin")).unwrap();
        fs::write(python.join("bin/python3"), "").unwrap();
        let program = root.join("run");
        fs::write(&program, format!("#!{}/bin/python3 -u\n", python.display())).unwrap();
        let mode = |path: &str, mode| fs::set_permissions(root.join(path), Permissions::from_mode(mode)).unwrap();

        mode("", 0o755);
        assert_eq!(BindMounts::required_for(&data, &program), None);
        mode("home/a", 0o700);
        let mounts = BindMounts::required_for(&data, &program).unwrap();
        assert_eq!((mounts.restricted, mounts.required), ([root.join("home/a")].into(), [data.clone()].into()));
        mode("home", 0o750);
        let mounts = BindMounts::required_for(&data, &program).unwrap();
        assert_eq!((mounts.restricted, mounts.required), ([root.join("home")].into(), [data.clone(), python].into()));

        // Another app's data does not count as an interpreter installation, even through a symlink.
        fs::create_dir_all(data.join("other/bin")).unwrap();
        fs::write(data.join("other/bin/x"), "").unwrap();
        std::os::unix::fs::symlink(data.join("other"), root.join("home/link")).unwrap();
        for dir in [data.join("other"), root.join("home/link"), root.join("home/python/../a/data/other")] {
            fs::write(&program, format!("#!{}/bin/x\n", dir.display())).unwrap();
            assert_eq!(BindMounts::required_for(&data, &program).unwrap().required, [data.clone()].into());
        }
    }
}
