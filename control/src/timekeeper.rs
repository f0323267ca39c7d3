//! Sets the cluster's [time](crate::clock) from the clocks of the voters, so that one wrong clock deletes nothing.
//!
//! | the voters that respond | the time |
//! |---|---|
//! | a majority agrees within a minute | is the median of that majority |
//! | they disagree | goes on from the last one that was agreed, or else is that of the earliest clock |
//! | there is only one, and its clock jumps ahead | follows it, once deletions are held back |

use crate::clock;
use crate::consensus::Group;
use crate::diagnostics::QuorumWatch;
use longshore_state::{Command, MAX_DOWNTIME_MS};
use longshore_wire::diagnostics::MAX_CLOCK_OFFSET_MS;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::peer::NodeHealth;
use std::time::Duration;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval until the time is known, which the leader's work waits for.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A time in Unix milliseconds, and how far the clocks that agree on it are apart.
type Reading = (u64, u64);

/// Runs on every control node.
pub(crate) async fn run(group: Group, quorum: QuorumWatch) {
    let mut downtime_ms = quorum.gap_ms().filter(|gap_ms| *gap_ms > MAX_DOWNTIME_MS);
    loop {
        let (health, voters) = (group.health_of_all().await, group.status().voters);
        let answers = Vec::from_iter(voters.iter().filter_map(|voter| health.get(voter)));
        let created_ms = group.state().cluster().map_or(0, |cluster| cluster.created_ms);
        let guess = || first_guess(&answers, voters.len(), created_ms).filter(|_| !clock::is_set());
        if let Some((time_ms, spread_ms)) = agreed(&answers, voters.len()).or_else(guess) {
            let jump_ms = Some(time_ms.saturating_sub(clock::now_ms())).filter(|ms| *ms > MAX_CLOCK_OFFSET_MS);
            let jump_ms = jump_ms.filter(|_| clock::is_set()).or(downtime_ms);
            let is_safe = match jump_ms.filter(|_| voters.len() == 1 && group.state().level() >= SAFE_DEFAULTS) {
                Some(jump_ms) => hold_deletions(&group, time_ms, jump_ms).await,
                None => true,
            };
            if is_safe {
                clock::set(time_ms, spread_ms);
                downtime_ms = None;
                release_deletions(&group).await;
            }
        }
        sleep(if clock::is_set() { POLL_INTERVAL } else { FIRST_POLL_INTERVAL }).await;
    }
}

/// Returns whether the hold is applied.
async fn hold_deletions(group: &Group, time_ms: u64, jump_ms: u64) -> bool {
    tracing::warn!(jump_ms, "the clock has jumped ahead; nothing is deleted by its age for a day");
    let command = Command::HoldDeletions { time_ms, jump_ms };
    group.propose_one(command).await.is_ok() && group.read_index().await.is_ok()
}

/// Ends a hold that is over. The next round repeats a failed attempt.
async fn release_deletions(group: &Group) {
    let state = group.state();
    let is_recorded = state.cluster().is_some_and(|cluster| cluster.deletion_hold.is_some());
    if is_recorded && !state.nodes().holds_deletions(clock::now_ms()) && group.leadership().borrow().is_leader {
        let _ = group.propose_one(Command::ReleaseDeletions).await;
    }
}

/// The time on which a majority of `voters` agrees. Of two medians, it is the earlier one.
fn agreed(answers: &[&NodeHealth], voters: usize) -> Option<Reading> {
    let mut clocks = Vec::from_iter(answers.iter().filter_map(|health| health.clock_ms));
    clocks.sort_unstable();
    let windows = (voters / 2 + 1..=clocks.len()).rev().flat_map(|size| clocks.windows(size));
    let mut readings = windows.map(|clocks| (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() - 1] - clocks[0]));
    readings.find(|(_, spread_ms)| *spread_ms <= MAX_CLOCK_OFFSET_MS)
}

/// The time for a node that has started among voters that disagree. The earliest clock deletes nothing too soon, but one
/// from before the cluster was created is certainly wrong.
fn first_guess(answers: &[&NodeHealth], voters: usize, created_ms: u64) -> Option<Reading> {
    let clocks = || answers.iter().filter_map(|health| health.clock_ms);
    let known = answers.iter().filter_map(|health| health.cluster_time_ms).min();
    let time_ms = known.or_else(|| clocks().min_by_key(|clock_ms| (*clock_ms < created_ms, *clock_ms)))?;
    (answers.len() > voters / 2).then_some((time_ms, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000;
    const YEAR: u64 = 365 * 24 * 3600 * 1000;

    fn with_clocks<T>(clocks: &[u64], judge: impl Fn(&[&NodeHealth]) -> T) -> T {
        let health = Vec::from_iter(clocks.iter().map(|ms| NodeHealth { clock_ms: Some(*ms), ..Default::default() }));
        judge(&Vec::from_iter(&health))
    }

    #[test]
    fn time_is_that_of_a_majority_of_all_voters() {
        for (clocks, voters, expected) in [
            (&[NOW][..], 1, Some((NOW, 0))),
            (&[NOW + 900, NOW, NOW + 30_000], 3, Some((NOW + 900, 30_000))),
            (&[NOW + YEAR, NOW, NOW + 5], 3, Some((NOW, 5))),
            (&[0, NOW, NOW + 5], 3, Some((NOW, 5))),
            (&[NOW + YEAR, NOW], 3, None),
            (&[NOW + YEAR, NOW + YEAR, NOW], 5, None),
            (&[NOW], 3, None),
        ] {
            assert_eq!(with_clocks(clocks, |answers| agreed(answers, voters)), expected, "{clocks:?}");
        }
    }

    #[test]
    fn node_that_starts_in_a_dispute_takes_the_earliest_possible_clock() {
        let guess = |clocks| with_clocks(clocks, |answers| first_guess(answers, 3, NOW - YEAR));
        assert_eq!(guess(&[NOW + YEAR, NOW]), Some((NOW, 0)));
        assert_eq!(guess(&[0, NOW]), Some((NOW, 0)));
        assert_eq!(guess(&[NOW + YEAR]), None);
    }
}
