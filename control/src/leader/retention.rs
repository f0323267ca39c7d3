//! Expires topic records and queue entries. The state machine has no clock, so the leader proposes each expiry.
//! It reads no files either, so the leader also works out which records in segments a retention drops.

use super::LeaderContext;
use crate::clock::now_ms;
use crate::resources::history::History;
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

/// Runs the leader loop for segments. It is apart from the other one, because it may wait for a disk or a peer.
pub(super) async fn trim_segments(mut leader: LeaderContext, history: History) {
    loop {
        let tenure = leader.next_pass().await;
        let state = leader.group.state();
        let now = if state.nodes().holds_deletions(now_ms()) { 0 } else { now_ms() };
        let due = state.topics().iter().filter(|topic| topic.needs_trim(now));
        let due = Vec::from_iter(due.map(|topic| topic.name().to_owned()));
        // Each log entry moves some records into segments, and an idle cluster that was upgraded has no other entries.
        let has_backlog = state.level() >= SAFE_DEFAULTS && state.topics().exceeds_memory();
        drop(state);
        if has_backlog {
            let _ = tenure.propose_one(&leader.group, Command::Topic(TopicCommand::Seal)).await;
        }
        for name in due {
            let plan = history
                .read(move |state, files| state.topics().get(&name).map_or(Ok(None), |it| it.plan_trim(now, files)));
            let result = match plan.await {
                Ok(Some(trim)) => {
                    tenure.propose_one(&leader.group, Command::Topic(TopicCommand::Trim(trim))).await.map(drop)
                }
                other => other.map(drop),
            };
            if let Err(failure) = result {
                tracing::debug!(%failure, "failed to apply a topic's retention to its segments; retrying");
            }
        }
    }
}
