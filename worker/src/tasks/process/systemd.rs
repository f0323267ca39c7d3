//! The transient systemd unit of a worker's tasks (docs/internals/decisions/0019-systemd-and-exec-guards.md).
//!
//! The unit provides a delegated cgroup that outlives the worker, and stops the guards at shutdown while the network
//! and mounts are still available. The worker creates it, because `node upgrade` replaces the binary but no unit file.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// How long the tasks' systemd unit may take to start. Tasks wait for it, and exclusive tasks must not miss their
/// lease.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// How often to check whether the unit has started.
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// After the unit has failed to start, tasks start without it for this long.
const START_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The systemd properties of the transient unit that holds the tasks.
const UNIT_PROPERTIES: [&str; 10] = [
    "Description=Longshore tasks",
    "Delegate=cpu memory",
    "KillMode=mixed",
    "TasksMax=infinity",
    // If the main process were OOM-killed, systemd would kill all tasks.
    "OOMScoreAdjust=-1000",
    // `systemctl isolate` would kill them too, as would tools that restart services after a library update.
    "IgnoreOnIsolate=yes",
    "RefuseManualStop=yes",
    // Units stop in reverse order, so these are still up while the tasks stop.
    "After=network.target network-online.target remote-fs.target docker.service",
    // Tasks get up to 85 s at shutdown, and Fedora's default is 45.
    "TimeoutStopSec=90",
    "Slice=system.slice",
];

/// The systemd unit that holds the tasks, if there is one. A process has only one cgroup, so all workers in the process
/// share the unit.
static UNIT: OnceLock<Option<TasksUnit>> = OnceLock::new();

/// The systemd unit that holds the cgroups of this worker's tasks.
pub(crate) struct TasksUnit {
    name: String,
    /// The system service that runs the worker. A worker in a login session has none, and systemd then stops the guards
    /// with the session.
    service: Option<WorkerService>,
    data_dir: PathBuf,
    /// When the last attempt to start the unit failed. The lock is held during an attempt.
    last_failure: Mutex<Option<Instant>>,
}

#[derive(Debug, PartialEq, Eq)]
/// The systemd system service in which the worker runs.
struct WorkerService {
    /// The unit name without the `.service` suffix.
    name: String,
    cgroup: String,
}

impl TasksUnit {
    /// Starts the unit in the background if the worker runs as root under systemd. Adopted guards need the unit too.
    pub(crate) fn init(data_dir: &Path) {
        if let Some(unit) = UNIT.get_or_init(|| Self::detect(data_dir)) {
            longshore_spawn::spawn_blocking(|| unit.ensure_running());
        }
    }

    pub(crate) fn get() -> Option<&'static Self> {
        UNIT.get()?.as_ref()
    }

    fn detect(data_dir: &Path) -> Option<Self> {
        // This is the same test as in sd_booted(3).
        if !Path::new("/run/systemd/system").is_dir() || !rustix::process::geteuid().is_root() {
            return None;
        }
        let service = WorkerService::parse(&fs::read_to_string("/proc/self/cgroup").ok()?);
        let prefix = service.as_ref().map_or("longshore", |service| &service.name).replace('@', "-");
        let name = format!("{prefix}-tasks.service");
        Some(Self { name, service, data_dir: data_dir.to_owned(), last_failure: Mutex::default() })
    }

    /// Returns the path of the delegated cgroup. With cgroup v1 it is in systemd's own hierarchy.
    pub(crate) fn cgroup(&self) -> PathBuf {
        let unified = Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
        Path::new(if unified { "/sys/fs/cgroup" } else { "/sys/fs/cgroup/systemd" })
            .join("system.slice")
            .join(&self.name)
    }

    /// Starts the unit unless it is running or has failed to start recently. Blocks.
    pub(crate) fn ensure_running(&self) {
        let mut last_failure = self.last_failure.lock().unwrap_or_else(PoisonError::into_inner);
        if self.is_running() || last_failure.is_some_and(|failed_at| failed_at.elapsed() < START_RETRY_DELAY) {
            return;
        }
        if let Err(error) = self.start() {
            tracing::warn!(unit = self.name, %error, "cannot start the tasks' systemd unit; new tasks get no cgroup until it runs");
            *last_failure = Some(Instant::now());
        }
    }

    fn is_running(&self) -> bool {
        fs::read(self.cgroup().join("main/cgroup.procs")).is_ok_and(|pids| !pids.is_empty())
    }

    fn start(&self) -> io::Result<()> {
        let mut command = Command::new("timeout");
        command.arg(START_TIMEOUT.as_secs().to_string()).env_remove("NOTIFY_SOCKET");
        command.args(["systemd-run", "--quiet", "--collect", "--no-block", "--unit", &self.name]);
        command.args(UNIT_PROPERTIES.map(|property| format!("--property={property}")));
        if let Some(WorkerService { name, cgroup }) = &self.service {
            // The worker must stop before its tasks do, or it would restart them.
            command.arg(format!("--property=Before={name}.service")).arg(format!("--setenv=WORKER_CGROUP={cgroup}"));
            command.arg(format!("--property=RequiresMountsFor=\"{}\"", self.data_dir.display()));
        }
        command.arg(format!("--setenv=MAIN_CGROUP={}", self.cgroup().join("main").display()));
        // The script is passed in a variable, so that systemd does not expand it and `pkill -f longshore` misses it.
        command.arg(concat!("--setenv=SCRIPT=", include_str!("systemd.sh")));
        let start = Instant::now();
        let output = command.args(["/bin/sh", "-c", r#"eval "$SCRIPT""#, "task-unit"]).output()?;
        // Wait even if systemd-run failed, because a previous worker process may have queued the unit already.
        while !self.is_running() {
            if start.elapsed() > START_TIMEOUT {
                let stderr = String::from_utf8_lossy(&output.stderr);
                return Err(io::Error::other(format!(
                    "the tasks' systemd unit is not running after {START_TIMEOUT:?}. {}",
                    stderr.trim()
                )));
            }
            std::thread::sleep(START_POLL_INTERVAL);
        }
        Ok(())
    }
}

impl WorkerService {
    /// Finds the service in the content of `/proc/self/cgroup`. Returns `None` for a user's session or service.
    fn parse(cgroups: &str) -> Option<Self> {
        let path = |marker| cgroups.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let cgroup = path(":name=systemd:").or_else(|| path("0::"))?;
        let name = cgroup.rsplit('/').next()?.strip_suffix(".service")?;
        if cgroup.starts_with("/user.slice/") {
            return None;
        }
        Some(Self { name: name.to_owned(), cgroup: cgroup.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_system_service_counts_as_the_workers_unit() {
        let service = || Some(WorkerService { name: "w@1".into(), cgroup: "/system.slice/w@1.service".into() });
        assert_eq!(WorkerService::parse("0::/system.slice/w@1.service\n"), service());
        assert_eq!(WorkerService::parse("2:cpu:/\n1:name=systemd:/system.slice/w@1.service\n0::/\n"), service());
        for other in ["0::/\n", "0::/user.slice/session-3.scope\n", "0::/user.slice/user@0.service/a.service\n", ""] {
            assert_eq!(WorkerService::parse(other), None, "{other}");
        }
    }
}
