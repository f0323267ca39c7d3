//! What this machine is, and how much of it is in use; told to the owner every minute, and as soon as the machine has changed.

use crate::socket::CurrentSession;
use longshore_wire::info::{Disk, NodeInfo, Space};
use longshore_wire::{Code, Failure, class, encode, shorten};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use sysinfo::{DiskRefreshKind, Disks, Networks, System};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

/// Time between two reports.
pub(super) const EVERY: Duration = Duration::from_secs(60);
/// The same on a metered line.
pub(super) const METERED_EVERY: Duration = Duration::from_secs(600);
/// How often changes are looked for.
const CHECK: Duration = Duration::from_secs(10);
/// A disk that does not answer must not keep anybody waiting.
const PATIENCE: Duration = Duration::from_secs(5);
/// Most disks and addresses that are named, and bytes of a text: control nodes keep a report of each worker.
const MAX_ITEMS: usize = 16;
const MAX_TEXT: usize = 96;

/// Describes this machine.
pub(crate) struct Machine {
    data: PathBuf,
    release: String,
    /// Locked while the system is asked, so that one disk that hangs costs one thread.
    asking: Arc<Mutex<()>>,
}

impl Machine {
    /// A worker of this release, with its data directory.
    pub(crate) fn new(data: PathBuf, release: String) -> Self {
        Self { data, release, asking: Arc::default() }
    }

    /// How the machine is now.
    pub(super) async fn info(&self) -> Result<NodeInfo, Failure> {
        let (data, release) = (self.data.clone(), self.release.clone());
        let asking = async {
            let guard = Arc::clone(&self.asking).lock_owned().await;
            let asking = tokio::task::spawn_blocking(move || {
                let _guard = guard;
                describe(&data, release)
            });
            asking.await
        };
        match timeout(PATIENCE, asking).await {
            Ok(Ok(info)) => Ok(info),
            Ok(Err(error)) => Err(Failure::new(Code::Internal, format!("the machine cannot be described: {error}"))),
            Err(_) => Err(Failure::new(Code::Timeout, "the machine's disks do not answer")),
        }
    }

    /// Reports to the owner for as long as the worker runs.
    pub(crate) async fn report(self: Arc<Self>, mut session: watch::Receiver<CurrentSession>, every: Duration) {
        let mut last: Option<(Instant, NodeInfo)> = None;
        loop {
            let current = session.borrow_and_update().clone();
            if let Ok(session) = current
                && let Ok(info) = self.info().await.map(for_owner)
            {
                let is_due =
                    |(at, before): &(Instant, NodeInfo)| at.elapsed() >= every || !info.is_same_machine(before);
                if last.as_ref().is_none_or(is_due) && session.notify(class::NODE_INFO, encode(&info)).await.is_ok() {
                    last = Some((Instant::now(), info));
                }
            }
            tokio::select! {
                // A new session may lead to another owner, who knows nothing yet.
                changed = session.changed() => match changed {
                    Ok(()) => last = None,
                    Err(_) => return,
                },
                () = sleep(CHECK) => {}
            }
        }
    }
}

/// The owner keeps only a summary. Containers bring addresses and mounts, which would make the traffic grow with the tasks.
fn for_owner(mut info: NodeInfo) -> NodeInfo {
    info.disks.truncate(1);
    NodeInfo { addresses: Vec::new(), ..info }
}

/// Asks the system. Blocks.
fn describe(data: &Path, release: String) -> NodeInfo {
    let memory = System::new().map_or(Space::default(), |mut system| {
        system.refresh_memory();
        Space { total: system.total_memory(), available: system.available_memory() }
    });
    let name = System::long_os_version().unwrap_or_else(|_| "unknown".to_owned());
    let kernel = System::kernel_version().unwrap_or_default();
    NodeInfo {
        system: shorten(format!("{name}, kernel {kernel}"), MAX_TEXT),
        architecture: System::cpu_arch(),
        cpus: std::thread::available_parallelism().map_or(0, |count| u32::try_from(count.get()).unwrap_or(u32::MAX)),
        load: System::load_average().map_or([0.0; 3], |load| [load.one, load.five, load.fifteen]),
        memory,
        disks: disks(data),
        addresses: addresses(),
        uptime_s: System::uptime().unwrap_or_default(),
        release,
    }
}

fn disks(data: &Path) -> Vec<Disk> {
    let own = rustix::fs::statvfs(data).ok().map(|found| Disk {
        path: shorten(data.display().to_string(), MAX_TEXT),
        total: found.f_blocks * found.f_frsize,
        available: found.f_bavail * found.f_frsize,
    });
    let listed = Disks::new_with_refreshed_list_specifics(DiskRefreshKind::nothing().with_storage());
    let mut others: Vec<Disk> = Vec::new();
    for disk in listed.iter().flat_map(|disks| disks.iter()) {
        let path = shorten(disk.mount_point().display().to_string(), MAX_TEXT);
        others.push(Disk { path, total: disk.total_space(), available: disk.available_space() });
    }
    others.sort_by(|one, other| one.path.cmp(&other.path));
    own.into_iter().chain(others).take(MAX_ITEMS).collect()
}

fn addresses() -> Vec<IpAddr> {
    let Ok(networks) = Networks::new_with_refreshed_list() else { return Vec::new() };
    let all = networks.values().flat_map(|network| network.ip_networks()).map(|network| network.addr);
    let sorted: BTreeSet<IpAddr> = all.filter(|address| !address.is_loopback()).collect();
    sorted.into_iter().take(MAX_ITEMS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::info::MAX_INFO;

    #[tokio::test]
    async fn the_machine_is_described_in_few_bytes() {
        let machine = Machine::new(std::env::temp_dir(), "1.2.3".to_owned());
        let info = machine.info().await.unwrap();
        assert!(info.cpus > 0 && info.memory.total > 0 && info.uptime_s > 0 && info.disks[0].total > 0, "{info:?}");
        assert!(info.memory.available <= info.memory.total, "{info:?}");
        assert!(encode(&info).len() <= MAX_INFO);
        assert!(info.is_same_machine(&NodeInfo { load: [9.0; 3], uptime_s: 1, ..info.clone() }));
        assert!(!info.is_same_machine(&NodeInfo { addresses: vec!["10.9.8.7".parse().unwrap()], ..info.clone() }));
    }
}
