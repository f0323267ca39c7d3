//! Commits the batches and reports of a worker's outbox.

use super::{WorkerSession, decode_body, not_attached_failure};
use crate::clock::now_ms;
use crate::consensus::Group;
use bytes::Bytes;
use longshore_state::{Command, OutboxCommand};
use longshore_transport::Request;
use longshore_wire::{Failure, class, encode};

pub(super) fn handle_request(worker: &WorkerSession, request: Request) {
    if worker.connection().is_none() {
        return request.reply(Err(not_attached_failure()));
    }
    let group = worker.context.attacher.group.clone();
    let node = worker.peer.node;
    let command = if request.class == class::OUTBOX {
        decode_body(&request.body).map(|batch| OutboxCommand::Deliver { node, batch })
    } else {
        decode_body(&request.body).map(|backlogs| OutboxCommand::Report { node, backlogs })
    };
    request.spawn(async move { commit(&group, command?).await.map(|()| Bytes::from(encode(&()))) });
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
