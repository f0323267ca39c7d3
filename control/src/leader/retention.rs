//! Expires topic records and queue entries. The state machine has no clock, so the leader proposes each expiry.

use super::LeaderContext;
use crate::clock::now_ms;
use longshore_state::queue::QueueCommand;
use longshore_state::{Command, Topic, TopicCommand};
use std::time::Duration;

/// Minimum interval between expiry proposals. A topic with steady appends always has an expired record, and would
/// otherwise cause a log entry in every pass.
const MIN_EXPIRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the leader loop that proposes the expiries that are due.
pub(super) async fn run(mut leader: LeaderContext) {
    loop {
        let tenure = leader.next_pass().await;
        let expire = |topic: &Topic| Command::Topic(TopicCommand::Expire { topic: topic.name().to_owned() });
        let now = now_ms();
        let mut commands: Vec<_> =
            leader.group.state().topics().iter().filter(|topic| topic.has_expired(now)).map(expire).collect();
        if has_expired_entries(&leader.group.state(), now) {
            commands.push(Command::Queue(QueueCommand::Expire));
        }
        if commands.is_empty() {
            continue;
        }
        if let Err(failure) = tenure.propose(&leader.group, commands).await {
            tracing::debug!(%failure, "failed to expire topic records or queue entries; retrying");
        }
        tokio::time::sleep(MIN_EXPIRY_INTERVAL).await;
    }
}

fn has_expired_entries(state: &longshore_state::State, now_ms: u64) -> bool {
    state.queue().has_expired(state.nodes(), now_ms)
}
