//! Warns about a quota that a control node cannot hold. docs/reference/limits.md derives the factors.

use crate::api::Api;
use longshore_wire::peer::{MEMORY_FACTOR, NodeHealth};

const MIB: u64 = 1024 * 1024;
/// Two snapshots, the one that is being written, and a log of the same size.
const DISK_FACTOR: u64 = 4;
/// The log's trailing entries and preallocated segments, and the default of `limits.disk_low_mib`.
const BASE_DISK_BYTES: u64 = 256 * MIB;

/// Returns a warning if `quota`, together with `other_bytes` of other data, exceeds what the smallest control node can
/// hold. Nodes that do not respond are not considered.
pub(crate) async fn check_quota(api: &Api, quota: u64, other_bytes: u64) -> Option<String> {
    let reports = api.group.health_of_all().await;
    let capacities = reports.iter().filter_map(|(node, health)| Some((capacity(health)?, *node)));
    let ((bytes, resource), node) = capacities.min()?;
    let max_quota = bytes.saturating_sub(other_bytes);
    if quota <= max_quota {
        return None;
    }
    Some(format!(
        "control node '{}' has {resource} for a quota of about {} MiB, but the quota is {} MiB; keys and topics need \
         {MEMORY_FACTOR} times their size in memory and {DISK_FACTOR} times on disk, so lower the quota or enlarge the node",
        api.group.state().nodes().node_name(node),
        max_quota / MIB,
        quota.div_ceil(MIB),
    ))
}

/// The bytes of keys and records that a node can hold, and the resource that limits them.
fn capacity(health: &NodeHealth) -> Option<(u64, &'static str)> {
    let memory = health.memory_capacity().map(|bytes| (bytes, "memory"));
    let disk = health.disk_free.map(|free| {
        let usable = free.saturating_add(health.log_bytes).saturating_add(health.snapshot_bytes);
        (usable.saturating_sub(BASE_DISK_BYTES) / DISK_FACTOR, "disk space")
    });
    memory.into_iter().chain(disk).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_is_limited_by_the_scarcer_resource() {
        let node = |memory_mib: Option<u64>, free_mib: u64| NodeHealth {
            memory_total: memory_mib.map(|mib| mib * MIB),
            disk_free: Some(free_mib * MIB),
            log_bytes: 100 * MIB,
            snapshot_bytes: 156 * MIB,
            ..NodeHealth::default()
        };
        assert_eq!(capacity(&node(Some(1024), 8000)), Some((448 * MIB, "memory")));
        assert_eq!(capacity(&node(Some(1024), 400)), Some((100 * MIB, "disk space")));
        assert_eq!(capacity(&node(None, 8000)), Some((2000 * MIB, "disk space")));
        assert_eq!(capacity(&NodeHealth::default()), None);
    }
}
