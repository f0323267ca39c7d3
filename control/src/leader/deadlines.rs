//! Commits the time-based transitions: expiry of a lost worker's leases, the result of a rollout wave, and removal of
//! old app versions.

use super::Leader;
use crate::clock::now_ms;
use longshore_state::{Command, Deadlines};
use std::time::Duration;
use tokio::time::Instant;

/// How often the leader checks for old app versions to remove.
const TIDY: Duration = Duration::from_secs(30);

pub(super) async fn run(mut leader: Leader) {
    let start = Instant::now();
    let mut term = None;
    let mut deadlines = Deadlines::default();
    let mut tidied = start;
    loop {
        let leading = leader.next_turn().await;
        if term.replace(leading.term) != Some(leading.term) {
            deadlines = Deadlines::default();
        }
        let state = leader.group.state();
        let mut commands = deadlines.due(&state, u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX));
        if tidied.elapsed() >= TIDY {
            tidied = Instant::now();
            let untidy = state.apps().filter(|app| !state.old_versions(app, now_ms()).is_empty());
            commands.extend(untidy.map(|app| Command::DropVersions(app.name.clone())));
        }
        drop(state);
        for command in &commands {
            match command {
                Command::ReleaseWorkers(workers) | Command::ReleaseLeases { workers, .. } => {
                    tracing::info!(workers = workers.len(), "leases of lost workers expired; reassigning their tasks");
                }
                Command::EndWave(result) => tracing::info!(?result, "upgrade wave finished"),
                _ => (),
            }
        }
        leading.propose_plan(&leader.group, &commands).await;
    }
}
