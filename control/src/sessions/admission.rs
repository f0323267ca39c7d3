//! Issues tickets to connected workers, and adds workers whose secret was lost in a restore to the waiting list.

use crate::consensus::Group;
use crate::resources::tickets;
use longshore_state::{AdmissionCommand, Command, State, Succession, Ticket, TicketKey};
use longshore_transport::Session;
use longshore_wire::handshake::Hello;
use longshore_wire::{Labels, NodeId, Role, class};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

/// Sends a worker its admission ticket, with which it can rejoin a restored cluster, and resends it when the ticket key
/// or the worker's labels change.
#[derive(Default)]
pub(super) struct TicketSender {
    /// Whether admission tickets are sent. False until the worker has been accepted and is known to support them.
    is_enabled: AtomicBool,
    last_sent: Mutex<TicketContents>,
}

/// The key that encrypts an admission ticket, and the parts of that ticket that can change.
type TicketContents = (Option<TicketKey>, [Option<Labels>; 2], Option<Succession>);

impl TicketSender {
    /// Starts sending admission tickets, once the worker has been accepted and is known to support them.
    pub(super) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    /// Sends the worker an admission ticket, unless it already has one with the current key and contents.
    pub(super) async fn update(&self, group: &Group, session: &Session) {
        if !self.is_enabled.load(Ordering::Relaxed) {
            return;
        }
        tickets::ensure_ticket_key(group).await;
        let state = group.state();
        let peer = session.peer();
        let labels = [
            state.auth().ticket_labels(Some(peer.node), &peer.credential).cloned(),
            state.auth().fixed_labels(Some(peer.node), &peer.credential).cloned(),
        ];
        let current =
            (state.auth().ticket_key(), labels, state.auth().ticket_succession(Some(peer.node), &peer.credential));
        let previous =
            std::mem::replace(&mut *self.last_sent.lock().unwrap_or_else(PoisonError::into_inner), current.clone());
        if previous != current
            && let Some(ticket) = tickets::issue(&state, Some(peer.node), &peer.credential, peer.secret_number)
        {
            drop(state);
            // This fails only if the session is closed.
            let _ = session.notify(class::TICKET, ticket).await;
        }
    }
}

/// Returns the admission ticket that a worker presents, or else the one that the cluster has for a removed or held
/// worker.
pub(super) fn find_ticket(state: &State, hello: &Hello) -> Option<Ticket> {
    let stored_ticket = || {
        let ticket = &state.auth().admission(hello.node)?.ticket;
        // The worker may be using the credential's shared secret, so the challenge must use that secret's salt.
        let salt = &state.auth().credential(&hello.credential)?.secrets.last()?.verifier.salt;
        (ticket.secret.verifier.salt == *salt).then(|| ticket.clone())
    };
    let held_ticket = || {
        let credential = state.auth().credential(&hello.credential).filter(|credential| credential.is_held())?;
        state.auth().ticket(None, &credential.name, credential.valid_secrets().next()?.number)
    };
    let presented = hello.ticket.as_ref().and_then(|sealed| tickets::open(state, sealed));
    let ticket = presented.or_else(stored_ticket).or_else(held_ticket)?;
    (hello.role == Role::Worker && ticket.secret.verifier.credential == hello.credential).then_some(ticket)
}

/// Adds a worker to the list of nodes that wait for `longshore node admit`, after it has authenticated with the secret
/// in its admission ticket. If that fails, the worker's next connection attempt retries it.
pub(super) async fn add_to_waiting_list(group: Group, node: NodeId, ticket: Ticket, remote: Option<SocketAddr>) {
    if group.state().auth().is_waiting(node, &ticket) {
        return;
    }
    let name = ticket.name.clone();
    let address = remote.map(|remote| remote.to_string());
    let command = AdmissionCommand::Wait { node, ticket: Box::new(ticket), address };
    match group.propose_one(Command::Admission(command)).await {
        Ok(_) => tracing::warn!(%node, name, "a worker is waiting for admission; admit it with `longshore node admit`"),
        Err(failure) => tracing::debug!(%node, %failure, "failed to add a worker to the admission waiting list"),
    }
}
