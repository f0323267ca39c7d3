//! Serves machines that have a join token. They may only request a worker credential.

use super::credentials::unseal;
use crate::consensus::Group;
use crate::consensus::audit::acting;
use crate::services::tickets;
use bytes::Bytes;
use longshore_state::Command;
use longshore_transport::{Peer, RefuseAll, Request, Service, Session};
use longshore_wire::credential::{JOIN_TOKEN, JoinWorker};
use longshore_wire::{Code, Failure, class, decode};
use std::time::Duration;
use tokio::time::timeout;

const WHOLE: Duration = Duration::from_secs(30);

/// Handles the requests of one joining machine.
pub(super) struct JoinerService(pub(super) Group);

impl Service for JoinerService {
    fn request(&self, session: &Session, request: Request) {
        if request.worker.is_some() || request.class != class::JOIN {
            return RefuseAll.request(session, request);
        }
        let group = self.0.clone();
        let peer = session.peer().clone();
        let body = request.body.clone();
        request.spawn(async move { join(&group, &peer, &body).await });
    }
}

/// Proposes the join; apply checks whether the token still allows it. Returns the new secret's ticket, which may be
/// empty.
async fn join(group: &Group, peer: &Peer, body: &[u8]) -> Result<Bytes, Failure> {
    let unreadable = |error: longshore_wire::DecodeError| Failure::new(Code::Unsupported, error.to_string());
    let JoinWorker { name, verifier } = decode(body).map_err(unreadable)?;
    let verifier = unseal(peer, &verifier)?;
    let token = peer.credential.strip_prefix(JOIN_TOKEN).unwrap_or_default().to_owned();
    let who = token.clone();
    let credential = verifier.credential.clone();
    acting(token.clone(), group.propose_one(Command::Join { token, name: name.clone(), verifier })).await.0?;
    tracing::info!(target: "longshore::audit", %who, name, credential, "audit: a machine has joined with a token");
    tickets::ensure_key(group).await;
    // If this fails and the join is not yet applied here, the worker gets its ticket in its first session instead.
    let _ = group.read_index().await;
    Ok(tickets::issue(&group.state(), None, &credential, 1).unwrap_or_default().into())
}

/// Closes the session if it is still open after [`WHOLE`].
pub(super) async fn watch(session: Session) {
    if timeout(WHOLE, session.closed()).await.is_err() {
        session.close(Failure::new(Code::Timeout, "the session of a join token has reached its time limit"));
    }
}
