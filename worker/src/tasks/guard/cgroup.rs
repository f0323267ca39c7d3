//! The cgroup of one run: it holds all processes of the task, and limits their memory and processor time together.
//!
//! With version 2 it lies in the subtree that systemd delegates to the [`TasksUnit`]; without systemd, below
//! `/sys/fs/cgroup/longshore`. Below the worker's own cgroup it would keep systemd from starting the worker again: a cgroup whose
//! children have limits takes no process. Version 1 has no such rule, and a directory for each controller.

use super::TasksUnit;
use longshore_wire::task::Limits;
use serde::{Deserialize, Serialize};
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";
const WITHOUT_SYSTEMD: &str = "/sys/fs/cgroup/longshore";
/// Processor time is counted in periods of this length, in microseconds: the kernel's default. It takes no quota below 1 ms.
const PERIOD: u64 = 100_000;
const LEAST_QUOTA: u64 = 1000;
/// In a list of members, this id stands for the writer.
const THIS_THREAD: u32 = 0;

/// Where the cgroup is, if the guard may make it.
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
    /// For the run with this id. Makes nothing.
    pub(crate) fn choose(id: &str) -> Self {
        if Path::new(ROOT).join("cgroup.controllers").exists() {
            return Self::V2(TasksUnit::get().map_or_else(|| WITHOUT_SYSTEMD.into(), TasksUnit::cgroup).join(id));
        }
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let [freezer, memory, cpu] = ["freezer", "memory", "cpu"].map(|controller| {
            let top = Path::new(ROOT).join(controller);
            // A container sees its own cgroup at the top.
            let parent = own_path(&own, controller).map(|path| top.join(path)).filter(|parent| parent.exists());
            parent.unwrap_or(top).join(format!("longshore-{id}"))
        });
        Self::V1 { freezer, memory, cpu }
    }

    /// The directories for processes, memory and processor time.
    pub(crate) fn folders(&self) -> [&Path; 3] {
        match self {
            Self::V1 { freezer, memory, cpu } => [freezer, memory, cpu],
            Self::V2(all) => [all; 3],
        }
    }

    /// Makes it for a process, as far as this user may. That process must then call [`Cgroup::join`].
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
                    // In a container whose top cgroup has processes, `cpu` alone would make all cgroups below it unusable.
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

    /// Moves the calling process there, which must have one thread. Returns which of the limits that were `made` hold.
    ///
    /// With version 1 a thread can move itself at once. Any other move waits for an RCU grace period, 10 ms or more.
    pub(super) fn join(&self, made: Enforced) -> Enforced {
        let Self::V1 { freezer, memory, cpu } = self else { return made };
        let join = |folder| move_or_remove(folder, "tasks", THIS_THREAD);
        join(freezer);
        Enforced { memory: made.memory && join(memory), cpu: made.cpu && join(cpu) }
    }

    /// Takes a cleaner out of the worker's cgroup where the task has left it too, so that `systemctl kill` does not end it.
    pub(super) fn shelter(&self, pid: u32) {
        if let Self::V2(all) = self {
            let cleaners = all.with_file_name("cleaners");
            let _ = fs::create_dir(&cleaners);
            set(&cleaners, "cgroup.procs", pid);
        }
    }

    /// Whether the kernel has killed one of its processes for lack of memory.
    pub(super) fn was_out_of_memory(&self) -> bool {
        let counters = match self {
            Self::V1 { memory, .. } => memory.join("memory.oom_control"),
            Self::V2(all) => all.join("memory.events"),
        };
        let counters = fs::read_to_string(counters).unwrap_or_default();
        counters.lines().any(|line| line.strip_prefix("oom_kill ").is_some_and(|count| count != "0"))
    }
}

/// An empty cgroup must not stay: the cleaner would take it for proof that no process is left.
fn move_or_remove(folder: &Path, members: &str, id: u32) -> bool {
    let has_moved = set(folder, members, id);
    if !has_moved {
        let _ = fs::remove_dir(folder);
    }
    has_moved
}

fn set(folder: &Path, name: &str, value: impl ToString) -> bool {
    let file = OpenOptions::new().write(true).open(folder.join(name));
    file.and_then(|mut file| file.write_all(value.to_string().as_bytes())).is_ok()
}

/// A controller's path in `/proc/self/cgroup`, whose lines are like `3:cpu,cpuacct:/a/b`.
fn own_path<'a>(own: &'a str, controller: &str) -> Option<&'a str> {
    own.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers.split(',').any(|name| name == controller).then_some(path)
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_own_cgroup_is_found_for_each_controller() {
        let own = "4:cpuset:/x\n3:cpuacct,cpu:/a/b:c\n2:memory:/\n0::/unified\n";
        let found = ["cpu", "memory", "freezer"].map(|controller| super::own_path(own, controller));
        assert_eq!(found, [Some("a/b:c"), Some(""), None]);
    }
}
