//! Raises the feature level once all control nodes know a higher one ([`longshore_state::LEVEL`]).

use super::Leader;
use crate::consensus::GroupStatus;
use longshore_state::{Command, Node, State};

pub(super) async fn run(mut leader: Leader) {
    loop {
        let leading = leader.next_turn().await;
        let Leader { group, .. } = &leader;
        let Some(level) = next_level(&group.state(), &group.status()) else { continue };
        match leading.propose_one(group, Command::SetLevel { level }).await {
            Ok(_) => {
                tracing::info!(level, "the cluster's feature level was raised; older releases cannot join any more")
            }
            Err(failure) => tracing::warn!(level, %failure, "the feature level was not raised; trying again"),
        }
    }
}

/// A node that was removed gets the log until it has left the group, and must be able to read it.
fn next_level(state: &State, status: &GroupStatus) -> Option<u32> {
    let mut members = status.voters.union(&status.learners);
    let all_registered = members.all(|member| state.node(*member).is_some_and(Node::is_control));
    state.next_level().filter(|_| all_registered && !state.is_level_held())
}
