//! Commits the time-based transitions: expiry of a lost worker's leases, the next steps of rollouts, and removal of
//! old app versions.

use super::LeaderContext;
use crate::clock::now_ms;
use longshore_state::{Command, Deadlines};
use std::time::Duration;
use tokio::time::Instant;

/// How often the leader checks for old app versions to remove.
const VERSION_GC_INTERVAL: Duration = Duration::from_secs(30);

/// Runs the leader loop that commits due deadlines and removes old app versions.
pub(super) async fn run(mut leader: LeaderContext) {
    let start = Instant::now();
    let mut term = None;
    let mut deadlines = Deadlines::default();
    let mut last_gc_at = start;
    loop {
        let tenure = leader.next_pass().await;
        if term.replace(tenure.term) != Some(tenure.term) {
            deadlines = Deadlines::default();
        }
        let state = leader.group.state();
        let mut commands =
            deadlines.due_commands(&state, u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX));
        if last_gc_at.elapsed() >= VERSION_GC_INTERVAL {
            last_gc_at = Instant::now();
            let apps_with_old_versions =
                state.flows().apps().filter(|app| !state.flows().prunable_versions(app, now_ms()).is_empty());
            commands.extend(apps_with_old_versions.map(|app| Command::DropVersions(app.name.clone())));
        }
        drop(state);
        for command in &commands {
            match command {
                Command::ReleaseWorkers(workers) | Command::ReleaseLeases { workers, .. } => {
                    tracing::info!(workers = workers.len(), "leases of lost workers expired; reassigning their tasks");
                }
                Command::EndWave(result) => tracing::info!(?result, "upgrade wave finished"),
                Command::Planned { plans, .. } => tracing::debug!(?plans, "advancing a rollout"),
                _ => (),
            }
        }
        tenure.propose_plan(&leader.group, &commands).await;
    }
}
