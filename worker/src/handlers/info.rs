//! Collects machine information and resource usage. The owner gets a report every minute, and whenever the machine
//! itself changes.

use crate::budget::list_dir;
use crate::clock::{boot_ms, unix_ms};
use crate::data_dir::{LOCK_FILE, TASKS_DIR};
use crate::socket::CurrentSession;
use crate::tasks::Cgroup;
use longshore_archive::space::disk_fault;
use longshore_wire::diagnostics::clock_skew_ms;
use longshore_wire::info::{Disk, DiskLevel, MemoryInfo, NodeInfo};
use longshore_wire::{Code, Failure, StatusMessage, class, encode, shorten};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use sysinfo::{DiskRefreshKind, Disks, Networks, Process, ProcessRefreshKind, ProcessesToUpdate, System};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

/// How often machine information is reported to the control node that manages this worker.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The report interval on a metered link.
pub(super) const METERED_REPORT_INTERVAL: Duration = Duration::from_secs(600);
/// How often the machine is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// An unresponsive disk must not block callers for longer than this.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of disks, and of addresses, in a report. Control nodes store one report per worker, so reports
/// must stay small.
const MAX_LIST_LEN: usize = 16;
/// The maximum length of each string in a report of machine information.
const MAX_STRING_BYTES: usize = 96;
/// The files with which Debian and Ubuntu, SUSE, and ostree or bootc ask for a reboot.
const REBOOT_MARKERS: [&str; 3] = ["/run/reboot-required", "/run/reboot-needed", "/run/ostree/staged-deployment"];
/// Has a directory for each installed kernel, also where no marker is written.
const KERNELS_DIR: &str = "/lib/modules";

/// Collects and reports information about this machine.
pub(crate) struct MachineMonitor {
    data_dir: PathBuf,
    /// The release version of the running binary.
    release: String,
    config_error: Option<StatusMessage>,
    certificate_error: watch::Receiver<Option<StatusMessage>>,
    /// Held during collection, so that a hung disk blocks at most one thread.
    collect_lock: Arc<Mutex<()>>,
}

impl MachineMonitor {
    pub(crate) fn new(
        data_dir: PathBuf,
        release: String,
        config_error: Option<String>,
        certificate_error: watch::Receiver<Option<StatusMessage>>,
    ) -> Self {
        let config_error = config_error.map(Into::into);
        Self { data_dir, release, config_error, certificate_error, collect_lock: Arc::default() }
    }

    /// Collects the current machine information.
    pub(super) async fn info(&self) -> Result<NodeInfo, Failure> {
        let data_dir = self.data_dir.clone();
        let release = self.release.clone();
        let collect = async {
            let guard = Arc::clone(&self.collect_lock).lock_owned().await;
            let task = longshore_spawn::spawn_blocking(move || {
                let _guard = guard;
                collect_info(&data_dir, release)
            });
            task.await
        };
        match timeout(COLLECT_TIMEOUT, collect).await {
            Ok(Ok(info)) => Ok(NodeInfo {
                config_error: self.config_error.clone(),
                certificate_error: self.certificate_error.borrow().clone(),
                ..info
            }),
            Ok(Err(error)) => Err(Failure::new(Code::Internal, format!("cannot collect machine information: {error}"))),
            Err(_) => {
                Err(Failure::new(Code::Timeout, "timed out collecting machine information; a disk is not responding"))
            }
        }
    }

    /// Sends machine information to the control node that manages this worker, for as long as the worker runs.
    pub(crate) async fn report_loop(self: Arc<Self>, mut session: watch::Receiver<CurrentSession>, interval: Duration) {
        let mut last_report: Option<(Instant, NodeInfo)> = None;
        let mut certificate_error = self.certificate_error.clone();
        loop {
            let current = session.borrow_and_update().clone();
            if let Ok(session) = current
                && let Ok(info) = self.info().await.map(summarize)
            {
                let is_due = |(sent_at, previous): &(Instant, NodeInfo)| {
                    sent_at.elapsed() >= interval || has_changed(previous, &info, sent_at.elapsed())
                };
                if last_report.as_ref().is_none_or(is_due)
                    && session.notify(class::NODE_INFO, encode(&info)).await.is_ok()
                {
                    last_report = Some((Instant::now(), info));
                }
            }
            tokio::select! {
                // A new session may be with a different owner, which has no report yet.
                changed = session.changed() => match changed {
                    Ok(()) => last_report = None,
                    Err(_) => return,
                },
                Ok(()) = certificate_error.changed() => last_report = None,
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }
}

/// Reduces the information to the summary that the owner stores. Containers add addresses and mounts, which would
/// otherwise make the traffic grow with the number of tasks.
fn summarize(mut info: NodeInfo) -> NodeInfo {
    info.disks.truncate(1);
    NodeInfo { addresses: Vec::new(), time_ms: Some(unix_ms()), ..info }
}

/// Whether the owner needs a report early: the machine has changed, its disk has filled up, failed or recovered, or its clock
/// was set.
fn has_changed(previous: &NodeInfo, current: &NodeInfo, elapsed: Duration) -> bool {
    let expected_ms = previous.time_ms.unwrap_or(0).saturating_add(elapsed.as_secs() * 1000);
    !current.is_same_machine(previous)
        || current.disk_level() != previous.disk_level()
        || current.disk_fault != previous.disk_fault
        || current.reboot_required != previous.reboot_required
        || current.time_ms.is_some_and(|time_ms| clock_skew_ms(time_ms, expected_ms).is_some())
}

/// Queries the operating system. Blocking.
fn collect_info(data_dir: &Path, release: String) -> NodeInfo {
    let mut system = System::new().ok();
    let memory = system.as_mut().map_or(MemoryInfo::default(), |system| {
        system.refresh_memory();
        MemoryInfo { total: system.total_memory(), available: system.available_memory() }
    });
    let name = System::long_os_version().unwrap_or_else(|_| "unknown".to_owned());
    let kernel = System::kernel_version().unwrap_or_default();
    NodeInfo {
        system: shorten(format!("{name}, kernel {kernel}"), MAX_STRING_BYTES),
        architecture: System::cpu_arch(),
        cpus: std::thread::available_parallelism().map_or(0, |count| u32::try_from(count.get()).unwrap_or(u32::MAX)),
        load: System::load_average().map_or([0.0; 3], |load| [load.one, load.five, load.fifteen]),
        memory,
        memory_limit: system.as_mut().and_then(memory_limit),
        disks: disks(data_dir),
        disk_fault: disk_fault(&data_dir.join(LOCK_FILE)),
        addresses: addresses(),
        uptime_s: System::uptime().unwrap_or_default(),
        release,
        time_ms: None,
        config_error: None,
        certificate_error: None,
        reboot_required: is_reboot_required(),
    }
}

/// Whether the package manager has asked for a reboot, or a kernel was installed since the boot.
pub(super) fn is_reboot_required() -> bool {
    let uptime = Duration::from_millis(boot_ms());
    let is_new = |dir: PathBuf| {
        let age = dir.metadata().ok().and_then(|metadata| metadata.created().ok()?.elapsed().ok());
        age.is_some_and(|age| age < uptime) && !dir.ends_with(System::kernel_version().unwrap_or_default())
    };
    REBOOT_MARKERS.iter().any(|marker| Path::new(marker).exists()) || list_dir(Path::new(KERNELS_DIR)).any(is_new)
}

/// Returns the lowest cgroup limit that binds the tasks, as in a container, if it is below the machine's memory.
fn memory_limit(system: &mut System) -> Option<u64> {
    let pid = sysinfo::get_current_pid().ok()?;
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, ProcessRefreshKind::nothing());
    let worker = system.process(pid).filter(|_| Cgroup::inherits_worker_limits());
    let cgroups = [system.cgroup_limits(), worker.and_then(Process::cgroup_limits)];
    lowest_limit(cgroups.into_iter().flatten().map(|cgroup| cgroup.total_memory), system.total_memory())
}

fn lowest_limit(limits: impl IntoIterator<Item = u64>, total: u64) -> Option<u64> {
    limits.into_iter().filter(|limit| (1..total).contains(limit)).min()
}

/// Lists the size and free space of this machine's disks, starting with the one that holds the data directory. An
/// app's data may be linked to another disk, which comes first if it is shorter of space.
fn disks(data_dir: &Path) -> Vec<Disk> {
    let measure = |path: PathBuf| {
        let stats = rustix::fs::statvfs(&path).ok()?;
        let path = shorten(path.display().to_string(), MAX_STRING_BYTES);
        Some(Disk { path, total: stats.f_blocks * stats.f_frsize, available: stats.f_bavail * stats.f_frsize })
    };
    let app_dirs = list_dir(&data_dir.join(TASKS_DIR)).flat_map(|task| list_dir(&task.join("data")));
    let data_disks = app_dirs.filter(|dir| dir.is_symlink()).chain([data_dir.to_owned()]).filter_map(measure);
    // Among equals this returns the last.
    let data_disk = data_disks.max_by_key(|disk| DiskLevel::of(disk.total, disk.available));
    let listed = Disks::new_with_refreshed_list_specifics(DiskRefreshKind::nothing().with_storage());
    let mut others: Vec<Disk> = Vec::new();
    for disk in listed.iter().flat_map(|disks| disks.iter()) {
        let path = shorten(disk.mount_point().display().to_string(), MAX_STRING_BYTES);
        others.push(Disk { path, total: disk.total_space(), available: disk.available_space() });
    }
    others.sort_by(|one, other| one.path.cmp(&other.path));
    data_disk.into_iter().chain(others).take(MAX_LIST_LEN).collect()
}

/// Lists this machine's IP addresses, except loopback addresses.
fn addresses() -> Vec<IpAddr> {
    let Ok(networks) = Networks::new_with_refreshed_list() else { return Vec::new() };
    let all = networks.values().flat_map(|network| network.ip_networks()).map(|network| network.addr);
    let sorted: BTreeSet<IpAddr> = all.filter(|address| !address.is_loopback()).collect();
    sorted.into_iter().take(MAX_LIST_LEN).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::info::MAX_NODE_INFO_BYTES;

    #[test]
    fn only_a_cgroup_limit_below_the_memory_of_the_host_lowers_the_capacity() {
        for (limits, expected) in [([90, 40], 40), ([100, 90], 90), ([200, 0], 100)] {
            let memory = MemoryInfo { total: 100, available: 60 };
            let info = NodeInfo { memory, memory_limit: lowest_limit(limits, memory.total), ..NodeInfo::default() };
            assert_eq!(info.capacity().memory, expected, "{limits:?}");
        }
    }

    #[test]
    fn full_disk_and_clock_step_are_reported_early() {
        let info = |available, time_ms| NodeInfo {
            disks: vec![Disk { path: String::new(), total: 100, available }],
            time_ms: Some(time_ms),
            ..NodeInfo::default()
        };
        let is_reported = |current| has_changed(&info(50, 0), &current, Duration::from_secs(300));
        assert_eq!([info(20, 300_000), info(5, 300_000), info(50, 0)].map(is_reported), [false, true, true]);
    }

    #[tokio::test]
    async fn machine_info_is_plausible_and_within_the_size_limit() {
        let (_sender, certificate_error) = watch::channel(Some("x".repeat(9999).into()));
        let machine =
            MachineMonitor::new(std::env::temp_dir(), "1.2.3".to_owned(), Some("x".repeat(9999)), certificate_error);
        let info = machine.info().await.unwrap();
        assert!(info.cpus > 0 && info.memory.total > 0 && info.uptime_s > 0 && info.disks[0].total > 0, "{info:?}");
        assert!(info.memory.available <= info.memory.total, "{info:?}");
        assert!(encode(&info).len() <= MAX_NODE_INFO_BYTES);
        assert!(info.is_same_machine(&NodeInfo { load: [9.0; 3], uptime_s: 1, ..info.clone() }));
        assert!(!info.is_same_machine(&NodeInfo { addresses: vec!["10.9.8.7".parse().unwrap()], ..info.clone() }));
    }
}
