//! Commits the time-based transitions: expiry of a lost worker's leases, the next steps of rollouts, and removal of
//! old app versions.

use super::{LeaderContext, RECONCILE_INTERVAL};
use crate::clock::now_ms;
use crate::consensus::Group;
use longshore_spawn::spawn_blocking;
use longshore_state::{Command, Deadlines, Instance, RolloutState, State};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How often the leader checks for old app versions to remove.
const VERSION_GC_INTERVAL: Duration = Duration::from_secs(30);
/// The reports of a wave come in a burst, which has ended once the state has been unchanged for this long.
const QUIET_TIME: Duration = Duration::from_millis(10);
/// While no burst ends, the time between two passes is this multiple of their cost, up to [`MAX_INTERVAL`].
const PAUSE_FACTOR: u32 = 20;
const MAX_INTERVAL: Duration = Duration::from_millis(750);

/// Runs the leader loop that commits due deadlines and removes old app versions.
pub(super) async fn run(mut leader: LeaderContext) {
    let start = Instant::now();
    let mut term = None;
    let mut deadlines = Deadlines::default();
    let mut last_gc_at = start;
    loop {
        let tenure = match leader.check_leadership().await {
            Some(tenure) => tenure,
            None => leader.next_pass().await,
        };
        if term.replace(tenure.term) != Some(tenure.term) {
            deadlines = Deadlines::default();
        }
        let state = leader.group.state();
        let (planned_at, input) = (Instant::now(), Arc::clone(&state));
        let clock_ms = u64::try_from((planned_at - start).as_millis()).unwrap_or(u64::MAX);
        // On a blocking thread, because a pass reads every task.
        let plan = move || (deadlines.due_commands(&input, clock_ms), deadlines);
        let Ok((mut commands, returned)) = spawn_blocking(plan).await else { return };
        deadlines = returned;
        let cost = planned_at.elapsed();
        if last_gc_at.elapsed() >= VERSION_GC_INTERVAL {
            last_gc_at = Instant::now();
            let due_apps = state.flows().apps().iter().filter(|app| state.flows().is_retention_due(app, now_ms()));
            commands.extend(due_apps.map(|app| Command::DropVersions(app.name.clone())));
        }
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
        let interval = (cost * PAUSE_FACTOR).clamp(RECONCILE_INTERVAL, MAX_INTERVAL);
        if has_running_rollout(&state) {
            let _ = timeout(interval, end_of_burst(&leader.group, state, cost.max(QUIET_TIME))).await;
        } else {
            sleep(interval).await;
        }
    }
}

fn has_running_rollout(state: &State) -> bool {
    state
        .flows()
        .instances()
        .iter()
        .filter_map(Instance::latest_rollout)
        .any(|rollout| rollout.state == RolloutState::Running)
}

/// Waits until the state differs from `seen`, and has then been unchanged for `quiet_time`. Keys and topics do not count.
async fn end_of_burst(group: &Group, mut seen: Arc<State>, quiet_time: Duration) {
    let mut changed = group.changed();
    while group.state().same_except_kv(&seen) {
        // An error means that the node is stopping.
        let _ = tokio::join!(changed.changed(), sleep(quiet_time));
    }
    while !group.state().same_except_kv(&seen) {
        seen = group.state();
        sleep(quiet_time).await;
    }
}
