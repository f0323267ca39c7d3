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

const OUTER_SIZE: &str = "256M";
const INNER_SIZE: &str = "128M";

/// A mounted disk that is unmounted and deleted when dropped.
pub(crate) struct Disk {
    // Field order matters: the inner file system must be unmounted first.
    inner: Mount,
    outer: Mount,
    _dir: TempDir,
}

impl Disk {
    /// Creates and mounts an empty disk.
    ///
    /// # Errors
    /// Returns the reason if this machine does not allow the test to mount a loop device.
    pub(crate) fn new() -> Result<Self, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("mounting a file needs root".to_owned());
        }
        Self::make(|image| {
            run("truncate", &["-s", INNER_SIZE], &[image])?;
            format(image)
        })
    }

    /// Returns the mount point.
    pub(crate) fn path(&self) -> &Path {
        &self.inner.0
    }

    /// Simulates a power cut: returns a new disk with the current contents of this disk's block device. Processes that
    /// write to this disk keep running.
    pub(crate) fn cut(&self) -> Self {
        let cut = Self::make(|copy| {
            let _frozen = Frozen::new(&self.outer.0)?;
            run("cp", &["--sparse=always"], &[&image(&self.outer), copy])
        });
        cut.unwrap_or_else(|why| panic!("failed to copy the disk: {why}"))
    }

    fn make(fill: impl FnOnce(&Path) -> Result<(), String>) -> Result<Self, String> {
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let file = dir.path().join("outer.img");
        run("truncate", &["-s", OUTER_SIZE], &[&file])?;
        format(&file)?;
        // The simulated power cut does not affect the host, so the host need not sync. `nobarrier` is many times faster
        // and invisible to the inner file system.
        let outer = Mount::new(&file, dir.path().join("outer"), "loop,noatime,nobarrier")?;
        fill(&image(&outer))?;
        let inner = Mount::new(&image(&outer), dir.path().join("inner"), "loop,noatime")?;
        Ok(Self { inner, outer, _dir: dir })
    }
}

fn image(outer: &Mount) -> PathBuf {
    outer.0.join("disk")
}

fn format(image: &Path) -> Result<(), String> {
    run("mkfs.ext4", &["-q", "-b", "4096"], &[image])
}

/// A mounted image. The kernel releases the loop device on unmount.
struct Mount(PathBuf);

impl Mount {
    fn new(image: &Path, at: PathBuf, options: &str) -> Result<Self, String> {
        std::fs::create_dir(&at).map_err(|error| format!("{}: {error}", at.display()))?;
        run("mount", &["-t", "ext4", "-o", options], &[image, &at])?;
        Ok(Self(at))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Err(why) = run("umount", &[], &[&self.0]) {
            eprintln!("{why}; falling back to a lazy unmount");
            drop(run("umount", &["--lazy"], &[&self.0]));
        }
    }
}

/// Freezes a file system until dropped. Writes block in the meantime.
struct Frozen<'a>(&'a Path);

impl<'a> Frozen<'a> {
    fn new(at: &'a Path) -> Result<Self, String> {
        run("fsfreeze", &["--freeze"], &[at]).map(|()| Self(at))
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Err(why) = run("fsfreeze", &["--unfreeze"], &[self.0]) {
            eprintln!("{why}");
        }
    }
}

fn run(program: &str, options: &[&str], paths: &[&Path]) -> Result<(), String> {
    let mut command = Command::new(program);
    command.args(options).args(paths);
    let output = command.output().map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{program} {options:?} {paths:?}: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }
}
