//! Dispatches incoming session traffic: the owner's commands and archives, requests for the handlers, and log reads.
//!
//! Every command and archive carries the owner's epoch, so a replaced owner is rejected on any session.

use super::connection::{Owner, OwnerDirective};
use super::secrets::{Secrets, SessionSecret};
use crate::background::Background;
use crate::fence::Fence;
use crate::handlers::Handlers;
use crate::services::directory::Directory;
use crate::services::provider::Providers;
use crate::socket::NodeLabels;
use crate::tasks::Supervisor;
use crate::tasks::archives::Archives;
use bytes::Bytes;
use longshore_transport::{Head, RejectAll, Request, Session, SessionHandler, Stream};
use longshore_wire::secret::SecretValue;
use longshore_wire::service::ServiceDirectory;
use longshore_wire::worker::{ArchiveHead, Moved, OwnerCommand};
use longshore_wire::{ClusterUri, Code, Failure, class, decode, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

/// After this long, a fetch request responds that the download is still in progress.
const FETCH_POLL_TIMEOUT: Duration = Duration::from_secs(20);

/// The worker components to which incoming traffic is dispatched.
pub(crate) struct Dispatcher {
    /// Rejects commands from a former owner of this worker, by their epoch.
    pub(crate) fence: Arc<Fence>,
    pub(crate) tasks: Supervisor,
    pub(crate) archives: Arc<Archives>,
    pub(crate) handlers: Handlers,
    pub(crate) labels: Arc<NodeLabels>,
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) directory: Directory,
    pub(crate) providers: Providers,
    /// Notified when a control node may have a new certificate.
    pub(crate) new_certificate: Notify,
    pub(crate) background: Background,
}

/// Handles the requests, notifications and streams of one session with a control node.
pub(super) struct ControlSessionHandler {
    pub(super) dispatcher: Arc<Dispatcher>,
    /// Publishes the control node's directives to the connection loop.
    pub(super) directive: watch::Sender<OwnerDirective>,
    /// Holds the latest service directory, which takes effect only while this is the session with the owner.
    pub(super) directory: watch::Sender<Option<ServiceDirectory>>,
    /// Identifies the worker secret that authenticated this session.
    pub(super) secret: SessionSecret,
}

impl SessionHandler for ControlSessionHandler {
    fn request(&self, session: &Session, request: Request) {
        match request.class.as_str() {
            class::LOGS => match decode(&request.body) {
                Ok(log_request) => {
                    let tasks = self.dispatcher.tasks.clone();
                    request.spawn(async move { Ok(encode(&tasks.read_log(log_request).await?).into()) });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            class::USAGE => match decode(&request.body) {
                Ok(usage_request) => {
                    let tasks = self.dispatcher.tasks.clone();
                    request.spawn(async move { Ok(encode(&tasks.measure(usage_request).await?).into()) });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            class::RESTART_SERVICE => match decode(&request.body) {
                Ok(restart) => {
                    let dispatcher = Arc::clone(&self.dispatcher);
                    request.spawn(async move {
                        Ok(encode(&dispatcher.tasks.restart_service(restart, &dispatcher.background).await?).into())
                    });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            class::PROJECTS => match decode(&request.body) {
                Ok(query) => {
                    let tasks = self.dispatcher.tasks.clone();
                    request.spawn(async move { Ok(encode(&tasks.list_projects(query).await?).into()) });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            class::IMPORT => match decode(&request.body) {
                Ok(task) => {
                    let (tasks, key) = (self.dispatcher.tasks.clone(), session.peer().key.clone());
                    request.spawn(async move { Ok(key.seal(&encode(&tasks.import(task).await?)).into()) });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            // A request addressed to this worker by id is for the handlers, and may come from a client. All other
            // requests come from the owner.
            _ if request.worker.is_some() => self.dispatcher.handlers.handle_request(request),
            class::CONFIGURE | class::REBOOT_CHECK | class::REBOOT => {
                self.dispatcher.handlers.handle_maintenance(session, request)
            }
            class::ORDER => match decode::<OwnerCommand>(&request.body) {
                Ok(OwnerCommand { epoch, command: order, secrets }) => {
                    let result = match unseal_secrets(session, &secrets) {
                        Ok(secrets) => self.dispatcher.tasks.submit(epoch, order, secrets),
                        Err(failure) => return request.reply(Err(failure)),
                    };
                    request.spawn(async move { result.await.map(|()| Bytes::new()) });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            class::FETCH => match decode(&request.body) {
                Ok(archive) => {
                    let dispatcher = Arc::clone(&self.dispatcher);
                    request.spawn(async move { Ok(encode(&dispatcher.fetch_archive(archive).await?).into()) });
                }
                Err(error) => request.reply(Err(Failure::new(Code::Unsupported, error.to_string()))),
            },
            _ => RejectAll.request(session, request),
        }
    }

    fn notify(&self, session: &Session, head: Head<'_>, body: Bytes) {
        if head.class == class::TICKET {
            let secrets = Arc::clone(&self.dispatcher.secrets);
            let fingerprint = self.secret.fingerprint;
            self.dispatcher.background.tracker.spawn_blocking(move || {
                if let Err(error) = secrets.tickets.put(fingerprint, &body) {
                    tracing::warn!(%error, "cannot store the admission ticket, which this worker needs to rejoin after a cluster restore");
                }
            });
            return;
        }
        if head.class == class::NEW_CERTIFICATE {
            return self.dispatcher.new_certificate.notify_one();
        }
        if head.class == class::SERVICE_DIRECTORY {
            match session.peer().key.open(&body).and_then(|plaintext| decode(&plaintext).ok()) {
                Some(directory) => drop(self.directory.send_replace(Some(directory))),
                None => tracing::warn!("cannot decode the service directory; keeping the previous one"),
            }
            return;
        }
        if head.class == class::LABELS
            && let Ok(labels) = decode(&body)
        {
            return self.dispatcher.labels.set(labels);
        }
        if head.class == class::STRICT_LABELS
            && let Ok(labels) = decode(&body)
        {
            return self.dispatcher.labels.set_strict(labels);
        }
        if head.class == class::NEW_SECRET
            && let Ok(rotation) = decode(&body)
        {
            let renewal = Arc::clone(&self.dispatcher.secrets).renew(session.clone(), self.secret, rotation);
            self.dispatcher.background.tracker.spawn(renewal);
            return;
        }
        let directive = match head.class {
            class::MOVED => decode(&body)
                .ok()
                .map(|Moved { owner, name, addresses }| OwnerDirective::Moved(Owner { node: owner, name, addresses })),
            class::CUT_OFF => decode(&body).ok().map(|addresses: Vec<ClusterUri>| match addresses.is_empty() {
                true => OwnerDirective::Stay,
                false => OwnerDirective::Search(addresses),
            }),
            _ => None,
        };
        match directive {
            Some(directive) => drop(self.directive.send_replace(directive)),
            None => RejectAll.notify(session, head, body),
        }
    }

    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        let dispatcher = Arc::clone(&self.dispatcher);
        let decode_failure = |error: longshore_wire::DecodeError| Failure::new(Code::Unsupported, error.to_string());
        match head.class {
            class::SERVICE => match decode(&body) {
                Ok(request) => dispatcher.providers.spawn_stream(request, session, stream, &dispatcher.background),
                Err(error) => stream.reset(decode_failure(error)),
            },
            class::FORWARD | class::FILE_READ | class::DATA_READ | class::SHELL | class::LANE => {
                self.dispatcher.handlers.handle_stream(session, head.class, &body, stream)
            }
            _ => RejectAll.open(session, head, body, stream),
        }
    }
}

/// Decrypts the secrets of a deploy command with the session's key.
fn unseal_secrets(session: &Session, sealed: &[u8]) -> Result<Vec<SecretValue>, Failure> {
    if sealed.is_empty() {
        return Ok(Vec::new());
    }
    // Discard the decode error, because it might quote a secret value.
    let values = session.peer().key.open(sealed).and_then(|plaintext| decode(&plaintext).ok());
    values.ok_or_else(|| Failure::new(Code::Invalid, "cannot decrypt the task's secrets with the key of this session"))
}

impl Dispatcher {
    /// Downloads an archive. Returns `false` if the download is still in progress after [`FETCH_POLL_TIMEOUT`].
    async fn fetch_archive(&self, ArchiveHead { epoch, digest, size }: ArchiveHead) -> Result<bool, Failure> {
        self.fence.admit(epoch).await?;
        match timeout(FETCH_POLL_TIMEOUT, self.archives.fetch(digest, Some(size))).await {
            Ok(result) => result.map(|()| true),
            Err(_) => Ok(false),
        }
    }
}
