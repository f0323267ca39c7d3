//! Commits what needs a clock: the end of a lost worker's leases, the result of a wave, and the end of old versions.

use super::Leader;
use crate::clock::now_ms;
use longshore_state::{Command, Deadlines};
use std::time::Duration;
use tokio::time::Instant;

/// How often old versions are looked for.
const TIDY: Duration = Duration::from_secs(30);

pub(super) async fn run(mut leader: Leader) {
    let start = Instant::now();
    let (mut term, mut deadlines, mut tidied) = (None, Deadlines::default(), start);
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
                    tracing::info!(workers = workers.len(), "the leases of lost workers have ended; their tasks move");
                }
                Command::EndWave(result) => tracing::info!(?result, "a wave of an upgrade has ended"),
                _ => (),
            }
        }
        leading.propose_plan(&leader.group, &commands).await;
    }
}
