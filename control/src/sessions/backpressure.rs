//! Slows down the handshakes while the Raft group lags.
//!
//! Each worker that attaches costs the leader several commands. Many nodes together can admit more workers than one
//! leader can serve. Their state would then become stale, and they would send away the workers that they already have.

use crate::consensus::{Group, REFRESH_INTERVAL};
use crate::peers::Peers;
use longshore_transport::Admission;
use std::time::Duration;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// This many handshakes start in the time by which the state is overdue.
const HANDSHAKES_PER_LAG: u32 = 4;
/// Each of the three lanes then gets a turn within the 2 s that a redirected worker waits.
const MAX_PAUSE: Duration = Duration::from_millis(500);
/// A node with an older state is cut off from the majority, and fewer handshakes would not help.
const CUT_OFF_AGE: Duration = Duration::from_secs(10);

/// Adapts the pause between handshakes to the age of this node's state, for as long as the node runs.
pub(crate) async fn apply_backpressure(
    group: Group,
    peers: Peers,
    election_timeout: Duration,
    admissions: Vec<Admission>,
) {
    let me = peers.me().node;
    // Without a session to the leader, the lag is no overload, and the other control nodes must get in.
    let reaches_leader = || group.status().leader.is_some_and(|leader| leader == me || peers.session(leader).is_some());
    loop {
        let state_age = group.last_read_started_at(me).map(|started| started.elapsed());
        let pause = state_age.map(|age| pause_for(age, election_timeout));
        let pause = pause.filter(|pause| !pause.is_zero() && reaches_leader()).unwrap_or_default();
        for admission in &admissions {
            admission.set_pause(pause);
        }
        let until_overdue = max_normal_age(election_timeout).saturating_sub(state_age.unwrap_or_default());
        sleep(until_overdue.max(POLL_INTERVAL)).await;
    }
}

/// An older state is overdue. The election timeout is configured to cover the round trips between the control nodes.
fn max_normal_age(election_timeout: Duration) -> Duration {
    REFRESH_INTERVAL + election_timeout / 2
}

fn pause_for(state_age: Duration, election_timeout: Duration) -> Duration {
    if state_age >= CUT_OFF_AGE {
        return Duration::ZERO;
    }
    let lag = state_age.saturating_sub(max_normal_age(election_timeout));
    (lag / HANDSHAKES_PER_LAG).min(MAX_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pause_ms(age_ms: u64, election_ms: u64) -> u128 {
        pause_for(Duration::from_millis(age_ms), Duration::from_millis(election_ms)).as_millis()
    }

    #[test]
    fn pause_grows_with_the_lag_until_the_node_is_cut_off() {
        assert_eq!([0, 550, 1000, 2000, 9000, 10_000].map(|age| pause_ms(age, 200)), [0, 0, 100, 350, 500, 0]);
    }

    #[test]
    fn distant_control_nodes_may_lag_for_longer() {
        assert_eq!([2000, 2400].map(|age| pause_ms(age, 3000)), [0, 100]);
    }
}
