//! Removes ephemeral workers that have been disconnected for a long time, such as containers that will never restart.
//!
//! This loop measures the time itself, because the clocks of different nodes differ. A new leader starts measuring when
//! it takes over, so a worker may be removed late but never early.

use super::LeaderContext;
use longshore_state::Command;
use longshore_wire::NodeId;
use std::collections::HashMap;
use tokio::time::Instant;

/// Maximum number of workers that one command removes.
const MAX_WORKERS_PER_COMMAND: usize = 256;

/// Runs the leader loop that removes ephemeral workers whose grace period has expired.
pub(super) async fn run(mut leader: LeaderContext) {
    let mut last_tenure = None;
    let mut lost_since = HashMap::<NodeId, Instant>::new();
    loop {
        let tenure = leader.next_pass().await;
        if last_tenure.replace(tenure) != Some(tenure) {
            lost_since.clear();
        }
        let state = leader.group.state();
        let now = Instant::now();
        let since = |worker: NodeId| (worker, lost_since.get(&worker).copied().unwrap_or(now));
        lost_since = state
            .nodes()
            .workers()
            .filter(|worker| state.is_expirable(worker))
            .map(|worker| since(worker.id))
            .collect();
        let due = lost_since.iter().filter(|(_, since)| since.elapsed() >= leader.timers.ephemeral_grace);
        let workers: Vec<NodeId> = due.map(|(worker, _)| *worker).take(MAX_WORKERS_PER_COMMAND).collect();
        let count = workers.len();
        let command = Command::RemoveExpiredWorkers { workers };
        // The workers stay while an old control node holds back the feature level. `cluster status` names that node.
        if count == 0 || state.check_command(&command).is_err() {
            continue;
        }
        drop(state);
        match tenure.propose_one(&leader.group, command).await {
            Ok(_) => tracing::info!(count, "removed ephemeral workers that stayed disconnected"),
            Err(failure) => tracing::warn!(%failure, "failed to remove ephemeral workers; retrying"),
        }
    }
}
