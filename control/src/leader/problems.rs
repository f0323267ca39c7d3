//! Scans for problems, and commits the announcements that are due.

use super::{LeaderContext, Tenure};
use crate::problems::{MAX_SCAN_AGE, Problems};
use longshore_problems::Monitor;
use longshore_spawn::spawn_blocking;
use longshore_state::Command;
use longshore_wire::Failure;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The pause after a scan is this multiple of its cost, so that a large fleet takes about 2 % of a core.
const PAUSE_FACTOR: u32 = 50;
/// The limit of that pause, which delays every announcement.
const MAX_PAUSE: Duration = Duration::from_secs(15);

/// `announced` is signalled after each scan whose announcements have all been committed.
pub(super) async fn run(mut leader: LeaderContext, problems: Problems, announced: watch::Sender<()>) {
    let start = Instant::now();
    let mut term = None;
    let mut monitor = Monitor::default();
    let mut next_scan_at = start;
    loop {
        let tenure = leader.next_pass().await;
        if Instant::now() < next_scan_at {
            continue;
        }
        if term.replace(tenure.term) != Some(tenure.term) {
            monitor = Monitor::default();
        }
        let Ok(latest) = problems.scan(leader.group.state().applied()).await else { continue };
        let decided_at = Instant::now();
        let decide = move || {
            let now_ms = u64::try_from((decided_at - start).as_millis()).unwrap_or(u64::MAX);
            (monitor.due_commands(&latest.scan, now_ms), monitor)
        };
        let commands;
        (commands, monitor) = spawn_blocking(decide).await.unwrap_or_default();
        let cost = latest.cost + decided_at.elapsed();
        next_scan_at = Instant::now() + (cost * PAUSE_FACTOR).clamp(MAX_SCAN_AGE, MAX_PAUSE);
        match commit(&leader, tenure, commands).await {
            Ok(()) => announced.send_replace(()),
            Err(failure) => tracing::warn!(%failure, "failed to announce a problem; retrying"),
        }
    }
}

/// One at a time, because each may list thousands of workers.
async fn commit(leader: &LeaderContext, tenure: Tenure, commands: Vec<Command>) -> Result<(), Failure> {
    for command in commands {
        tenure.propose_one(&leader.group, command).await?;
    }
    Ok(())
}
