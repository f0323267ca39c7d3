//! Warns about a quota that a control node cannot hold. docs/reference/limits.md derives the factors.

use crate::api::Api;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::peer::{MEMORY_FACTOR, NodeHealth};

const MIB: u64 = 1024 * 1024;
/// For keys: two snapshots, the one that is being written, and a log of the same size.
const DISK_FACTOR: u64 = 4;
/// The log's trailing entries and preallocated segments, and the default of `limits.disk_low_mib`.
const BASE_DISK_BYTES: u64 = 256 * MIB;

/// Returns a warning if the smallest control node cannot hold these quotas of keys and of topics. Nodes that do not
/// respond are not considered.
pub(crate) async fn check_quotas(api: &Api, keys: u64, topics: u64) -> Option<String> {
    let (reports, state) = (api.group.health_of_all().await, api.group.state());
    // Until the level rises, records stay in memory, like keys.
    let (keys, new_records) = if state.level() < SAFE_DEFAULTS {
        (keys.saturating_add(topics), 0)
    } else {
        (keys, topics.saturating_sub(state.topics().usage().0))
    };
    let (node, shortage) =
        reports.iter().find_map(|(node, health)| Some((node, shortage(health, keys, new_records)?)))?;
    Some(format!(
        "control node '{}' {shortage}, so lower the quota or enlarge the node",
        state.nodes().node_name(*node)
    ))
}

/// Says what a node lacks to hold `keys` bytes of keys, and `new_records` bytes of records more than it has.
fn shortage(health: &NodeHealth, keys: u64, new_records: u64) -> Option<String> {
    if let Some(capacity) = health.memory_capacity().filter(|capacity| keys > *capacity) {
        let mib = capacity / MIB;
        return Some(format!("has memory for about {mib} MiB of keys, which need {MEMORY_FACTOR} times their size"));
    }
    let usable = health.disk_free?.saturating_add(health.log_bytes).saturating_add(health.snapshot_bytes);
    let missing = keys
        .saturating_mul(DISK_FACTOR)
        .saturating_add(new_records)
        .saturating_add(BASE_DISK_BYTES)
        .saturating_sub(usable);
    (missing > 0).then(|| format!("lacks about {} MiB of disk space for this quota", missing.div_ceil(MIB)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_need_memory_and_records_need_only_disk_space() {
        let node = |memory_mib: Option<u64>, free_mib: u64| NodeHealth {
            memory_total: memory_mib.map(|mib| mib * MIB),
            disk_free: Some(free_mib * MIB),
            log_bytes: 100 * MIB,
            snapshot_bytes: 156 * MIB,
            ..NodeHealth::default()
        };
        assert_eq!(shortage(&node(Some(1024), 8000), 448 * MIB, 6000 * MIB), None);
        assert!(shortage(&node(Some(1024), 8000), 449 * MIB, 0).unwrap().contains("memory for about 448 MiB"));
        assert!(shortage(&node(None, 400), 100 * MIB, 7 * MIB).unwrap().contains("lacks about 7 MiB of disk"));
        assert_eq!(shortage(&NodeHealth::default(), u64::MAX, u64::MAX), None);
    }
}
