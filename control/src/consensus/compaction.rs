//! Triggers snapshots and log purges by size. openraft only counts entries, which may hold a thousand proposals each,
//! and does not know which part of the log is still needed by a node that is receiving a snapshot.

use super::engine::{CompactionLimits, Engine};
use std::sync::Arc;
use tokio::time::sleep;

/// Periodically compacts the Raft log until the Raft group stops.
pub(super) async fn run(engine: Arc<Engine>) {
    let compaction_loop = async {
        loop {
            sleep(engine.limits.check_interval).await;
            if let Err(fatal) = compact_if_needed(&engine).await {
                tracing::debug!(%fatal, "log compaction stopped");
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = engine.stop.cancelled() => (),
        () = compaction_loop => (),
    }
}

/// Triggers a snapshot if one is due, and purges the log entries that are no longer needed.
async fn compact_if_needed(engine: &Engine) -> Result<(), openraft::errors::Fatal<super::adapter::types::Types>> {
    let newest = engine.snapshots.newest();
    let snapshot = newest.as_ref().and_then(|file| file.meta.applied).map(|position| position.index);
    if is_snapshot_due(&engine.limits, engine.log.bytes_after(snapshot), newest.map_or(0, |file| file.size)) {
        engine.raft.trigger().snapshot().await?;
    }
    let Some(upto) = snapshot.and_then(|snapshot| purge_index(engine, snapshot)) else { return Ok(()) };
    engine.held_snapshot.record_purge(upto);
    engine.raft.trigger().purge_log(upto).await
}

/// Whether the log's growth since the last snapshot (`log_bytes`) exceeds both the fixed threshold and the configured
/// multiple of that snapshot's size (`snapshot_bytes`).
fn is_snapshot_due(limits: &CompactionLimits, log_bytes: usize, snapshot_bytes: u64) -> bool {
    log_bytes > limits.snapshot_threshold_bytes && log_bytes as u64 > snapshot_bytes * limits.snapshot_growth_factor
}

/// Returns the index up to which the log can be purged, or `None` if a purge would remove too little.
fn purge_index(engine: &Engine, snapshot: u64) -> Option<u64> {
    let log = &engine.log;
    let limits = engine.limits;
    let bytes = log.bytes_after(None);
    let excess = if bytes > limits.purge_threshold_bytes { log.purge_point(limits.trailing_bytes) } else { None };
    let target = excess.max(snapshot.checked_sub(limits.trailing_entries))?.min(snapshot);
    let upto = if bytes > limits.max_held_bytes { target } else { engine.held_snapshot.cap_purge_index(target) };
    let (purged, _) = log.bounds();
    let min_step = limits.trailing_entries / 10;
    purged.is_none_or(|purged| purged.index + min_step < upto).then_some(upto)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_is_due_when_the_log_exceeds_both_the_threshold_and_the_last_snapshot() {
        for (log, snapshot, due) in [(64, 0, false), (65, 0, true), (65, 200, false), (201, 200, true)] {
            assert_eq!(
                is_snapshot_due(&CompactionLimits::default(), log << 20, snapshot << 20),
                due,
                "{log} MiB after {snapshot} MiB"
            );
        }
    }
}
