//! A small disk for simulating power cuts: ext4 on a loop device. The disk is unmounted when dropped.
//!
//! ```text
//! file on the host ─ loop ─ outer ext4 ─ file "disk" ─ loop ─ inner ext4 ─ the data under test
//! ```
//!
//! A power cut is simulated by copying the file "disk". That file holds only what the inner file system has submitted
//! to its block device, so dirty pages in the inner file system's cache are lost. Reading the loop device would not
//! work: a direct read makes the kernel flush the device's dirty pages first, and a buffered read shows metadata that
//! was never written.
//!
//! The outer file system exists so that it can be frozen during the copy. Writes to the device then block between two
//! blocks, which makes the copy a point-in-time image even while the node keeps writing.

use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

/// The default size of the inner file system, which holds the data under test. The outer one is twice as large.
const DEFAULT_MIB: u32 = 128;

/// A mounted disk that is unmounted and deleted when dropped.
pub(crate) struct LoopDisk {
    // Field order matters: the inner file system must be unmounted first.
    /// The file system that holds the data under test.
    inner: Mount,
    /// The file system that holds the image of the inner one, and is frozen during a copy.
    outer: Mount,
    _dir: TempDir,
    mib: u32,
}

impl LoopDisk {
    /// Creates and mounts an empty disk.
    ///
    /// # Errors
    /// Returns the reason if this machine does not allow the test to mount a loop device.
    pub(crate) fn new() -> Result<Self, String> {
        Self::with_size(DEFAULT_MIB)
    }

    pub(crate) fn with_size(mib: u32) -> Result<Self, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("mounting a file needs root".to_owned());
        }
        Self::create(mib, |image| {
            run("truncate", &["-s", &format!("{mib}M")], &[image])?;
            format(image)
        })
    }

    /// Returns the mount point.
    pub(crate) fn path(&self) -> &Path {
        &self.inner.0
    }

    /// Simulates a power cut: returns a new disk with the current contents of this disk's block device. Processes that
    /// write to this disk keep running.
    pub(crate) fn power_cut_copy(&self) -> Self {
        let result = Self::create(self.mib, |copy| {
            let _frozen = FreezeGuard::new(&self.outer.0)?;
            run("cp", &["--sparse=always"], &[&image(&self.outer), copy])
        });
        result.unwrap_or_else(|error| panic!("failed to copy the disk: {error}"))
    }

    /// Mounts a new outer file system, lets `write_image` create the inner image in it, and mounts that image.
    fn create(mib: u32, write_image: impl FnOnce(&Path) -> Result<(), String>) -> Result<Self, String> {
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let file = dir.path().join("outer.img");
        run("truncate", &["-s", &format!("{}M", 2 * mib)], &[&file])?;
        format(&file)?;
        // The simulated power cut does not affect the host, so the host need not sync. `nobarrier` is many times faster
        // and invisible to the inner file system.
        let outer = Mount::new(&file, dir.path().join("outer"), "loop,noatime,nobarrier")?;
        write_image(&image(&outer))?;
        let inner = Mount::new(&image(&outer), dir.path().join("inner"), "loop,noatime")?;
        Ok(Self { inner, outer, _dir: dir, mib })
    }
}

/// Returns the path of the inner file system's image.
fn image(outer: &Mount) -> PathBuf {
    outer.0.join("disk")
}

/// Creates an ext4 file system in the image file.
fn format(image: &Path) -> Result<(), String> {
    run("mkfs.ext4", &["-q", "-b", "4096"], &[image])
}

/// A mounted image. The kernel releases the loop device on unmount.
struct Mount(PathBuf);

impl Mount {
    fn new(image: &Path, mount_point: PathBuf, options: &str) -> Result<Self, String> {
        std::fs::create_dir(&mount_point).map_err(|error| format!("{}: {error}", mount_point.display()))?;
        run("mount", &["-t", "ext4", "-o", options], &[image, &mount_point])?;
        Ok(Self(mount_point))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Err(error) = run("umount", &[], &[&self.0]) {
            eprintln!("{error}; falling back to a lazy unmount");
            drop(run("umount", &["--lazy"], &[&self.0]));
        }
    }
}

/// Freezes a file system until dropped. Writes block in the meantime.
struct FreezeGuard<'a>(&'a Path);

impl<'a> FreezeGuard<'a> {
    fn new(mount_point: &'a Path) -> Result<Self, String> {
        run("fsfreeze", &["--freeze"], &[mount_point]).map(|()| Self(mount_point))
    }
}

impl Drop for FreezeGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = run("fsfreeze", &["--unfreeze"], &[self.0]) {
            eprintln!("{error}");
        }
    }
}

/// Runs `executable` with `options` followed by `paths`, and returns an error if it fails.
fn run(executable: &str, options: &[&str], paths: &[&Path]) -> Result<(), String> {
    let mut command = Command::new(executable);
    command.args(options).args(paths);
    let output = command.output().map_err(|error| format!("{executable}: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{executable} {options:?} {paths:?}: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }
}
