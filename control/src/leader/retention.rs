//! Proposes to drop records that are too old for their topic, because apply has no clock.

use super::Leader;
use crate::clock::now_ms;
use longshore_state::{Command, Topic, TopicCommand};
use std::time::Duration;

/// A topic with steady appends always has an expired record. This limits the log entries that it causes.
const INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(mut leader: Leader) {
    loop {
        let leading = leader.next_turn().await;
        let expire = |topic: &Topic| Command::Topic(TopicCommand::Expire { topic: topic.name().to_owned() });
        let now = now_ms();
        let due: Vec<_> =
            leader.group.state().topics().iter().filter(|topic| topic.has_expired(now)).map(expire).collect();
        if due.is_empty() {
            continue;
        }
        if let Err(failure) = leading.propose(&leader.group, due).await {
            tracing::debug!(%failure, "expired records were not dropped; trying again");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
