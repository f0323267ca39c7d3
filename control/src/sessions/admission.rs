//! Gives tickets to connected workers, and puts workers whose secret the cluster has lost on the waiting list.

use crate::consensus::Group;
use crate::services::tickets;
use longshore_state::{AdmissionCommand, Command, State, Ticket, TicketKey};
use longshore_transport::Session;
use longshore_wire::handshake::Hello;
use longshore_wire::{NodeId, Role, class};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

/// Keeps the ticket of one session up to date.
#[derive(Default)]
pub(super) struct TicketSender {
    is_enabled: AtomicBool,
    /// The key of the ticket that was sent.
    sent: Mutex<Option<TicketKey>>,
}

impl TicketSender {
    /// The worker was accepted, and knows tickets.
    pub(super) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    /// Sends a ticket, unless the worker has one under the current key.
    pub(super) async fn update(&self, group: &Group, session: &Session) {
        if !self.is_enabled.load(Ordering::Relaxed) {
            return;
        }
        tickets::ensure_key(group).await;
        let (state, peer) = (group.state(), session.peer());
        let sent =
            std::mem::replace(&mut *self.sent.lock().unwrap_or_else(PoisonError::into_inner), state.ticket_key());
        if sent != state.ticket_key()
            && let Some(ticket) = tickets::issue(&state, Some(peer.node), &peer.credential, peer.secret)
        {
            drop(state);
            // Fails only when the session has ended.
            let _ = session.notify(class::TICKET, ticket).await;
        }
    }
}

/// The ticket that a worker shows, or else the one that was kept at its removal.
pub(super) fn ticket_of(state: &State, hello: &Hello) -> Option<Ticket> {
    let kept = || {
        let kept = &state.admission(hello.node)?.ticket;
        // The worker may use the credential's own secret, so the challenge must keep its salt.
        let salt = &state.credential(&hello.credential)?.secrets.last()?.verifier.salt;
        (kept.secret.verifier.salt == *salt).then(|| kept.clone())
    };
    let ticket = hello.ticket.as_ref().and_then(|sealed| tickets::open(state, sealed)).or_else(kept)?;
    (hello.role == Role::Worker && ticket.secret.verifier.credential == hello.credential).then_some(ticket)
}

/// Lists a worker that has proven the secret of this ticket. If that fails, its next attempt does.
pub(super) async fn note_waiting(group: Group, node: NodeId, ticket: Ticket, remote: Option<SocketAddr>) {
    if group.state().is_waiting(node, &ticket) {
        return;
    }
    let (name, address) = (ticket.name.clone(), remote.map(|remote| remote.to_string()));
    let command = AdmissionCommand::Wait { node, ticket: Box::new(ticket), address };
    match group.propose_one(Command::Admission(command)).await {
        Ok(_) => tracing::warn!(%node, name, "a worker waits for `longshore node admit`"),
        Err(failure) => tracing::debug!(%node, %failure, "a waiting worker was not listed"),
    }
}
