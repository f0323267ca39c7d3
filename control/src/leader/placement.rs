//! Commits the assignments that the placer wants.

use super::Leader;
use crate::clock::now_ms;
use longshore_state::placement::Placer;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Pause after a plan. Changes within it are handled together; a single one does not wait.
const COALESCE: Duration = Duration::from_millis(10);

pub(super) async fn run(mut leader: Leader) {
    let mut changed = leader.group.changed();
    let mut placer = Placer::default();
    loop {
        tokio::select! {
            alive = changed.changed() => if alive.is_err() { return },
            () = sleep(super::EVERY) => (),
        }
        let Some(leading) = leader.leads().await else {
            placer = Placer::default();
            continue;
        };
        let state = leader.group.state();
        placer.set_time(now_ms());
        // A new leader's first plan looks at every task.
        let Ok((commands, used)) = spawn_blocking(move || (placer.plan(&state), placer)).await else { return };
        placer = used;
        leading.propose_plan(&leader.group, &commands).await;
        sleep(COALESCE).await;
    }
}
