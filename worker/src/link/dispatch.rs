//! Dispatches incoming session traffic: the owner's commands and archives, requests for the handlers, and log reads.
//!
//! Every command and archive carries the owner's epoch, so a replaced owner is rejected on any session.

use super::connection::{Directions, Owner};
use super::secrets::{Secrets, UsedSecret};
use crate::background::Background;
use crate::fence::Fence;
use crate::services::Services;
use crate::socket::NodeLabels;
use crate::tasks::Supervisor;
use crate::tasks::archives::Archives;
use bytes::Bytes;
use longshore_transport::{Head, RefuseAll, Request, Service, Session, Stream};
use longshore_wire::secret::SecretValue;
use longshore_wire::worker::{ArchiveHead, Moved, OwnerOrder};
use longshore_wire::{ClusterUri, Code, Failure, class, decode, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long to wait for the sender of an archive to finish its stream.
const FINISH: Duration = Duration::from_secs(10);
/// After this long, a fetch request responds that the download is still in progress.
const FETCH_POLL: Duration = Duration::from_secs(20);

/// The worker components to which incoming traffic is dispatched.
pub(crate) struct Dispatch {
    pub(crate) fence: Arc<Fence>,
    pub(crate) tasks: Supervisor,
    pub(crate) archives: Arc<Archives>,
    pub(crate) services: Services,
    pub(crate) labels: Arc<NodeLabels>,
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) background: Background,
}

/// Handles the requests, notifications and streams of one session with a control node.
pub(super) struct ControlService {
    pub(super) dispatch: Arc<Dispatch>,
    /// Publishes the control node's directives to the connection loop.
    pub(super) directions: watch::Sender<Directions>,
    pub(super) secret: UsedSecret,
}

impl Service for ControlService {
    fn request(&self, session: &Session, request: Request) {
        match request.class.as_str() {
            class::LOGS => match decode(&request.body) {
                Ok(wish) => {
                    let tasks = self.dispatch.tasks.clone();
                    request.spawn(async move { Ok(encode(&tasks.read_log(wish).await?).into()) });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            // A request addressed to this worker by id is for the handlers, and may come from a client. All other
            // requests come from the owner.
            _ if request.worker.is_some() => self.dispatch.services.answer(request),
            class::ORDER => match decode::<OwnerOrder>(&request.body) {
                Ok(OwnerOrder { epoch, order, secrets }) => {
                    let result = match unseal(session, &secrets) {
                        Ok(secrets) => self.dispatch.tasks.order(epoch, order, secrets),
                        Err(failure) => return request.reply(Err(failure)),
                    };
                    request.spawn(async move { result.await.map(|()| Bytes::new()) });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            class::FETCH => match decode(&request.body) {
                Ok(archive) => {
                    let dispatch = Arc::clone(&self.dispatch);
                    request.spawn(async move { Ok(encode(&dispatch.fetch(archive).await?).into()) });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            _ => RefuseAll.request(session, request),
        }
    }

    fn notify(&self, session: &Session, head: Head<'_>, body: Bytes) {
        if head.class == class::TICKET {
            let secrets = Arc::clone(&self.dispatch.secrets);
            let fingerprint = self.secret.fingerprint;
            self.dispatch.background.tracker.spawn_blocking(move || {
                if let Err(error) = secrets.tickets.put(fingerprint, &body) {
                    tracing::warn!(%error, "cannot store the ticket that this worker needs after a cluster restore");
                }
            });
            return;
        }
        if head.class == class::LABELS
            && let Ok(labels) = decode(&body)
        {
            return self.dispatch.labels.set(labels);
        }
        if head.class == class::NEW_SECRET
            && let Ok(asked) = decode(&body)
        {
            let renewing = Arc::clone(&self.dispatch.secrets).renew(session.clone(), self.secret, asked);
            self.dispatch.background.tracker.spawn(renewing);
            return;
        }
        let directions = match head.class {
            class::MOVED => decode(&body)
                .ok()
                .map(|Moved { owner, name, addresses }| Directions::Moved(Owner { node: owner, name, addresses })),
            class::CUT_OFF => decode(&body).ok().map(|addresses: Vec<ClusterUri>| match addresses.is_empty() {
                true => Directions::Stay,
                false => Directions::Search(addresses),
            }),
            _ => None,
        };
        match directions {
            Some(directions) => drop(self.directions.send_replace(directions)),
            None => RefuseAll.notify(session, head, body),
        }
    }

    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        let dispatch = Arc::clone(&self.dispatch);
        let tracker = &self.dispatch.background.tracker;
        let unreadable = |error: longshore_wire::DecodeError| Failure::new(Code::Unsupported, error.to_string());
        match head.class {
            class::ARCHIVE => match decode(&body) {
                Ok(archive) => drop(tracker.spawn(async move { dispatch.receive(archive, stream).await })),
                Err(error) => stream.reset(unreadable(error)),
            },
            class::FORWARD | class::FILE_READ => self.dispatch.services.open(session, head.class, &body, stream),
            _ => RefuseAll.open(session, head, body, stream),
        }
    }
}

fn unseal(session: &Session, sealed: &[u8]) -> Result<Vec<SecretValue>, Failure> {
    if sealed.is_empty() {
        return Ok(Vec::new());
    }
    // Discard the decode error, because it might quote a secret value.
    let values = session.peer().key.open(sealed).and_then(|plaintext| decode(&plaintext).ok());
    values.ok_or_else(|| Failure::new(Code::Invalid, "the task's secrets were not sealed with the key of this session"))
}

impl Dispatch {
    /// Downloads an archive. Returns `false` if the download is still in progress after [`FETCH_POLL`].
    async fn fetch(&self, ArchiveHead { epoch, digest, size }: ArchiveHead) -> Result<bool, Failure> {
        self.fence.admit(epoch).await?;
        match timeout(FETCH_POLL, self.archives.fetch(digest, Some(size))).await {
            Ok(result) => result.map(|()| true),
            Err(_) => Ok(false),
        }
    }

    /// Receives an archive pushed by an owner of 0.1.0. Finishes the stream on success, or resets it with the error.
    async fn receive(&self, ArchiveHead { epoch, digest, size }: ArchiveHead, mut stream: Stream) {
        let receiving = async {
            self.fence.admit(epoch).await?;
            self.archives.receive(digest, size, &mut stream).await
        };
        if let Err(failure) = receiving.await {
            tracing::warn!(%digest, %failure, "rejected an archive");
            return stream.reset(failure);
        }
        let finishing = async {
            // If the archive was already cached, the sender is still transmitting it, so drain the stream.
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
            stream.shutdown().await
        };
        if !matches!(timeout(FINISH, finishing).await, Ok(Ok(()))) {
            tracing::debug!(%digest, "the sender of an archive did not close the stream cleanly");
        }
    }
}
