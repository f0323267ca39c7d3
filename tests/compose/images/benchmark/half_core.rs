//! Makes processes share half a core, as on a slow till.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A control group. Its processes return to the root group when it is dropped.
pub(super) struct HalfCore(PathBuf);

impl HalfCore {
    /// Limits these processes with all their descendants.
    pub(super) fn limit(pids: &[u32]) -> Self {
        let (root, file, quota) = if Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
            ("/sys/fs/cgroup", "cpu.max", "50000 100000")
        } else {
            ("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us", "50000")
        };
        let group = Self(Path::new(root).join(format!("longshore-bench-{}", std::process::id())));
        fs::create_dir(&group.0).unwrap();
        fs::write(group.0.join(file), quota).unwrap();
        let mut pending = Vec::from_iter(pids.iter().map(u32::to_string));
        while let Some(pid) = pending.pop() {
            // It may have ended meanwhile.
            drop(fs::write(group.0.join("cgroup.procs"), &pid));
            let children = Command::new("pgrep").args(["-P", &pid]).output().unwrap().stdout;
            pending.extend(String::from_utf8(children).unwrap().lines().map(str::to_owned));
        }
        group
    }
}

impl Drop for HalfCore {
    fn drop(&mut self) {
        for pid in fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default().lines() {
            drop(fs::write(self.0.with_file_name("cgroup.procs"), pid));
        }
        drop(fs::remove_dir(&self.0));
    }
}
