//! The transient systemd unit of a worker's tasks (docs/decisions/0019-systemd-and-exec-guards.md).
//!
//! It provides a delegated cgroup that outlives the worker, and stops the guards at shutdown while network and mounts are still
//! there. The worker creates it itself, since `node upgrade` replaces the binary but no unit file.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Time for the unit to start. Tasks wait for it, and exclusive ones must not miss their lease.
const START: Duration = Duration::from_secs(15);
/// How often that is checked.
const POLL: Duration = Duration::from_millis(50);
/// After a failure, tasks start without waiting for the unit for this long.
const RETRY: Duration = Duration::from_secs(60);
const PROPERTIES: [&str; 9] = [
    "Description=Longshore tasks",
    "Delegate=cpu memory",
    "KillMode=mixed",
    "TasksMax=infinity",
    // The death of the main process would take all tasks with it.
    "OOMScoreAdjust=-1000",
    // So would `systemctl isolate`, and tools that restart services after a library update.
    "IgnoreOnIsolate=yes",
    "RefuseManualStop=yes",
    // Units stop in the reverse order.
    "After=network.target network-online.target remote-fs.target docker.service",
    "Slice=system.slice",
];

/// A process has one cgroup, so all its workers share the unit.
static UNIT: OnceLock<Option<TasksUnit>> = OnceLock::new();

/// The unit that holds the cgroups of this worker's tasks.
pub(crate) struct TasksUnit {
    name: String,
    /// The system service that runs the worker. In a login session there is none, and systemd stops the guards with the session.
    service: Option<Service>,
    data_dir: PathBuf,
    /// When the last attempt to start it failed. Locked during an attempt.
    failed: Mutex<Option<Instant>>,
}

#[derive(Debug, PartialEq, Eq)]
struct Service {
    /// Without `.service`.
    name: String,
    cgroup: String,
}

impl TasksUnit {
    /// Starts the unit in the background if the worker is root under systemd. Guards that run already need it too.
    pub(crate) fn init(data_dir: &Path) {
        if let Some(unit) = UNIT.get_or_init(|| Self::detect(data_dir)) {
            tokio::task::spawn_blocking(|| unit.ensure_running());
        }
    }

    pub(super) fn get() -> Option<&'static Self> {
        UNIT.get()?.as_ref()
    }

    fn detect(data_dir: &Path) -> Option<Self> {
        // The test of sd_booted(3).
        if !Path::new("/run/systemd/system").is_dir() || !rustix::process::geteuid().is_root() {
            return None;
        }
        let service = Service::parse(&fs::read_to_string("/proc/self/cgroup").ok()?);
        let prefix = service.as_ref().map_or("longshore", |service| &service.name).replace('@', "-");
        let name = format!("{prefix}-tasks.service");
        Some(Self { name, service, data_dir: data_dir.to_owned(), failed: Mutex::default() })
    }

    /// The delegated cgroup. With cgroup v1 it is in systemd's own hierarchy.
    pub(super) fn cgroup(&self) -> PathBuf {
        let unified = Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
        Path::new(if unified { "/sys/fs/cgroup" } else { "/sys/fs/cgroup/systemd" })
            .join("system.slice")
            .join(&self.name)
    }

    /// Starts the unit unless it runs. Blocks.
    pub(super) fn ensure_running(&self) {
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_running() || failed.is_some_and(|at| at.elapsed() < RETRY) {
            return;
        }
        if let Err(error) = self.start() {
            tracing::warn!(unit = self.name, %error, "cannot start the tasks' systemd unit; new tasks get no cgroup until it runs");
            *failed = Some(Instant::now());
        }
    }

    fn is_running(&self) -> bool {
        fs::read(self.cgroup().join("main/cgroup.procs")).is_ok_and(|pids| !pids.is_empty())
    }

    fn start(&self) -> io::Result<()> {
        let mut command = Command::new("timeout");
        command.arg(START.as_secs().to_string()).env_remove("NOTIFY_SOCKET");
        command.args(["systemd-run", "--quiet", "--collect", "--no-block", "--unit", &self.name]);
        command.args(PROPERTIES.map(|property| format!("--property={property}")));
        if let Some(Service { name, cgroup }) = &self.service {
            // The worker must be gone before its tasks are stopped, or it would restart them.
            command.arg(format!("--property=Before={name}.service")).arg(format!("--setenv=WORKER_CGROUP={cgroup}"));
            command.arg(format!("--property=RequiresMountsFor=\"{}\"", self.data_dir.display()));
        }
        command.arg(format!("--setenv=MAIN_CGROUP={}", self.cgroup().join("main").display()));
        // In a variable, so that systemd expands nothing in it and `pkill -f longshore` does not match it.
        command.arg(concat!("--setenv=SCRIPT=", include_str!("systemd.sh")));
        let start = Instant::now();
        let output = command.args(["/bin/sh", "-c", r#"eval "$SCRIPT""#, "task-unit"]).output()?;
        // Also after an error: an earlier worker may have queued the unit.
        while !self.is_running() {
            if start.elapsed() > START {
                let stderr = String::from_utf8_lossy(&output.stderr);
                return Err(io::Error::other(format!("not running after {START:?}. {}", stderr.trim())));
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }
}

impl Service {
    /// From the text of `/proc/self/cgroup`.
    fn parse(cgroups: &str) -> Option<Self> {
        let path = |marker| cgroups.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let cgroup = path(":name=systemd:").or_else(|| path("0::"))?;
        let name = cgroup.rsplit('/').next()?.strip_suffix(".service")?;
        (!cgroup.starts_with("/user.slice/")).then(|| Self { name: name.to_owned(), cgroup: cgroup.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_system_service_counts_as_the_workers_unit() {
        let service = || Some(Service { name: "w@1".into(), cgroup: "/system.slice/w@1.service".into() });
        assert_eq!(Service::parse("0::/system.slice/w@1.service\n"), service());
        assert_eq!(Service::parse("2:cpu:/\n1:name=systemd:/system.slice/w@1.service\n0::/\n"), service());
        for other in ["0::/\n", "0::/user.slice/session-3.scope\n", "0::/user.slice/user@0.service/a.service\n", ""] {
            assert_eq!(Service::parse(other), None, "{other}");
        }
    }
}
