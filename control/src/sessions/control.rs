//! Handles requests and streams from other control nodes: those for this node's workers, tunnels, machine summaries,
//! archives, files, secret keys, credential usage and upgrades.
//!
//! Nothing is forwarded to a third control node.

use super::{Acceptor, CredentialUsage};
use crate::secret_keys::SecretKeys;
use crate::services::blobs::Replication;
use crate::services::files::Files;
use crate::services::upgrade::ControlPrograms;
use crate::workers::{Hop, WorkerRequests, WorkerRouter};
use bytes::Bytes;
use longshore_transport::{Head, RefuseAll, Request, Service, Session, Stream, splice};
use longshore_wire::file::FileGet;
use longshore_wire::peer::{CredentialUseRequest, Tunnel};
use longshore_wire::{Code, DecodeError, Digest, Failure, NodeId, class, decode, encode};
use std::sync::Arc;

/// Handles the requests of all other control nodes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ControlService {
    pub(crate) router: WorkerRouter,
    pub(crate) requests: WorkerRequests,
    pub(crate) replication: Arc<Replication>,
    pub(crate) files: Files,
    pub(crate) secret_keys: SecretKeys,
    pub(crate) programs: ControlPrograms,
    pub(crate) acceptor: Arc<Acceptor>,
    pub(crate) credentials: CredentialUsage,
}

/// A decoded request to open a stream.
enum Purpose {
    /// A stream to forward to a worker, with its class and body.
    Worker(NodeId, &'static str, Bytes),
    /// A worker's tunneled connection.
    Tunnel(Tunnel),
    PutBlob(Digest),
    KeepBlob(Digest),
    GetBlob(Digest),
    GetFile(FileGet),
}

impl Service for ControlService {
    fn request(&self, session: &Session, request: Request) {
        if request.worker.is_some() {
            return self.requests.forward(request, Hop::Never);
        }
        if request.class == class::NODE_SUMMARIES {
            let machines = self.acceptor.workers.machines();
            return request.reply(Ok(encode(&machines).into()));
        }
        if request.class == class::UPGRADE {
            let upgrader = self.programs.clone();
            let step = request.body.clone();
            return request.spawn(async move { Ok(encode(&upgrader.answer(&step).await?).into()) });
        }
        if request.class == class::SECRET_KEY_GET {
            let sealed = self.secret_keys.serve_get(&session.peer().key, &request.body);
            return request.reply(sealed.map(Bytes::from));
        }
        if request.class == class::SECRET_KEY_PUT {
            let secret_keys = self.secret_keys.clone();
            let session_key = session.peer().key.clone();
            let body = request.body.clone();
            return request
                .spawn(async move { secret_keys.serve_put(&session_key, &body).await.map(|()| Bytes::new()) });
        }
        match (request.class.as_str(), decode::<CredentialUseRequest>(&request.body)) {
            (class::CREDENTIAL_USE, Ok(CredentialUseRequest { nodes_of })) => {
                let credentials = self.credentials.clone();
                request.spawn(async move { Ok(encode(&credentials.here(nodes_of.as_deref()).await).into()) });
            }
            (class::CREDENTIAL_USE, Err(error)) => request.reply(Err(unreadable(error))),
            _ => RefuseAll.request(session, request),
        }
    }

    fn open(&self, _session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        match purpose(head, body) {
            Ok(purpose) => {
                let this = self.clone();
                self.acceptor.lifecycle.spawn_work(async move { this.serve(purpose, stream).await });
            }
            Err(failure) => stream.reset(failure),
        }
    }
}

impl ControlService {
    async fn serve(&self, purpose: Purpose, stream: Stream) {
        match purpose {
            Purpose::Worker(worker, class, body) => match self.router.open(worker, class, body, Hop::Never).await {
                Ok(to_worker) => splice(stream, to_worker).await,
                Err(failure) => stream.reset(failure),
            },
            Purpose::Tunnel(tunnel) => self.acceptor.accept_tunnel(tunnel, stream).await,
            Purpose::PutBlob(digest) => self.replication.serve_put(stream, digest).await,
            Purpose::KeepBlob(digest) => self.replication.serve_keep(stream, digest).await,
            Purpose::GetBlob(digest) => self.replication.serve_get(stream, digest).await,
            Purpose::GetFile(wish) => self.files.serve(wish, stream).await,
        }
    }
}

fn purpose(head: Head<'_>, body: Bytes) -> Result<Purpose, Failure> {
    Ok(match (head.class, head.worker) {
        (class::FORWARD, Some(worker)) => Purpose::Worker(worker, class::FORWARD, body),
        (class::FILE_READ, Some(worker)) => Purpose::Worker(worker, class::FILE_READ, body),
        (class::TUNNEL, None) => Purpose::Tunnel(decode(&body).map_err(unreadable)?),
        (class::BLOB_PUT, None) => Purpose::PutBlob(decode(&body).map_err(unreadable)?),
        (class::BLOB_KEEP, None) => Purpose::KeepBlob(decode(&body).map_err(unreadable)?),
        (class::BLOB_GET, None) => Purpose::GetBlob(decode(&body).map_err(unreadable)?),
        (class::FILE_GET, None) => Purpose::GetFile(decode(&body).map_err(unreadable)?),
        (other, _) => {
            let message = format!(
                "this control node does not support the stream class '{other}'; the other control node may run a newer release"
            );
            return Err(Failure::new(Code::Unsupported, message));
        }
    })
}

fn unreadable(error: DecodeError) -> Failure {
    Failure::new(Code::Unsupported, format!("{error}; the other control node may run a newer release"))
}
