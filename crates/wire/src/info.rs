//! What a worker says of its machine.

use crate::{NodeId, shorten};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// Longest encoded [`NodeInfo`], in bytes. Control nodes keep one for each of their workers.
pub const MAX_INFO: usize = 4 * 1024;

/// A machine, and how much of it is in use.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeInfo {
    /// Operating system and kernel.
    pub system: String,
    /// Kind of processor.
    pub architecture: String,
    /// Processors.
    pub cpus: u32,
    /// Processes that wanted a processor, on average over 1, 5 and 15 minutes.
    pub load: [f64; 3],
    /// Main memory.
    pub memory: Space,
    /// The file systems, that of the worker's data directory first.
    pub disks: Vec<Disk>,
    /// Addresses of its network interfaces, loopback left out.
    pub addresses: Vec<IpAddr>,
    /// Seconds since the machine has started.
    pub uptime_s: u64,
    /// Release of the worker's program.
    pub release: String,
}

/// Bytes of a memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Space {
    /// All.
    pub total: u64,
    /// Those that programs can still get.
    pub available: u64,
}

/// A file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Where it is mounted.
    pub path: String,
    /// Bytes, all.
    pub total: u64,
    /// Bytes that programs can still get.
    pub available: u64,
}

/// Longest text in a [`NodeSummary`], in bytes: the summaries of all workers fit into one message.
const MAX_SYSTEM: usize = 32;

/// A machine in short: what lists of many nodes show.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeSummary {
    /// The worker.
    pub node: NodeId,
    /// Operating system.
    pub system: String,
    /// Its processors.
    pub cpus: u32,
    /// Processes that wanted a processor, on average over a minute.
    pub load: f64,
    /// Used part of the main memory, from 0 to 1.
    pub memory: f64,
    /// Used part of the disk with the data directory, from 0 to 1.
    pub disk: f64,
}

impl NodeInfo {
    /// The same in short.
    pub fn summary(&self, node: NodeId) -> NodeSummary {
        let (memory, disk) = (self.memory, self.disks.first());
        let system = self.system.split(',').next().unwrap_or_default().to_owned();
        NodeSummary {
            node,
            system: shorten(system, MAX_SYSTEM),
            cpus: self.cpus,
            load: self.load[0],
            memory: used(memory.total, memory.available),
            disk: disk.map_or(0.0, |disk| used(disk.total, disk.available)),
        }
    }

    /// Whether nothing has changed but what always does: load, uptime, space in use.
    pub fn is_same_machine(&self, other: &Self) -> bool {
        let fixed = |info: &Self| {
            let disks: Vec<_> = info.disks.iter().map(|disk| (disk.path.clone(), disk.total)).collect();
            (info.system.clone(), info.cpus, info.memory.total, disks, info.addresses.clone(), info.release.clone())
        };
        fixed(self) == fixed(other)
    }
}

/// The used part, in thousandths.
fn used(total: u64, available: u64) -> f64 {
    let thousandths = u128::from(total.saturating_sub(available)) * 1000 / u128::from(total.max(1));
    f64::from(u32::try_from(thousandths).unwrap_or_default()) / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_used_part_is_never_odd() {
        assert_eq!([used(1000, 250), used(0, 0), used(5, 9), used(u64::MAX, 0)], [0.75, 0.0, 0.0, 1.0]);
    }
}
