//! Seals and opens the tickets with which workers return to a restored cluster (docs/decisions/0017-restore.md).

use crate::consensus::Group;
use longshore_state::{AdmissionCommand, Command, State, Ticket, TicketKey};
use longshore_transport::SessionKey;
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::{Code, Failure, NodeId, decode, encode};
use std::time::Duration;
use tokio::time::timeout;

/// Time to commit the key. An attach or a snapshot waits for it, and goes on without it.
const COMMIT: Duration = Duration::from_secs(3);

/// Creates the key before its first use, if the feature level allows. A snapshot without it could open no later ticket.
pub(crate) async fn ensure_key(group: &Group) {
    let state = group.state();
    if state.ticket_key().is_some() || state.level() < DURABLE_WORKERS {
        return;
    }
    let creating = async {
        group.propose_one(Command::Admission(AdmissionCommand::CreateKey(TicketKey(rand::random())))).await?;
        group.read_index().await
    };
    let late = |_| Err(Failure::unknown(Code::Timeout, "it was not committed in time"));
    if let Err(failure) = timeout(COMMIT, creating).await.unwrap_or_else(late) {
        tracing::debug!(%failure, "the ticket key was not created; its next use tries again");
    }
}

/// The sealed ticket for a worker that uses this secret.
pub(crate) fn issue(state: &State, node: Option<NodeId>, credential: &str, secret: u32) -> Option<Vec<u8>> {
    Some(SessionKey::new(state.ticket_key()?.0).seal(&encode(&state.ticket(node, credential, secret)?)))
}

/// The content of a ticket that was sealed with this cluster's key.
pub(crate) fn open(state: &State, sealed: &[u8]) -> Option<Ticket> {
    decode(&SessionKey::new(state.ticket_key()?.0).open(sealed)?).ok()
}
