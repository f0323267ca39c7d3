//! Throttles a process with a cgroup, as the host of a container or a small virtual machine does.

use anyhow::Context as _;
use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";
/// The kernel's default period, in microseconds.
const PERIOD_US: u32 = 100_000;

/// A cgroup with a CPU quota. It is removed on drop, if its process has exited.
pub(super) struct CpuLimit(PathBuf);

impl CpuLimit {
    /// Limits a process to `percent` of one core.
    pub(super) fn apply(pid: u32, percent: u32) -> anyhow::Result<Self> {
        let root = Path::new(ROOT);
        let is_v2 = root.join("cgroup.controllers").exists();
        let (parent, quota_file) =
            if is_v2 { (root.into(), "cpu.max") } else { (root.join("cpu"), "cpu.cfs_quota_us") };
        let limit = Self(parent.join(format!("longshore-bench-{pid}")));
        let applied = fs::create_dir(&limit.0)
            .and_then(|()| fs::write(limit.0.join(quota_file), (PERIOD_US * percent / 100).to_string()))
            .and_then(|()| fs::write(limit.0.join("cgroup.procs"), pid.to_string()));
        applied.with_context(|| format!("cannot limit the CPU with {}; this needs root", limit.0.display()))?;
        Ok(limit)
    }
}

impl Drop for CpuLimit {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
