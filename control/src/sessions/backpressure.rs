//! Slows down the handshakes while the Raft group lags.
//!
//! Each worker that attaches costs the leader several commands. Many nodes together can admit more workers than one
//! leader can serve. Their state would then become stale, and they would send away the workers that they already have.

use crate::consensus::Group;
use longshore_transport::Admission;
use longshore_wire::NodeId;
use std::time::Duration;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Without load, the state is refreshed twice a second.
const NORMAL_AGE: Duration = Duration::from_millis(600);
/// This many handshakes start in the time by which the state is overdue.
const HANDSHAKES_PER_LAG: u32 = 4;
/// Leaves a lone connection most of the 2 s that a redirected worker waits.
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// A node with an older state is cut off. It admits at full speed, because it needs the other control nodes to get in.
const CUT_OFF_AGE: Duration = Duration::from_secs(10);

/// Adapts the pause between handshakes to the age of this node's state, for as long as the node runs.
pub(crate) async fn apply_backpressure(group: Group, me: NodeId, admissions: Vec<Admission>) {
    loop {
        let pause = group.last_read_started_at(me).map_or(Duration::ZERO, |started| pause_for(started.elapsed()));
        for admission in &admissions {
            admission.set_pause(pause);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn pause_for(state_age: Duration) -> Duration {
    if state_age >= CUT_OFF_AGE {
        return Duration::ZERO;
    }
    (state_age.saturating_sub(NORMAL_AGE) / HANDSHAKES_PER_LAG).min(MAX_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_grows_with_the_lag_until_the_node_is_cut_off() {
        let pauses = [0, 550, 1000, 2000, 9000, 10_000].map(|age| pause_for(Duration::from_millis(age)).as_millis());
        assert_eq!(pauses, [0, 0, 100, 350, 500, 0]);
    }
}
