//! Runs the placer whenever the state changes, and commits the task assignments that it plans.

use super::LeaderContext;
use crate::clock::now_ms;
use longshore_spawn::spawn_blocking;
use longshore_state::placement::Placer;
use std::time::Duration;
use tokio::time::sleep;

/// Delay after each plan. Changes during it are planned together, while an isolated change is planned immediately.
const COALESCE_DELAY: Duration = Duration::from_millis(10);

/// Runs the leader loop that assigns tasks to workers.
pub(super) async fn run(mut leader: LeaderContext) {
    let mut changed = leader.group.changed();
    let mut placer = Placer::default();
    loop {
        tokio::select! {
            result = changed.changed() => if result.is_err() { return },
            () = leader.pause() => (),
        }
        let Some(tenure) = leader.check_leadership().await else {
            placer = Placer::default();
            continue;
        };
        let state = leader.group.state();
        placer.set_time(now_ms());
        // Plan on a blocking thread: a new leader's first plan examines every task.
        let Ok((commands, returned_placer)) = spawn_blocking(move || (placer.plan(&state), placer)).await else {
            return;
        };
        placer = returned_placer;
        tenure.propose_plan(&leader.group, &commands).await;
        sleep(COALESCE_DELAY).await;
    }
}
