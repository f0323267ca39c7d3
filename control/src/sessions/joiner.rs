//! Serves machines that have a join token. They may only request the cluster's proof, and a worker credential.

use super::credentials::unseal;
use crate::consensus::Group;
use crate::consensus::audit::with_actor;
use crate::resources::tickets;
use bytes::Bytes;
use longshore_state::Command;
use longshore_transport::{Peer, RejectAll, Request, Session, SessionHandler};
use longshore_wire::credential::{JOIN_CREDENTIAL_PREFIX, JoinWorker};
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::{Code, Failure, class, decode};
use std::time::Duration;
use tokio::time::timeout;

/// A session that was authenticated with a join token is closed after this long.
const MAX_SESSION_DURATION: Duration = Duration::from_secs(30);

/// Handles the requests of one joining machine.
pub(super) struct JoinerHandler(pub(super) Group);

impl SessionHandler for JoinerHandler {
    fn request(&self, session: &Session, request: Request) {
        let group = self.0.clone();
        let peer = session.peer().clone();
        let body = request.body.clone();
        match (request.worker, request.class.as_str()) {
            (None, class::JOIN_PROOF) => request.reply(prove(&group, &peer)),
            (None, class::JOIN) => request.spawn(async move { join(&group, &peer, &body).await }),
            _ => RejectAll.request(session, request),
        }
    }
}

/// Signs the session with the key that the machine's token pins.
fn prove(group: &Group, peer: &Peer) -> Result<Bytes, Failure> {
    let key = tickets::cluster_key(&group.state());
    let key =
        key.ok_or_else(|| Failure::new(Code::Unavailable, "this control node does not have the cluster's key yet"))?;
    Ok(key.prove(&peer.key).into())
}

/// Commits a machine's request to join with a token; the state machine checks whether the token still allows it.
/// Returns the admission ticket for the machine's new secret, which may be empty.
async fn join(group: &Group, peer: &Peer, body: &[u8]) -> Result<Bytes, Failure> {
    let decode_failure = |error: longshore_wire::DecodeError| Failure::new(Code::Unsupported, error.to_string());
    let JoinWorker { name, labels, verifier } = decode(body).map_err(decode_failure)?;
    let verifier = unseal(peer, &verifier)?;
    let token = peer.credential.strip_prefix(JOIN_CREDENTIAL_PREFIX).unwrap_or_default().to_owned();
    let who = token.clone();
    let credential = verifier.credential.clone();
    let labels = if group.state().level() >= SAFE_DEFAULTS { labels } else { None };
    let command = Command::Join { token, name: name.clone(), labels, verifier };
    if let Err(failure) = with_actor(who.clone(), group.propose_one(command)).await.0 {
        // At a first boot, nobody may be there to read the error.
        tracing::warn!(token = who, ?name, remote = ?peer.remote, %failure, "a machine has failed to join");
        return Err(failure);
    }
    tracing::info!(target: "longshore::audit", %who, name, credential, "audit: a machine has joined with a token");
    tickets::ensure_ticket_key(group).await;
    // If this fails and the join is not yet applied here, the worker gets its ticket in its first session instead.
    let _ = group.read_index().await;
    Ok(tickets::issue(&group.state(), None, &credential, 1).unwrap_or_default().into())
}

/// Closes the session if it is still open after [`MAX_SESSION_DURATION`].
pub(super) async fn enforce_max_duration(session: Session) {
    if timeout(MAX_SESSION_DURATION, session.closed()).await.is_err() {
        session.close(Failure::new(Code::Timeout, "the join session timed out"));
    }
}
