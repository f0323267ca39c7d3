//! Answers a machine that returns after it was replaced or removed. It gets only stop commands and a `wait` reply, which workers
//! of every release understand.

use super::WorkerSession;
use crate::consensus::Group;
use crate::sessions::admission::add_to_waiting_list;
use crate::sessions::credentials::bind;
use longshore_state::{State, Ticket};
use longshore_transport::Session;
use longshore_wire::worker::{Attach, AttachReply, OwnerCommand, WorkerCommand};
use longshore_wire::{Code, Epoch, Failure, Labels, NodeId, class, encode};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Time for all stop commands of one attach request. The worker's next attempt continues with the remaining tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before the next attempt of a worker that still had tasks.
const STOPPING_RETRY_AFTER_MS: u64 = 1000;
/// The delay before the next attempt of an idle worker, which only waits for `node admit`.
const IDLE_RETRY_AFTER_MS: u64 = 10_000;

impl WorkerSession {
    /// Returns the reply to an attach request. A replaced or removed worker reaches no proxy.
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

/// Stops the tasks of a replaced or removed worker, lists it as waiting for admission, and returns the reply that tells
/// it so. Returns `None` if the worker may attach.
async fn dismiss(group: &Group, session: &Session, attach: &Attach) -> Result<Option<AttachReply>, Failure> {
    let peer = session.peer();
    if dismissal(&group.state(), peer.node).is_none() {
        return Ok(None);
    }
    // This node may not have applied the worker's admission yet.
    group.read_index().await?;
    let state = group.state();
    let Some((name, reason)) = dismissal(&state, peer.node) else { return Ok(None) };
    if let Some((_, epoch)) = state.nodes().owner_of(peer.node) {
        let _ = timeout(STOP_TIMEOUT, stop_tasks(session, epoch, attach)).await;
    }
    if let Some(ticket) = state.auth().ticket(Some(peer.node), &peer.credential, peer.secret_number) {
        let ticket = Ticket { name, labels: Some(Labels::default()), succession: None, ..ticket };
        add_to_waiting_list(group.clone(), peer.node, ticket, peer.remote).await;
    }
    let retry_after_ms = if attach.report.tasks.is_empty() { IDLE_RETRY_AFTER_MS } else { STOPPING_RETRY_AFTER_MS };
    Ok(Some(AttachReply::Wait { retry_after_ms, reason }))
}

/// The name under which a worker waits for admission, and what it is told. `None` if it may attach.
fn dismissal(state: &State, worker: NodeId) -> Option<(String, String)> {
    let (name, cause, purpose) = match state.auth().replaced_worker(worker) {
        Some(replaced) => {
            (replaced.alias(), format!("replaced, and another one is now '{}'", replaced.name), "fetch that data")
        }
        None => (state.auth().removal(worker)?.ticket.name.clone(), "removed".to_owned(), "let it back in"),
    };
    let reason = format!(
        "this machine was {cause}. It stops its tasks and keeps its data; to {purpose}, run `longshore node admit {name}`"
    );
    Some((name, reason))
}

async fn stop_tasks(session: &Session, epoch: Epoch, attach: &Attach) {
    for status in &attach.report.tasks {
        let command = WorkerCommand::Stop { task: status.task.clone(), grace_ms: None, recorded_losses: None };
        let body = encode(&OwnerCommand { epoch, command, secrets: Vec::new() });
        if let Err(failure) = session.request(class::ORDER, body, STOP_TIMEOUT).await {
            tracing::warn!(worker = %session.peer().node, %failure, "cannot stop a task of a replaced or removed worker");
            return;
        }
    }
}
