//! Removes ephemeral workers that have been disconnected for a long time, such as containers that will never restart.
//!
//! This loop measures the time itself. A new leader adds the time that has certainly passed before it took over, so a
//! worker may be removed late but never early.

use super::LeaderContext;
use longshore_state::Command;
use longshore_wire::NodeId;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of workers that one command removes.
const MAX_WORKERS_PER_COMMAND: usize = 256;
/// A scan visits every worker, so it is only as frequent as the precision of the grace period needs.
const SCANS_PER_GRACE_PERIOD: u32 = 100;

/// Runs the leader loop that removes ephemeral workers whose grace period has expired.
pub(super) async fn run(mut leader: LeaderContext) {
    let mut last_tenure = None;
    // The key includes the time of the worker's last change of state, because it may come and go between two scans.
    let mut deadlines = HashMap::<(NodeId, u64), Instant>::new();
    let mut next_scan_at = Instant::now();
    loop {
        let tenure = leader.next_pass().await;
        let is_new_tenure = last_tenure.replace(tenure) != Some(tenure);
        let now = Instant::now();
        if is_new_tenure {
            deadlines.clear();
        } else if now < next_scan_at {
            continue;
        }
        next_scan_at = now + leader.timers.ephemeral_grace / SCANS_PER_GRACE_PERIOD;
        let state = leader.group.state();
        let grace = leader.timers.ephemeral_grace;
        let deadline = |loss @ (_, since_ms)| {
            let spent = if is_new_tenure { leader.spent_before_tenure(since_ms, grace) } else { Duration::ZERO };
            (loss, deadlines.get(&loss).copied().unwrap_or(now + grace.saturating_sub(spent)))
        };
        let lost = state.nodes().workers().filter(|worker| state.is_expirable(worker));
        deadlines = lost.map(|worker| deadline((worker.id, worker.since_ms))).collect();
        let due = deadlines.iter().filter(|(_, deadline)| now >= **deadline);
        let workers: Vec<NodeId> = due.map(|((worker, _), _)| *worker).take(MAX_WORKERS_PER_COMMAND).collect();
        let count = workers.len();
        let command = Command::RemoveExpiredWorkers { workers };
        if count == 0 {
            continue;
        }
        drop(state);
        match tenure.propose_one(&leader.group, command).await {
            Ok(()) => {
                tracing::info!(count, "removed ephemeral workers that stayed disconnected");
                // More may be due than fit in one command.
                next_scan_at = now;
            }
            Err(failure) => tracing::warn!(%failure, "failed to remove ephemeral workers; retrying"),
        }
    }
}
