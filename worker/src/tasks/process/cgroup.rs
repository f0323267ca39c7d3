//! The cgroup of one run. It contains all processes of the task, and limits their total memory and CPU time.
//!
//! With cgroup v2 it is in the subtree that systemd delegates to the [`TasksUnit`], or under `/sys/fs/cgroup/longshore`
//! without systemd. Under the worker's own cgroup it would prevent systemd from restarting the worker, because a cgroup
//! whose children have limits cannot contain processes. cgroup v1 has no such rule, and has a directory per controller.

use super::systemd::TasksUnit;
use longshore_wire::task::Limits;
use serde::{Deserialize, Serialize};
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The parent of the tasks' v2 cgroups on a machine without systemd.
const FALLBACK_PARENT: &str = "/sys/fs/cgroup/longshore";
/// The CFS period to which the CPU quota applies. This is the kernel's default.
const CPU_PERIOD_MICROS: u64 = 100_000;
/// The kernel rejects a quota below 1 ms.
const MIN_CPU_QUOTA_MICROS: u64 = 1000;
/// When written to a cgroup's `tasks` file, this id means the calling thread.
const CURRENT_THREAD_ID: u32 = 0;

/// The location of a run's cgroup. The cgroup exists only if the guard has permission to create it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cgroup {
    /// With cgroup v1: one directory for each controller.
    V1 { freezer: PathBuf, memory: PathBuf, cpu: PathBuf },
    /// With cgroup v2: the directory in the unified hierarchy.
    V2(PathBuf),
}

/// Which limits the cgroup enforces.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct EnforcedLimits {
    pub(crate) memory: bool,
    pub(crate) cpu: bool,
}

impl EnforcedLimits {
    /// Names the limits that are set, but not enforced.
    pub(crate) fn warning(self, limits: &Limits) -> Option<String> {
        let (effect, controllers) = match (limits.memory.is_some() && !self.memory, limits.cpu.is_some() && !self.cpu) {
            (false, false) => return None,
            (true, false) => ("limits.memory applies only to each process", "memory"),
            (false, true) => ("limits.cpu is not enforced", "cpu"),
            (true, true) => {
                ("limits.cpu is not enforced, and limits.memory applies only to each process", "cpu and memory")
            }
        };
        Some(format!(
            "{effect}: the worker cannot create a cgroup for {controllers}; it must run as root, on a kernel that has enabled the controller"
        ))
    }
}

impl Cgroup {
    /// Whether the machine has cgroup v2.
    fn is_unified() -> bool {
        Path::new(CGROUP_ROOT).join("cgroup.controllers").exists()
    }

    /// Whether the limits of the worker's cgroup apply to its tasks. With v2, a root worker moves them out of it.
    pub(crate) fn inherits_worker_limits() -> bool {
        !(Self::is_unified() && rustix::process::geteuid().is_root())
    }

    /// Chooses the location for the run with this id, without creating anything.
    pub(crate) fn for_run(id: &str) -> Self {
        if Self::is_unified() {
            return Self::V2(TasksUnit::get().map_or_else(|| FALLBACK_PARENT.into(), TasksUnit::cgroup).join(id));
        }
        let proc_cgroup = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let [freezer, memory, cpu] = ["freezer", "memory", "cpu"].map(|controller| {
            let mount_point = Path::new(CGROUP_ROOT).join(controller);
            // Inside a container, the container's own cgroup is the root of the mount.
            let parent = controller_path(&proc_cgroup, controller)
                .map(|path| mount_point.join(path))
                .filter(|parent| parent.exists());
            parent.unwrap_or(mount_point).join(format!("longshore-{id}"))
        });
        Self::V1 { freezer, memory, cpu }
    }

    /// Returns the directories of the freezer, memory and CPU controllers. With cgroup v2 all three are the same.
    pub(crate) fn dirs(&self) -> [&Path; 3] {
        match self {
            Self::V1 { freezer, memory, cpu } => [freezer, memory, cpu],
            Self::V2(path) => [path; 3],
        }
    }

    /// Creates the cgroup for a process, as far as permissions allow. That process must then call [`Cgroup::join`].
    pub(crate) fn create(&self, pid: u32, limits: &Limits) -> EnforcedLimits {
        let quota =
            limits.cpu.map(|millicores| (u64::from(millicores) * CPU_PERIOD_MICROS / 1000).max(MIN_CPU_QUOTA_MICROS));
        match self {
            Self::V1 { freezer, memory, cpu } => {
                let create = |dir| fs::create_dir(dir).is_ok();
                create(freezer);
                let limit_memory = |bytes| {
                    let is_set = create(memory) && write_control(memory, "memory.limit_in_bytes", bytes);
                    write_control(memory, "memory.memsw.limit_in_bytes", bytes);
                    is_set
                };
                let cpu = quota.is_some_and(|quota| create(cpu) && write_control(cpu, "cpu.cfs_quota_us", quota));
                EnforcedLimits { memory: limits.memory.is_some_and(limit_memory), cpu }
            }
            Self::V2(path) => {
                // Only systemd may write above a delegated cgroup, or create it.
                let root = path.starts_with(FALLBACK_PARENT).then_some(Path::new(CGROUP_ROOT));
                if root.is_some() {
                    let _ = fs::create_dir(FALLBACK_PARENT);
                }
                for parent in root.into_iter().chain(path.parent()) {
                    write_control(parent, "cgroup.subtree_control", "+memory");
                    if quota.is_some() && can_enable_controllers(parent) {
                        write_control(parent, "cgroup.subtree_control", "+cpu");
                    }
                }
                let _ = fs::create_dir(path);
                move_or_remove(path, "cgroup.procs", pid);
                let limit_memory = |bytes| {
                    write_control(path, "memory.swap.max", 0);
                    write_control(path, "memory.max", bytes)
                };
                let cpu =
                    quota.is_some_and(|quota| write_control(path, "cpu.max", format!("{quota} {CPU_PERIOD_MICROS}")));
                EnforcedLimits { memory: limits.memory.is_some_and(limit_memory), cpu }
            }
        }
    }

    /// Moves the calling process, which must be single-threaded, into the cgroup. Returns which of the limits that
    /// [`Cgroup::create`] configured are in effect.
    ///
    /// With cgroup v1 a thread can move itself immediately. Any other move waits for an RCU grace period, 10 ms or
    /// more.
    pub(crate) fn join(&self, configured: EnforcedLimits) -> EnforcedLimits {
        let Self::V1 { freezer, memory, cpu } = self else { return configured };
        let join = |dir| move_or_remove(dir, "tasks", CURRENT_THREAD_ID);
        join(freezer);
        EnforcedLimits { memory: configured.memory && join(memory), cpu: configured.cpu && join(cpu) }
    }

    /// Moves the calling process, which must be single-threaded, into the cgroup of a running task, as far as that
    /// exists. Returns which limits it can enforce.
    pub(crate) fn join_running(&self) -> io::Result<EnforcedLimits> {
        let join = |dir: &Path, members_file| {
            let has_joined = write_control(dir, members_file, CURRENT_THREAD_ID);
            if !has_joined && dir.exists() {
                return Err(io::Error::other(format!("cannot join the task's cgroup {}", dir.display())));
            }
            Ok(has_joined)
        };
        match self {
            Self::V1 { freezer, memory, cpu } => {
                join(freezer, "tasks")?;
                Ok(EnforcedLimits { memory: join(memory, "tasks")?, cpu: join(cpu, "tasks")? })
            }
            Self::V2(path) => {
                join(path, "cgroup.procs")?;
                Ok(EnforcedLimits { memory: path.join("memory.max").exists(), cpu: path.join("cpu.max").exists() })
            }
        }
    }

    /// With cgroup v2, moves a run's cleanup process out of the worker's cgroup, as the task was, so that `systemctl
    /// kill` spares it.
    pub(crate) fn move_cleaner(&self, pid: u32) {
        if let Self::V2(path) = self {
            let cleaners = path.with_file_name("cleaners");
            let _ = fs::create_dir(&cleaners);
            write_control(&cleaners, "cgroup.procs", pid);
        }
    }

    /// Returns the CPU time that the run has used. Only a v2 cgroup accounts for it, because a run has no `cpuacct` one.
    pub(crate) fn cpu_time(&self) -> Option<Duration> {
        let Self::V2(path) = self else { return None };
        let counters = fs::read_to_string(path.join("cpu.stat")).ok()?;
        counters.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok()).map(Duration::from_micros)
    }

    /// Whether the kernel's OOM killer has killed a process in the cgroup.
    pub(crate) fn had_oom_kill(&self) -> bool {
        match self {
            Self::V1 { memory, .. } => has_counted(&memory.join("memory.oom_control"), "oom_kill"),
            Self::V2(path) => has_counted(&path.join("memory.events"), "oom_kill"),
        }
    }

    /// Whether an OOM kill is due to the cgroup's own limit, and not to the machine's memory. v1 does not count that.
    pub(crate) fn may_have_hit_memory_limit(&self) -> bool {
        let Self::V2(path) = self else { return true };
        has_counted(&path.join("memory.events"), "oom")
    }
}

/// Whether a file of counters has this one above 0.
fn has_counted(file: &Path, counter: &str) -> bool {
    let counters = fs::read_to_string(file).unwrap_or_default();
    counters.lines().filter_map(|line| line.split_once(' ')).any(|(name, count)| name == counter && count != "0")
}

/// Only the machine's root cgroup, which has no type, may have both processes and controllers. In a container's root
/// the kernel refuses `memory`, but accepts `cpu` and makes all child cgroups unusable.
fn can_enable_controllers(dir: &Path) -> bool {
    !dir.join("cgroup.type").exists() || fs::read(dir.join("cgroup.procs")).is_ok_and(|pids| pids.is_empty())
}

/// Moves a process or thread into a cgroup, and removes the cgroup if that fails. The cleaner would treat an empty
/// cgroup as proof that no process is left.
fn move_or_remove(dir: &Path, members_file: &str, id: u32) -> bool {
    let has_moved = write_control(dir, members_file, id);
    if !has_moved {
        let _ = fs::remove_dir(dir);
    }
    has_moved
}

/// Writes a value to a control file of a cgroup. Returns whether that succeeded.
fn write_control(dir: &Path, name: &str, value: impl ToString) -> bool {
    let file = OpenOptions::new().write(true).open(dir.join(name));
    file.and_then(|mut file| file.write_all(value.to_string().as_bytes())).is_ok()
}

/// Finds a controller's path in the content of `/proc/self/cgroup`, whose lines look like `3:cpu,cpuacct:/a/b`.
fn controller_path<'a>(proc_cgroup: &'a str, controller: &str) -> Option<&'a str> {
    proc_cgroup.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers.split(',').any(|name| name == controller).then_some(path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};

    #[test]
    fn machine_without_the_memory_controller_limits_the_cpu_and_names_the_other_limit() {
        let parent = tempfile::tempdir().unwrap();
        fs::create_dir(parent.path().join("run")).unwrap();
        for name in ["cgroup.type", "cgroup.procs", "run/cgroup.procs", "run/cpu.max"] {
            fs::write(parent.path().join(name), "").unwrap();
        }
        // Unlike a file, a FIFO keeps every write.
        let subtree_control = parent.path().join("cgroup.subtree_control");
        mkfifoat(CWD, &subtree_control, Mode::RWXU).unwrap();
        let requests =
            fs::File::from(open(&subtree_control, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty()).unwrap());
        let limits = Limits { memory: Some(64 << 20), cpu: Some(500), open_files: None };
        let enforced = Cgroup::V2(parent.path().join("run")).create(1, &limits);
        // The kernel rejects a whole write that names a missing controller. Names in one write have a space between them.
        assert_eq!(io::read_to_string(requests).unwrap(), "+memory+cpu");
        assert!(enforced.warning(&limits).unwrap().starts_with("limits.memory applies only"));
        assert!(can_enable_controllers(parent.path()));
        fs::write(parent.path().join("cgroup.procs"), "1\n").unwrap();
        assert!(!can_enable_controllers(parent.path()));
    }

    #[test]
    fn oom_kill_by_the_machine_is_not_blamed_on_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let cgroup = Cgroup::V2(dir.path().to_owned());
        for count in [0, 1] {
            fs::write(dir.path().join("memory.events"), format!("max 0\noom {count}\noom_kill 1\n")).unwrap();
            assert_eq!((cgroup.had_oom_kill(), cgroup.may_have_hit_memory_limit()), (true, count > 0));
        }
    }

    #[test]
    fn finds_the_cgroup_path_of_each_controller() {
        let proc_cgroup = "4:cpuset:/x\n3:cpuacct,cpu:/a/b:c\n2:memory:/\n0::/unified\n";
        let paths = ["cpu", "memory", "freezer"].map(|controller| controller_path(proc_cgroup, controller));
        assert_eq!(paths, [Some("a/b:c"), Some(""), None]);
    }
}
