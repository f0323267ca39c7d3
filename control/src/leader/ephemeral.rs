//! Removes ephemeral workers that have been disconnected for a long time, such as containers that will never restart.
//!
//! This loop measures the time itself, because the clocks of different nodes differ. A new leader starts measuring when
//! it takes over, so a worker may be removed late but never early.

use super::Leader;
use longshore_state::Command;
use longshore_wire::NodeId;
use std::collections::HashMap;
use tokio::time::Instant;

/// Maximum number of workers that one command removes.
const AT_ONCE: usize = 256;

pub(super) async fn run(mut leader: Leader) {
    let mut measured_in = None;
    let mut lost = HashMap::<NodeId, Instant>::new();
    loop {
        let leading = leader.next_turn().await;
        if measured_in.replace(leading) != Some(leading) {
            lost.clear();
        }
        let state = leader.group.state();
        let now = Instant::now();
        let since = |worker: NodeId| (worker, lost.get(&worker).copied().unwrap_or(now));
        lost = state.workers().filter(|worker| state.may_forget(worker)).map(|worker| since(worker.id)).collect();
        let due = lost.iter().filter(|(_, since)| since.elapsed() >= leader.timers.ephemeral_grace);
        let workers: Vec<NodeId> = due.map(|(worker, _)| *worker).take(AT_ONCE).collect();
        let count = workers.len();
        let command = Command::ForgetWorkers { workers };
        // The workers stay while an old control node holds back the feature level. `cluster status` names that node.
        if count == 0 || state.check_command(&command).is_err() {
            continue;
        }
        drop(state);
        match leading.propose_one(&leader.group, command).await {
            Ok(_) => tracing::info!(count, "removed ephemeral workers that stayed disconnected"),
            Err(failure) => tracing::warn!(%failure, "failed to remove ephemeral workers; retrying"),
        }
    }
}
