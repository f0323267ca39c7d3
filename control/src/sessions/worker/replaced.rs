//! Answers a machine that returns after it was replaced. It gets only stop commands and a `wait` reply, which workers
//! of every release understand.

use super::WorkerSession;
use crate::consensus::Group;
use crate::sessions::admission::add_to_waiting_list;
use crate::sessions::credentials::bind;
use longshore_state::Ticket;
use longshore_transport::Session;
use longshore_wire::worker::{Attach, AttachReply, OwnerCommand, WorkerCommand};
use longshore_wire::{Code, Epoch, Failure, Labels, class, encode};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Time for all stop commands of one attach request. The worker's next attempt continues with the remaining tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before the next attempt of a worker that still had tasks.
const STOPPING_RETRY_AFTER_MS: u64 = 1000;
/// The delay before the next attempt of an idle worker, which only waits for `node admit`.
const IDLE_RETRY_AFTER_MS: u64 = 30_000;

impl WorkerSession {
    /// Returns the reply to an attach request. A replaced worker reaches no proxy.
    pub(super) async fn decide_attach(
        &self,
        session: &Session,
        attach: &Attach,
        deadline: Instant,
    ) -> Result<AttachReply, Failure> {
        let attacher = &self.context.attacher;
        bind(&attacher.group, &self.peer).await?;
        match Box::pin(dismiss(&attacher.group, session, attach)).await? {
            Some(reply) => Ok(reply),
            None => attacher.decide(&self.peer, attach, deadline).await,
        }
    }

    /// Closes the session of a worker that was attached when its replacement was committed. It is dismissed when it
    /// attaches again.
    pub(super) fn close_if_replaced(&self, session: &Session) {
        let is_replaced = self.context.attacher.group.state().auth().replaced_worker(self.peer.node).is_some();
        if is_replaced && self.connection().is_some() {
            session.close(Failure::new(Code::Forbidden, "this machine was replaced"));
        }
    }
}

/// Stops a replaced worker's tasks, lists it as waiting for admission, and returns the reply that tells it so. Returns
/// `None` if the worker may attach.
async fn dismiss(group: &Group, session: &Session, attach: &Attach) -> Result<Option<AttachReply>, Failure> {
    let peer = session.peer();
    if group.state().auth().replaced_worker(peer.node).is_none() {
        return Ok(None);
    }
    // This node may not have applied the worker's admission yet.
    group.read_index().await?;
    let state = group.state();
    let Some(replaced) = state.auth().replaced_worker(peer.node) else { return Ok(None) };
    let alias = replaced.alias();
    if let Some((_, epoch)) = state.nodes().owner_of(peer.node) {
        let _ = timeout(STOP_TIMEOUT, stop_tasks(session, epoch, attach)).await;
    }
    if let Some(ticket) = state.auth().ticket(Some(peer.node), &peer.credential, peer.secret_number) {
        let ticket = Ticket { name: alias.clone(), labels: Some(Labels::default()), succession: None, ..ticket };
        add_to_waiting_list(group.clone(), peer.node, ticket, peer.remote).await;
    }
    let reason = format!(
        "this machine was replaced, and another one is now '{}'. It stops its tasks and keeps its data; to fetch that data, run `longshore node admit {alias}`",
        replaced.name
    );
    let retry_after_ms = if attach.report.tasks.is_empty() { IDLE_RETRY_AFTER_MS } else { STOPPING_RETRY_AFTER_MS };
    Ok(Some(AttachReply::Wait { retry_after_ms, reason }))
}

async fn stop_tasks(session: &Session, epoch: Epoch, attach: &Attach) {
    for status in &attach.report.tasks {
        let command = WorkerCommand::Stop { task: status.task.clone(), grace_ms: None, recorded_losses: None };
        let body = encode(&OwnerCommand { epoch, command, secrets: Vec::new() });
        if let Err(failure) = session.request(class::ORDER, body, STOP_TIMEOUT).await {
            tracing::warn!(worker = %session.peer().node, %failure, "cannot stop a task of a replaced worker");
            return;
        }
    }
}
