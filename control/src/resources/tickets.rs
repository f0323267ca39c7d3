//! Seals and opens the tickets with which workers rejoin a restored cluster (docs/decisions/0017-restore.md).

use crate::consensus::Group;
use longshore_state::{AdmissionCommand, Command, State, Ticket, TicketKey};
use longshore_transport::SessionKey;
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::{Code, Failure, NodeId, decode, encode};
use std::time::Duration;
use tokio::time::timeout;

/// How long an attach or a snapshot waits for the key to be committed, before it continues without one.
const KEY_COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Creates the ticket key before its first use, if the feature level allows it. A cluster that is restored from a
/// snapshot without the key could not open tickets that were issued later.
pub(crate) async fn ensure_ticket_key(group: &Group) {
    let state = group.state();
    if state.ticket_key().is_some() || state.level() < DURABLE_WORKERS {
        return;
    }
    let create_key = async {
        group.propose_one(Command::Admission(AdmissionCommand::CreateKey(TicketKey(rand::random())))).await?;
        group.read_index().await
    };
    let timed_out = |_| Err(Failure::unknown(Code::Timeout, "timed out committing the ticket key"));
    if let Err(failure) = timeout(KEY_COMMIT_TIMEOUT, create_key).await.unwrap_or_else(timed_out) {
        tracing::debug!(%failure, "failed to create the ticket key; will retry on its next use");
    }
}

/// Returns a sealed ticket for a worker that uses this secret of the credential.
pub(crate) fn issue(state: &State, node: Option<NodeId>, credential: &str, secret: u32) -> Option<Vec<u8>> {
    let key = SessionKey::new(state.ticket_key()?.0);
    let ticket = state.ticket(node, credential, secret)?;
    Some(key.seal(&encode(&ticket)))
}

/// Opens a ticket. Returns `None` unless it was sealed with this cluster's key.
pub(crate) fn open(state: &State, sealed: &[u8]) -> Option<Ticket> {
    let key = SessionKey::new(state.ticket_key()?.0);
    decode(&key.open(sealed)?).ok()
}
