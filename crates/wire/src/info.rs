//! The hardware and resource usage that a worker reports.

use crate::data::is_default;
use crate::resources::Resources;
use crate::{NodeId, StatusMessage, shorten};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// Maximum size of an encoded [`NodeInfo`]. Control nodes store one for each of their workers.
pub const MAX_NODE_INFO_BYTES: usize = 4 * 1024;

/// A machine's hardware, operating system and resource usage.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeInfo {
    /// Operating system and kernel.
    pub system: String,
    /// CPU architecture.
    pub architecture: String,
    /// Number of CPUs.
    pub cpus: u32,
    /// Load average over 1, 5 and 15 minutes.
    pub load: [f64; 3],
    pub memory: MemoryInfo,
    /// A lower limit on the memory of all tasks, such as that of the worker's container, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_limit: Option<u64>,
    /// The file systems, starting with the one that holds the worker's data directory.
    pub disks: Vec<Disk>,
    /// Set if the data directory cannot be written, whatever its free space.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_fault: Option<DiskFault>,
    /// The addresses of the network interfaces, excluding loopback.
    pub addresses: Vec<IpAddr>,
    /// Seconds since the machine booted.
    pub uptime_s: u64,
    /// The release of the worker's binary.
    pub release: String,
    /// The worker's clock when it sent this to its owner, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_ms: Option<u64>,
    /// Why the worker's configuration files are invalid, if it runs with the last good ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_error: Option<StatusMessage>,
    /// Why the worker would reject the certificate at one of its configured addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_error: Option<StatusMessage>,
    /// Whether installed updates take effect only after a reboot.
    #[serde(skip_serializing_if = "is_default")]
    pub reboot_required: bool,
}

/// Total and available memory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MemoryInfo {
    pub total: u64,
    pub available: u64,
}

/// A file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// The mount point.
    pub path: String,
    /// Total size in bytes.
    pub total: u64,
    /// Available space in bytes.
    pub available: u64,
}

/// How short of space a disk is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskLevel {
    Low,
    Full,
}

/// Why a disk with free space cannot be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskFault {
    NoInodes,
    ReadOnly,
}

impl DiskLevel {
    /// Each level's used fraction and free bytes. Both must be reached, because a tenth of a large disk is plenty.
    const THRESHOLDS: [(Self, f64, u64); 2] = [(Self::Full, 0.98, 256 << 20), (Self::Low, 0.9, 5 << 30)];

    /// How many more bytes a disk takes before it is low on space.
    pub fn headroom(total: u64, available: u64) -> u64 {
        let [_, (_, fraction, bytes)] = Self::THRESHOLDS;
        available.saturating_sub(bytes.min((total as f64 * (1.0 - fraction)).round() as u64))
    }

    /// Returns `None` for a disk with enough space, or of unknown size.
    pub fn of(total: u64, available: u64) -> Option<Self> {
        let used = used_fraction(total, available);
        let reached = Self::THRESHOLDS.into_iter().find(|(_, fraction, bytes)| used >= *fraction && available < *bytes);
        reached.map(|(level, ..)| level)
    }
}

/// Maximum length of [`NodeSummary::system`], chosen so that the summaries of all workers fit into one message.
const MAX_SYSTEM_NAME_BYTES: usize = 32;

/// A compact form of [`NodeInfo`], for node listings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeSummary {
    pub node: NodeId,
    /// Operating system.
    pub system: String,
    /// Number of CPUs.
    pub cpus: u32,
    /// Load average over 1 minute.
    pub load: f64,
    /// The fraction of memory in use, from 0 to 1.
    pub memory: f64,
    /// The fraction in use of the disk that holds the data directory, from 0 to 1.
    pub disk: f64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub reboot_required: bool,
}

impl NodeInfo {
    /// The totals against which reservations are counted.
    pub fn capacity(&self) -> Resources {
        Resources { memory: self.memory_limit.unwrap_or(self.memory.total), cpu: self.cpus.saturating_mul(1000) }
    }

    /// Returns the compact form of this information, for the given node's row in a listing.
    pub fn summary(&self, node: NodeId) -> NodeSummary {
        let memory = self.memory;
        let disk = self.disks.first();
        let system = self.system.split(',').next().unwrap_or_default().to_owned();
        NodeSummary {
            node,
            system: shorten(system, MAX_SYSTEM_NAME_BYTES),
            cpus: self.cpus,
            load: self.load[0],
            memory: used_fraction(memory.total, memory.available),
            disk: disk.map_or(0.0, |disk| used_fraction(disk.total, disk.available)),
            reboot_required: self.reboot_required,
        }
    }

    /// Set if the disk that holds the data directory is short of space.
    pub fn disk_level(&self) -> Option<DiskLevel> {
        self.disks.first().and_then(|disk| DiskLevel::of(disk.total, disk.available))
    }

    /// Whether the two are equal apart from volatile values: load, uptime, and memory and disk usage.
    pub fn is_same_machine(&self, other: &Self) -> bool {
        let stable_fields = |info: &Self| {
            let disks: Vec<_> = info.disks.iter().map(|disk| (disk.path.clone(), disk.total)).collect();
            (info.system.clone(), info.cpus, info.memory.total, disks, info.addresses.clone(), info.release.clone())
        };
        stable_fields(self) == stable_fields(other) && self.memory_limit == other.memory_limit
    }
}

/// Returns the fraction in use, rounded down to three decimals.
fn used_fraction(total: u64, available: u64) -> f64 {
    let thousandths = u128::from(total.saturating_sub(available)) * 1000 / u128::from(total.max(1));
    f64::from(u32::try_from(thousandths).unwrap_or_default()) / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headroom_ends_where_a_disk_is_low() {
        assert_eq!([150, 100, 50].map(|available| DiskLevel::headroom(1000, available)), [50, 0, 0]);
        assert_eq!(DiskLevel::headroom(1 << 40, 6 << 30), 1 << 30);
    }

    #[test]
    fn used_fraction_stays_between_0_and_1() {
        assert_eq!(
            [used_fraction(1000, 250), used_fraction(0, 0), used_fraction(5, 9), used_fraction(u64::MAX, 0)],
            [0.75, 0.0, 0.0, 1.0]
        );
    }
}
