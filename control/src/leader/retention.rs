//! Expires topic records and queue entries. The state machine has no clock, so the leader proposes each expiry.

use super::LeaderContext;
use crate::clock::now_ms;
use longshore_state::queue::QueueCommand;
use longshore_state::{Command, Topic, TopicCommand};
use longshore_wire::level::SAFE_DEFAULTS;
use std::time::Duration;

/// Minimum interval between expiry proposals. A topic with steady appends always has an expired record, and would
/// otherwise cause a log entry in every pass.
const MIN_EXPIRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the leader loop that proposes the expiries that are due.
pub(super) async fn run(mut leader: LeaderContext) {
    loop {
        let tenure = leader.next_pass().await;
        let expire = |topic: &Topic| Command::Topic(TopicCommand::Expire { topic: topic.name().to_owned() });
        let (now, state) = (now_ms(), leader.group.state());
        if state.nodes().holds_deletions(now) {
            continue;
        }
        let is_due =
            |topic: &&Topic| topic.has_expired(now) || (state.level() >= SAFE_DEFAULTS && topic.is_undated(now));
        let mut commands: Vec<_> = state.topics().iter().filter(is_due).map(expire).collect();
        if state.queue().has_expired(state.nodes(), now) {
            commands.push(Command::Queue(QueueCommand::Expire));
        }
        drop(state);
        if commands.is_empty() {
            continue;
        }
        if let Err(failure) = tenure.propose(&leader.group, commands).await {
            tracing::debug!(%failure, "failed to expire topic records or queue entries; retrying");
        }
        tokio::time::sleep(MIN_EXPIRY_INTERVAL).await;
    }
}
