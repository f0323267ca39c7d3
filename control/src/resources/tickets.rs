//! Seals and opens the tickets with which workers rejoin a restored cluster (docs/internals/decisions/0017-restore.md).

use crate::consensus::Group;
use longshore_state::{AdmissionCommand, Command, State, Ticket, TicketKey};
use longshore_transport::{ClusterKey, SessionKey};
use longshore_wire::handshake::MAX_TICKET_BYTES;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::{Code, Failure, NodeId, decode, encode};
use std::time::Duration;
use tokio::time::timeout;

/// How long a worker's attach request or a snapshot waits for the admission ticket key to be committed, before it
/// continues without the key.
const KEY_COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Creates the ticket key before its first use. A cluster that is restored from a
/// snapshot without the key could not open tickets that were issued later.
pub(crate) async fn ensure_ticket_key(group: &Group) {
    let state = group.state();
    if state.auth().ticket_key().is_some() {
        return;
    }
    let create_key = async {
        group.propose_one(Command::Admission(AdmissionCommand::CreateKey(TicketKey(rand::random())))).await?;
        group.read_index().await
    };
    let timed_out = |_| Err(Failure::unknown(Code::Timeout, "timed out committing the admission ticket key"));
    if let Err(failure) = timeout(KEY_COMMIT_TIMEOUT, create_key).await.unwrap_or_else(timed_out) {
        tracing::debug!(%failure, "failed to create the admission ticket key; will retry on its next use");
    }
}

/// Returns an encrypted admission ticket, with which a worker can rejoin a restored cluster. `secret` is the number of
/// the credential's secret that the worker uses. Returns `None` if there is no ticket key yet or no ticket can be
/// issued.
pub(crate) fn issue(state: &State, node: Option<NodeId>, credential: &str, secret: u32) -> Option<Vec<u8>> {
    let key = SessionKey::new(state.auth().ticket_key()?.0);
    let ticket = state.auth().ticket(node, credential, secret)?;
    let sealed = key.seal(&encode(&ticket));
    if sealed.len() > MAX_TICKET_BYTES {
        // A ticket has room for one set of labels of the maximum size.
        return Some(key.seal(&encode(&Ticket { configured_labels: None, ..ticket })));
    }
    Some(sealed)
}

/// The key that join tokens pin. It follows from the ticket key, so a restored cluster has it too.
pub(crate) fn cluster_key(state: &State) -> Option<ClusterKey> {
    Some(ClusterKey::derive(&SessionKey::new(state.auth().ticket_key()?.0)))
}

/// Decrypts a worker's admission ticket. Returns `None` unless it was encrypted with this cluster's ticket key.
pub(crate) fn open(state: &State, sealed: &[u8]) -> Option<Ticket> {
    let key = SessionKey::new(state.auth().ticket_key()?.0);
    let mut ticket: Ticket = decode(&key.open(sealed)?).ok()?;
    // A snapshot with a pinned feature level may be older than the ticket, whose labels could then not enter the log.
    if state.level() < SAFE_DEFAULTS {
        ticket.configured_labels = None;
    }
    Some(ticket)
}
