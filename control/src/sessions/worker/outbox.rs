//! Commits the batches and reports of a worker's outbox.

use super::{WorkerSession, decode_body, not_attached_failure};
use crate::clock::now_ms;
use crate::consensus::Group;
use bytes::Bytes;
use longshore_state::{Command, OutboxCommand};
use longshore_transport::Request;
use longshore_wire::outbox::{OutboxBatch, OutboxPosition};
use longshore_wire::{Failure, NodeId, class, encode};

pub(super) fn handle_request(worker: &WorkerSession, request: Request) {
    if worker.connection().is_none() {
        return request.reply(Err(not_attached_failure()));
    }
    let group = worker.context.attacher.group.clone();
    let node = worker.peer.node;
    if request.class == class::OUTBOX {
        let batch = decode_body(&request.body);
        request.spawn(async move { deliver(&group, node, batch?).await.map(|reply| Bytes::from(encode(&reply))) });
    } else {
        let command = decode_body(&request.body).map(|backlogs| OutboxCommand::Report { node, backlogs });
        request.spawn(async move { commit(&group, command?).await.map(|()| Bytes::from(encode(&()))) });
    }
}

/// Commits a batch, unless its worker has yet to learn that the topic was restored or created again: the records that
/// the topic has lost must come first. Workers before 0.6.0 send no history, and expect nil.
async fn deliver(group: &Group, node: NodeId, mut batch: OutboxBatch) -> Result<Option<OutboxPosition>, Failure> {
    let Some(history) = batch.topic_history.take() else {
        return commit(group, OutboxCommand::Deliver { node, batch }).await.map(|()| None);
    };
    let mut position = group.state().outbox_position(&batch, &history);
    if position.topic_history != history {
        // This node may only be behind.
        group.read_index().await?;
        position = group.state().outbox_position(&batch, &history);
    }
    let has_news = !batch.appends.is_empty() || batch.corrupt > 0 || batch.first > position.next;
    if has_news && position.topic_history == history {
        commit(group, OutboxCommand::Deliver { node, batch }).await?;
    }
    Ok(Some(position))
}

async fn commit(group: &Group, command: OutboxCommand) -> Result<(), Failure> {
    if let OutboxCommand::Report { node, backlogs } = &command {
        // Every new session reports, and almost always nothing new.
        group.read_index().await?;
        if group.state().outboxes().on(*node) == backlogs {
            return Ok(());
        }
    }
    group.admit_user_write()?;
    if group.state().check_outbox_command(&command, now_ms()).is_err() {
        // This node may only be behind, and a rejection shows the outbox as blocked.
        group.read_index().await?;
        group.state().check_outbox_command(&command, now_ms())?;
    }
    group.propose_one(Command::Outbox(command)).await.map(drop)
}
