//! The cgroup of one run. It contains all processes of the task, and limits their total memory and CPU time.
//!
//! With cgroup v2 it is in the subtree that systemd delegates to the [`TasksUnit`], or under `/sys/fs/cgroup/longshore`
//! without systemd. Under the worker's own cgroup it would prevent systemd from restarting the worker, because a cgroup
//! whose children have limits cannot contain processes. cgroup v1 has no such rule, and has a directory per controller.

use super::TasksUnit;
use longshore_wire::task::Limits;
use serde::{Deserialize, Serialize};
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";
/// The parent of the tasks' v2 cgroups on a machine without systemd.
const WITHOUT_SYSTEMD: &str = "/sys/fs/cgroup/longshore";
/// The CFS period to which the CPU quota applies. This is the kernel's default.
const PERIOD: u64 = 100_000;
/// The kernel rejects a quota below 1 ms.
const LEAST_QUOTA: u64 = 1000;
/// When written to a cgroup's `tasks` file, this id means the calling thread.
const THIS_THREAD: u32 = 0;

/// The location of a run's cgroup. The cgroup exists only if the guard has permission to create it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cgroup {
    V1 { freezer: PathBuf, memory: PathBuf, cpu: PathBuf },
    V2(PathBuf),
}

/// Which limits the cgroup enforces.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Enforced {
    pub(super) memory: bool,
    pub(super) cpu: bool,
}

impl Cgroup {
    /// Chooses the location for the run with this id, without creating anything.
    pub(crate) fn choose(id: &str) -> Self {
        if Path::new(ROOT).join("cgroup.controllers").exists() {
            return Self::V2(TasksUnit::get().map_or_else(|| WITHOUT_SYSTEMD.into(), TasksUnit::cgroup).join(id));
        }
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let [freezer, memory, cpu] = ["freezer", "memory", "cpu"].map(|controller| {
            let top = Path::new(ROOT).join(controller);
            // Inside a container, the container's own cgroup is the root of the mount.
            let parent = own_path(&own, controller).map(|path| top.join(path)).filter(|parent| parent.exists());
            parent.unwrap_or(top).join(format!("longshore-{id}"))
        });
        Self::V1 { freezer, memory, cpu }
    }

    /// Returns the directories of the freezer, memory and CPU controllers. With cgroup v2 all three are the same.
    pub(crate) fn folders(&self) -> [&Path; 3] {
        match self {
            Self::V1 { freezer, memory, cpu } => [freezer, memory, cpu],
            Self::V2(all) => [all; 3],
        }
    }

    /// Creates the cgroup for a process, as far as permissions allow. That process must then call [`Cgroup::join`].
    pub(super) fn make(&self, pid: u32, limits: &Limits) -> Enforced {
        let quota = limits.cpu.map(|thousandths| (u64::from(thousandths) * PERIOD / 1000).max(LEAST_QUOTA));
        match self {
            Self::V1 { freezer, memory, cpu } => {
                let make = |folder| fs::create_dir(folder).is_ok();
                make(freezer);
                let limit = |bytes| {
                    let is_set = make(memory) && set(memory, "memory.limit_in_bytes", bytes);
                    set(memory, "memory.memsw.limit_in_bytes", bytes);
                    is_set
                };
                let cpu = quota.is_some_and(|quota| make(cpu) && set(cpu, "cpu.cfs_quota_us", quota));
                Enforced { memory: limits.memory.is_some_and(limit), cpu }
            }
            Self::V2(all) => {
                // Only systemd may write above a delegated cgroup, or create it.
                let root = all.starts_with(WITHOUT_SYSTEMD).then_some(Path::new(ROOT));
                if root.is_some() {
                    let _ = fs::create_dir(WITHOUT_SYSTEMD);
                }
                for parent in root.into_iter().chain(all.parent()) {
                    // In a container whose root cgroup has processes, `cpu` alone would make all child cgroups
                    // unusable.
                    if set(parent, "cgroup.subtree_control", "+memory") && quota.is_some() {
                        set(parent, "cgroup.subtree_control", "+cpu");
                    }
                }
                let _ = fs::create_dir(all);
                move_or_remove(all, "cgroup.procs", pid);
                let limit = |bytes| {
                    set(all, "memory.swap.max", 0);
                    set(all, "memory.max", bytes)
                };
                let cpu = quota.is_some_and(|quota| set(all, "cpu.max", format!("{quota} {PERIOD}")));
                Enforced { memory: limits.memory.is_some_and(limit), cpu }
            }
        }
    }

    /// Moves the calling process, which must be single-threaded, into the cgroup. Returns which of the limits that
    /// [`Cgroup::make`] configured are in effect.
    ///
    /// With cgroup v1 a thread can move itself immediately. Any other move waits for an RCU grace period, 10 ms or
    /// more.
    pub(super) fn join(&self, made: Enforced) -> Enforced {
        let Self::V1 { freezer, memory, cpu } = self else { return made };
        let join = |folder| move_or_remove(folder, "tasks", THIS_THREAD);
        join(freezer);
        Enforced { memory: made.memory && join(memory), cpu: made.cpu && join(cpu) }
    }

    /// With cgroup v2, moves a cleaner out of the worker's cgroup, as the task was, so that `systemctl kill` spares it.
    pub(super) fn shelter(&self, pid: u32) {
        if let Self::V2(all) = self {
            let cleaners = all.with_file_name("cleaners");
            let _ = fs::create_dir(&cleaners);
            set(&cleaners, "cgroup.procs", pid);
        }
    }

    /// Whether the kernel's OOM killer has killed a process in the cgroup.
    pub(super) fn was_out_of_memory(&self) -> bool {
        let counters = match self {
            Self::V1 { memory, .. } => memory.join("memory.oom_control"),
            Self::V2(all) => all.join("memory.events"),
        };
        let counters = fs::read_to_string(counters).unwrap_or_default();
        counters.lines().any(|line| line.strip_prefix("oom_kill ").is_some_and(|count| count != "0"))
    }
}

/// Moves a process or thread into a cgroup, and removes the cgroup if that fails. The cleaner would treat an empty
/// cgroup as proof that no process is left.
fn move_or_remove(folder: &Path, members: &str, id: u32) -> bool {
    let has_moved = set(folder, members, id);
    if !has_moved {
        let _ = fs::remove_dir(folder);
    }
    has_moved
}

/// Writes a value to a control file of a cgroup. Returns whether that succeeded.
fn set(folder: &Path, name: &str, value: impl ToString) -> bool {
    let file = OpenOptions::new().write(true).open(folder.join(name));
    file.and_then(|mut file| file.write_all(value.to_string().as_bytes())).is_ok()
}

/// Finds a controller's path in the content of `/proc/self/cgroup`, whose lines look like `3:cpu,cpuacct:/a/b`.
fn own_path<'a>(own: &'a str, controller: &str) -> Option<&'a str> {
    own.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers.split(',').any(|name| name == controller).then_some(path)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn finds_the_cgroup_path_of_each_controller() {
        let own = "4:cpuset:/x\n3:cpuacct,cpu:/a/b:c\n2:memory:/\n0::/unified\n";
        let found = ["cpu", "memory", "freezer"].map(|controller| super::own_path(own, controller));
        assert_eq!(found, [Some("a/b:c"), Some(""), None]);
    }
}
