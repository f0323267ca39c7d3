//! Handles requests and streams from other control nodes: those for this node's workers, tunnels, machine summaries,
//! archives, files, secret keys, credential usage and upgrades.
//!
//! Nothing is forwarded to a third control node.

use super::{Acceptor, CredentialUsage};
use crate::diagnostics::DiagnosticsCollector;
use crate::resources::blobs::Replication;
use crate::resources::files::Files;
use crate::resources::history::History;
use crate::resources::upgrade::ControlUpgrader;
use crate::secret_keys::SecretKeys;
use crate::workers::{Hop, WorkerRequests, WorkerRouter};
use bytes::Bytes;
use longshore_state::SegmentId;
use longshore_transport::{Head, RejectAll, Request, Session, SessionHandler, Stream, splice};
use longshore_wire::file::FileGet;
use longshore_wire::peer::{CredentialUseRequest, Tunnel};
use longshore_wire::{Code, DecodeError, Digest, Failure, NodeId, class, decode, encode};
use std::sync::Arc;
use tokio::sync::Notify;

/// Handles the requests of all other control nodes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ControlHandler {
    pub(crate) router: WorkerRouter,
    pub(crate) requests: WorkerRequests,
    pub(crate) replication: Arc<Replication>,
    pub(crate) history: History,
    pub(crate) files: Files,
    pub(crate) secret_keys: SecretKeys,
    pub(crate) upgrader: ControlUpgrader,
    pub(crate) acceptor: Arc<Acceptor>,
    /// Reports which credentials are in use on this node.
    pub(crate) credentials: CredentialUsage,
    pub(crate) diagnostics: DiagnosticsCollector,
    /// Notified when another control node announces its certificate.
    pub(crate) new_certificate: Arc<Notify>,
}

/// A decoded request to open a stream.
enum StreamRequest {
    /// A stream to forward to a worker: the worker's id, the message class that selects its handler, and the request
    /// body.
    Worker(NodeId, &'static str, Bytes),
    /// A worker's tunneled connection.
    Tunnel(Tunnel),
    /// Stores the archive with this digest on this node.
    PutBlob(Digest),
    /// Postpones the removal of an archive that is being deployed.
    KeepBlob(Digest),
    /// Downloads the archive with this digest from this node.
    GetBlob(Digest),
    /// Downloads the file of a topic's segment from this node.
    GetSegment(SegmentId),
    /// Downloads a cached file from this node.
    GetFile(FileGet),
}

impl SessionHandler for ControlHandler {
    fn request(&self, session: &Session, request: Request) {
        if request.worker.is_some() {
            return self.requests.forward(session, request, Hop::Never);
        }
        if request.class == class::NODE_SUMMARIES {
            let machines = self.acceptor.workers.machines();
            return request.reply(Ok(encode(&machines).into()));
        }
        if request.class == class::DIAGNOSTICS {
            return request.reply(Ok(encode(&self.diagnostics.local()).into()));
        }
        if request.class == class::KERNEL_BOOT {
            return request.reply(Ok(encode(&longshore_util::kernel::boot_id().unwrap_or_default()).into()));
        }
        if request.class == class::NEW_CERTIFICATE {
            self.new_certificate.notify_one();
            return request.reply(Ok(Bytes::new()));
        }
        if request.class == class::SERVICE_SUMMARIES {
            let page = decode(&request.body).map(|after| self.acceptor.workers.services.usage_page(after));
            return request.reply(page.map(|page| encode(&page).into()).map_err(decode_failure));
        }
        if request.class == class::UPGRADE {
            let upgrader = self.upgrader.clone();
            let step = request.body.clone();
            return request.spawn(async move { Ok(encode(&upgrader.handle_request(&step).await?).into()) });
        }
        if request.class == class::SECRET_KEY_GET {
            let sealed = self.secret_keys.serve_get(&session.peer().key, &request.body);
            return request.reply(sealed.map(Bytes::from));
        }
        if request.class == class::SECRET_KEY_WRAP {
            let secret_keys = self.secret_keys.clone();
            return request.spawn(async move { Ok(encode(&secret_keys.wrap().await?).into()) });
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
                request.spawn(async move { Ok(encode(&credentials.local_report(nodes_of.as_deref()).await).into()) });
            }
            (class::CREDENTIAL_USE, Err(error)) => request.reply(Err(decode_failure(error))),
            _ => RejectAll.request(session, request),
        }
    }

    fn open(&self, _session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        match parse_stream_request(head, body) {
            Ok(request) => {
                let this = self.clone();
                self.acceptor.lifecycle.spawn_task(async move { this.serve(request, stream).await });
            }
            Err(failure) => stream.reset(failure),
        }
    }
}

impl ControlHandler {
    async fn serve(&self, request: StreamRequest, stream: Stream) {
        match request {
            StreamRequest::Worker(worker, class, body) => match self.router.open(worker, class, body, Hop::Never).await
            {
                Ok(to_worker) => splice(stream, to_worker).await,
                Err(failure) => stream.reset(failure),
            },
            StreamRequest::Tunnel(tunnel) => self.acceptor.accept_tunnel(tunnel, stream).await,
            StreamRequest::PutBlob(digest) => self.replication.serve_put(stream, digest).await,
            StreamRequest::KeepBlob(digest) => self.replication.serve_keep(stream, digest).await,
            StreamRequest::GetBlob(digest) => self.replication.serve_get(stream, digest).await,
            StreamRequest::GetSegment(id) => self.history.serve(stream, id).await,
            StreamRequest::GetFile(request) => self.files.serve(request, stream).await,
        }
    }
}

fn parse_stream_request(head: Head<'_>, body: Bytes) -> Result<StreamRequest, Failure> {
    Ok(match (head.class, head.worker) {
        (class::FORWARD, Some(worker)) => StreamRequest::Worker(worker, class::FORWARD, body),
        (class::SHELL, Some(worker)) => StreamRequest::Worker(worker, class::SHELL, body),
        (class::FILE_READ, Some(worker)) => StreamRequest::Worker(worker, class::FILE_READ, body),
        (class::DATA_READ, Some(worker)) => StreamRequest::Worker(worker, class::DATA_READ, body),
        (class::LANE, Some(worker)) => StreamRequest::Worker(worker, class::LANE, body),
        (class::SERVICE, Some(worker)) => StreamRequest::Worker(worker, class::SERVICE, body),
        (class::TUNNEL, None) => StreamRequest::Tunnel(decode(&body).map_err(decode_failure)?),
        (class::BLOB_PUT, None) => StreamRequest::PutBlob(decode(&body).map_err(decode_failure)?),
        (class::BLOB_KEEP, None) => StreamRequest::KeepBlob(decode(&body).map_err(decode_failure)?),
        (class::BLOB_GET, None) => StreamRequest::GetBlob(decode(&body).map_err(decode_failure)?),
        (class::SEGMENT_GET, None) => StreamRequest::GetSegment(decode(&body).map_err(decode_failure)?),
        (class::FILE_GET, None) => StreamRequest::GetFile(decode(&body).map_err(decode_failure)?),
        (other, _) => {
            let message = format!(
                "this control node does not support the stream class '{other}'; the other control node may run a newer release"
            );
            return Err(Failure::new(Code::Unsupported, message));
        }
    })
}

fn decode_failure(error: DecodeError) -> Failure {
    Failure::new(Code::Unsupported, format!("{error}; the other control node may run a newer release"))
}
