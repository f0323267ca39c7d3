//! Triggers snapshots and log purges by size. openraft only counts entries, which may hold a thousand proposals each,
//! and does not know which part of the log is still needed by a node that is receiving a snapshot.

mod reclaim;

use super::adapter::types::Types;
use super::engine::{CompactionLimits, Engine};
use longshore_spawn::spawn_blocking;
use longshore_storage::SpaceLevel;
use openraft::errors::Fatal;
use reclaim::{Reclaimer, Usage};
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// Periodically compacts the Raft log until the Raft group stops.
pub(super) async fn run(engine: Arc<Engine>) {
    let compaction_loop = async {
        let mut reclaimer = Reclaimer::new(engine.snapshots.newest().map_or(0, |file| file.size));
        let mut pending = None;
        loop {
            sleep(engine.limits.check_interval).await;
            let reclaimed = reclaim_space(&engine, &mut reclaimer, &mut pending).await;
            if let Err(fatal) = reclaimed.and(compact_if_needed(&engine).await) {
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
async fn compact_if_needed(engine: &Engine) -> Result<(), Fatal<Types>> {
    let newest = engine.snapshots.newest();
    let snapshot = snapshot_index(engine);
    if is_snapshot_due(&engine.limits, engine.log.bytes_after(snapshot), newest.map_or(0, |file| file.size)) {
        engine.raft.trigger().snapshot().await?;
    }
    let Some(upto) = snapshot.and_then(|snapshot| purge_index(engine, snapshot)) else { return Ok(()) };
    purge(engine, upto).await
}

/// Gives disk space back after data was deleted, and while the disk is nearly full. `pending` is the log index that a
/// snapshot must include before everything older is deleted.
async fn reclaim_space(
    engine: &Engine,
    reclaimer: &mut Reclaimer,
    pending: &mut Option<u64>,
) -> Result<(), Fatal<Types>> {
    let is_disk_low = engine.disk.level() < SpaceLevel::Sufficient;
    let snapshot = snapshot_index(engine);
    let (state, applied) = engine.view.state_with_position();
    let usage = Usage {
        data_bytes: state.data_bytes(),
        snapshot_bytes: state.memory_bytes(),
        new_log_bytes: engine.log.bytes_after(snapshot) as u64,
        low_disk_free: engine.disk.free_and_total_bytes().filter(|_| is_disk_low).map(|(free, _)| free),
    };
    drop(state);
    if reclaimer.is_due(usage, Instant::now()) {
        *pending = applied.map(|position| position.index);
    }
    if snapshot < *pending {
        // openraft ignores the trigger while it writes a snapshot, so it is repeated at each check.
        engine.raft.trigger().snapshot().await?;
    }
    let Some(snapshot) = snapshot else { return Ok(()) };
    let is_ready = pending.is_some_and(|index| index <= snapshot);
    if !is_ready && !is_disk_low {
        return Ok(());
    }
    let snapshots = engine.snapshots.clone();
    let _ = spawn_blocking(move || snapshots.remove_previous()).await;
    // A follower is better off with the new snapshot than with the rest of one that is twice as large.
    engine.retained_snapshot.release_if_larger(engine.snapshots.newest().map_or(0, |file| 2 * file.size));
    let upto = if is_disk_low { snapshot } else { engine.retained_snapshot.cap_purge_index(snapshot) };
    // openraft limits a purge to the last snapshot that it knows of, so the purge is repeated until it has happened.
    let (purged, _) = engine.log.bounds();
    if purged.map(|position| position.index) >= *pending {
        *pending = None;
    }
    purge(engine, upto).await
}

/// The last log index that the newest snapshot includes.
fn snapshot_index(engine: &Engine) -> Option<u64> {
    Some(engine.snapshots.newest()?.meta.applied?.index)
}

async fn purge(engine: &Engine, upto: u64) -> Result<(), Fatal<Types>> {
    engine.retained_snapshot.record_purge(upto);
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
    let upto =
        if bytes > limits.max_retained_bytes { target } else { engine.retained_snapshot.cap_purge_index(target) };
    let (purged, _) = log.bounds();
    let min_step = if excess.is_some() { 0 } else { limits.trailing_entries / 10 };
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
