//! Serves the sessions of workers.
//!
//! ```text
//! attach ─▶ `workers` decides ─┬─ accepted ──▶ the proxy takes the session; then `report`, `heartbeat`, `drain`, `kv`
//!                              ├─ elsewhere ─▶ the session stays open for a tunnel
//!                              └─ wait ──────▶ the session stays open for the next attach
//! tunnel ─▶ spliced with a stream to the owner
//! ```
//!
//! A session that no proxy uses and that carries no stream is closed after a timeout, with a redirect to the owner.

mod drain;
mod events;
mod reports;

use super::admission::TicketSender;
use super::credentials::{bind, unseal};
use crate::clock::now_ms;
use crate::consensus::Group;
use crate::lifecycle::Lifecycle;
use crate::services::blobs::Part;
use crate::services::files::Files;
use crate::services::kv::Kv;
use crate::services::topics::Topics;
use crate::workers::{Attached, Attaching, Successors, WorkerConnection, redirect};
use bytes::Bytes;
use longshore_state::Command;
use longshore_transport::{
    AuthenticatedLink, Head, Peer, RefuseAll, Request, Service, Session, SessionOptions, Stream, splice,
};
use longshore_wire::credential::{NewSecret, OwnSecret};
use longshore_wire::data::Removal;
use longshore_wire::file::{FileContent, FileGet};
use longshore_wire::heartbeat::Leases;
use longshore_wire::info::{MAX_INFO, NodeSummary};
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::peer::Tunnel;
use longshore_wire::schedule::TickClaim;
use longshore_wire::worker::{Attach, AttachReply, TaskKv};
use longshore_wire::{Code, Digest, Failure, NodeId, ShortId, class, decode, encode};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// A worker that does not attach within this time is disconnected.
const FIRST_ATTACH: Duration = Duration::from_secs(5);
/// An unused session stays open for this long, because the worker may be connecting to its owner, or need a tunnel.
const UNUSED: Duration = Duration::from_secs(60);
/// Time for a worker whose owner has changed to close the session itself.
const MOVED: Duration = Duration::from_secs(20);
const CHECK: Duration = Duration::from_secs(5);
/// Further downloads of a worker wait, so that one slow worker cannot take the download permits of all others.
const FETCHES: usize = 16;

/// The state that all worker sessions share.
#[derive(Debug)]
pub(crate) struct WorkerContext {
    attaching: Attaching,
    kv: Kv,
    topics: Topics,
    files: Files,
    lifecycle: Lifecycle,
    members: events::MemberReaders,
    successors: Successors,
    next: AtomicU64,
}

impl WorkerContext {
    pub(crate) fn new(attaching: Attaching, kv: Kv, topics: Topics, files: Files, lifecycle: Lifecycle) -> Self {
        let members = events::MemberReaders::new();
        let successors = Successors::default();
        Self { attaching, kv, topics, files, lifecycle, members, successors, next: AtomicU64::new(0) }
    }

    async fn serve_download(&self, content: FileContent, part: Part, stream: Stream) {
        if self.files.knows(content) || !self.attaching.group.state().blobs().contains_key(&content.digest) {
            return self.files.serve_worker(content, part, stream).await;
        }
        self.attaching.proxies.send_archive(content.digest, part, stream).await;
    }

    /// The machine summaries of this node's workers.
    pub(super) fn machines(&self) -> Vec<Arc<NodeSummary>> {
        self.attaching.proxies.machines()
    }
}

/// One worker's session.
struct WorkerSession {
    shared: Arc<WorkerContext>,
    worker: Peer,
    number: u64,
    connection: Mutex<Option<Arc<WorkerConnection>>>,
    /// Whether the worker has sent an attach request that was not rejected.
    has_asked: AtomicBool,
    ticket: TicketSender,
    /// The last list of leases that was granted in a heartbeat reply.
    leases: Mutex<Leases>,
    /// The last successor that was sent in a heartbeat reply.
    successor: Mutex<Option<ShortId>>,
    fetches: Semaphore,
}

/// Handles the requests, notifications and streams of one worker.
struct WorkerService(Arc<WorkerSession>);

/// Starts a worker's session. The returned future supervises it until it closes.
pub(super) fn start(
    shared: &Arc<WorkerContext>,
    proven: AuthenticatedLink,
    options: SessionOptions,
) -> (Session, impl Future<Output = ()> + Send + use<>) {
    let worker = Arc::new(WorkerSession {
        shared: Arc::clone(shared),
        worker: proven.peer.clone(),
        number: shared.next.fetch_add(1, Ordering::Relaxed),
        connection: Mutex::default(),
        has_asked: false.into(),
        ticket: TicketSender::default(),
        leases: Mutex::default(),
        successor: Mutex::default(),
        fetches: Semaphore::new(FETCHES),
    });
    let session = Session::start(proven, options, Arc::new(WorkerService(Arc::clone(&worker))));
    (session.clone(), worker.watch(session))
}

impl Service for WorkerService {
    fn request(&self, session: &Session, request: Request) {
        let this = &self.0;
        if request.worker.is_some() {
            return request.reply(Err(Failure::new(Code::Forbidden, "a worker cannot send requests to other workers")));
        }
        match request.class.as_str() {
            class::ATTACH => match read::<Attach>(&request.body) {
                Ok(attach) => {
                    let worker = Arc::clone(this);
                    let session = session.clone();
                    this.shared.lifecycle.spawn_work(async move { worker.attach(session, request, attach).await });
                }
                Err(failure) => request.reply(Err(failure)),
            },
            class::REPORT | class::CHANGES | class::HEARTBEAT | class::LEASE => reports::answer(this, request),
            class::DRAIN | class::DRAIN_STATUS | class::EVENT | class::CLAIM_TICK if this.connection().is_none() => {
                request.reply(Err(not_attached()))
            }
            class::DRAIN => {
                let drain = read(&request.body);
                let group = this.shared.attaching.group.clone();
                let worker = this.worker.node;
                request.spawn(async move { drain::start(&group, worker, drain?).await });
            }
            class::DRAIN_STATUS => request.spawn(drain::status(this.shared.attaching.group.clone(), this.worker.node)),
            class::EVENT => match read(&request.body) {
                Ok(event) => {
                    request.spawn(events::record(this.shared.attaching.group.clone(), this.worker.node, event))
                }
                Err(failure) => request.reply(Err(failure)),
            },
            class::CLAIM_TICK => {
                let claim = read(&request.body);
                request.spawn(claim_tick(this.shared.attaching.group.clone(), this.worker.node, claim));
            }
            class::REMOVALS => {
                let removals = read(&request.body).and_then(|apps| this.removals(&apps));
                request.reply(removals.map(|removals| encode(&removals).into()));
            }
            class::REMOVED_APPS => {
                let removed = read(&request.body).and_then(|apps| this.removed_apps(apps));
                request.reply(removed.map(|apps| encode(&apps).into()));
            }
            class::OWN_SECRET => match read::<OwnSecret>(&request.body) {
                Ok(own) => {
                    let group = this.shared.attaching.group.clone();
                    let worker = this.worker.clone();
                    request.spawn(async move { note_secret(&group, &worker, &own).await.map(|()| Bytes::new()) });
                }
                Err(failure) => request.reply(Err(failure)),
            },
            class::KV => match read::<TaskKv>(&request.body) {
                Ok(_) if this.connection().is_none() => request.reply(Err(not_attached())),
                Ok(operation) => {
                    let kv = this.shared.kv.clone();
                    let worker = this.worker.node;
                    request.spawn(async move { Ok(encode(&kv.execute_for(worker, operation).await?).into()) });
                }
                Err(failure) => request.reply(Err(failure)),
            },
            class::TOPIC if this.connection().is_none() => request.reply(Err(not_attached())),
            class::TOPIC => {
                let topics = this.shared.topics.clone();
                let worker = this.worker.node;
                let operation = read(&request.body);
                request.spawn(async move { Ok(encode(&topics.execute_for(worker, operation?).await?).into()) });
            }
            _ => RefuseAll.request(session, request),
        }
    }

    fn notify(&self, session: &Session, head: Head<'_>, body: Bytes) {
        if head.class == class::PACE {
            return reports::set_pace(session, &body);
        }
        let info = (head.class == class::NODE_INFO && body.len() <= MAX_INFO).then(|| decode(&body));
        match (info, &*self.0.connection()) {
            (Some(Ok(info)), Some(connection)) => connection.note_info(&info),
            _ => RefuseAll.notify(session, head, body),
        }
    }

    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        let worker = Arc::clone(&self.0);
        let lifecycle = &self.0.shared.lifecycle;
        match head.class {
            class::BLOB_GET => match read::<Digest>(&body) {
                Ok(digest) => lifecycle.spawn_work(async move {
                    let _permit = worker.fetches.acquire().await;
                    worker.shared.attaching.proxies.send_whole_archive(worker.worker.node, digest, stream).await;
                }),
                Err(failure) => stream.reset(failure),
            },
            class::FILE_GET | class::FILE_GET_ZSTD => match read(&body) {
                Ok(FileGet { content, offset, xz }) => {
                    let part = Part { offset, rate: content.rate, zstd: head.class == class::FILE_GET_ZSTD, xz };
                    lifecycle.spawn_work(async move {
                        let _permit = worker.fetches.acquire().await;
                        worker.shared.serve_download(content, part, stream).await;
                    });
                }
                Err(failure) => stream.reset(failure),
            },
            class::MEMBERS if worker.connection().is_none() => stream.reset(not_attached()),
            class::MEMBERS => match read(&body) {
                Ok(request) => lifecycle.spawn_work(async move {
                    worker.shared.members.serve(&worker.shared.attaching.group, request, stream).await;
                }),
                Err(failure) => stream.reset(failure),
            },
            class::TUNNEL => match read::<NodeId>(&body) {
                Ok(owner) => lifecycle.spawn_work(async move { worker.tunnel(owner, stream).await }),
                Err(failure) => stream.reset(failure),
            },
            _ => RefuseAll.open(session, head, body, stream),
        }
    }
}

async fn claim_tick(group: Group, node: NodeId, claim: Result<TickClaim, Failure>) -> Result<Bytes, Failure> {
    let claim = claim?;
    // Check first, so that a worker cannot fill the Raft log with arbitrary task names.
    group.state().find_task(&claim.task)?;
    group.propose_one(Command::ClaimTick { node, claim }).await.map(|_| Bytes::new())
}

impl WorkerSession {
    fn removals(&self, apps: &BTreeSet<String>) -> Result<Vec<Removal>, Failure> {
        self.connection().as_ref().ok_or_else(not_attached)?;
        let state = self.shared.attaching.group.state();
        let now = now_ms();
        Ok(apps.iter().flat_map(|app| state.removals(app, now)).collect())
    }

    /// Filters `apps` down to those whose data may be deleted. Only the owner responds, because its state is certain to
    /// include every app that was assigned to the worker.
    fn removed_apps(&self, mut apps: Vec<String>) -> Result<Vec<String>, Failure> {
        self.connection().as_ref().ok_or_else(not_attached)?;
        let state = self.shared.attaching.group.state();
        apps.retain(|app| state.may_delete_data(app, now_ms()));
        Ok(apps)
    }

    fn connection(&self) -> MutexGuard<'_, Option<Arc<WorkerConnection>>> {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn attach(&self, session: Session, request: Request, attach: Attach) {
        let worker = self.worker.node;
        // Set this first: without a leader, the decision takes longer than the timeout for the first attach.
        self.has_asked.store(true, Ordering::Relaxed);
        let answer = match bind(&self.shared.attaching.group, &self.worker).await {
            Ok(()) => self.shared.attaching.decide(&self.worker, &attach, request.deadline).await,
            Err(failure) => Err(failure),
        };
        if let Err(failure) = &answer {
            self.has_asked.store(false, Ordering::Relaxed);
            tracing::warn!(%worker, %failure, "a worker was not accepted");
        }
        let is_accepted = matches!(answer, Ok(AttachReply::Accepted(_)));
        if is_accepted && attach.level >= DURABLE_WORKERS {
            // Send the ticket before the reply, so that every worker that is shown as ready has one.
            self.ticket.enable();
            self.ticket.update(&self.shared.attaching.group, &session).await;
        }
        let is_attached = {
            // Hold the lock until the proxy has the session, because the worker may report as soon as it has the reply.
            // Send the reply first, because the worker rejects commands from an owner that it does not know yet.
            let mut connection = self.connection();
            request.reply(answer.map(|answer| encode(&answer).into()));
            if !is_accepted {
                return;
            }
            let attached = Attached {
                number: self.number,
                boot: attach.boot,
                level: attach.level,
                platform: attach.platform.into(),
                session: session.clone(),
            };
            let report = self.shared.attaching.group.state().relevant(worker, attach.report);
            *connection = self.shared.attaching.proxies.attach(worker, attached, report);
            if let Some(connection) = connection.as_ref()
                && session.is_closed()
            {
                // The worker has disconnected meanwhile, and the task that would detach its session has already exited.
                connection.detach(self.number);
            }
            connection.is_some()
        };
        if is_attached {
            tracing::info!(%worker, name = attach.name, carrier = %self.worker.carrier, "worker connected");
        } else {
            self.shared.attaching.proxies.notify_moved(worker, &session).await;
        }
    }

    /// Splices a stream from the worker with a stream to its owner. A whole connection runs inside.
    async fn tunnel(&self, owner: NodeId, stream: Stream) {
        let tunnel = Tunnel { worker: self.worker.node, origin: self.worker.remote };
        match self.shared.attaching.peers.open(owner, class::TUNNEL, encode(&tunnel)).await {
            Ok(to_owner) => splice(stream, to_owner).await,
            Err(failure) => stream.reset(failure),
        }
    }

    /// Renews the worker's ticket and secret when needed, and closes the session if it stays unused. Returns once it is
    /// closed.
    async fn watch(self: Arc<Self>, session: Session) {
        let mut used_at = Instant::now();
        let mut had_streams = false;
        while timeout(CHECK, session.closed()).await.is_err() {
            // A stream that was open at the last check may have closed only just now.
            if std::mem::replace(&mut had_streams, session.streams() > 0) || self.is_used(&session) {
                used_at = Instant::now();
            }
            Box::pin(self.ticket.update(&self.shared.attaching.group, &session)).await;
            if let Some(body) = self.new_secret().map(|new_secret| encode(&new_secret)) {
                // Boxed, because this is rarely reached, and would otherwise enlarge the future of every session. It
                // fails only if the session is closed.
                let _ = Box::pin(session.notify(class::NEW_SECRET, body)).await;
            }
            let patience = match (&*self.connection(), self.has_asked.load(Ordering::Relaxed)) {
                (Some(_), _) => MOVED,
                (None, true) => UNUSED,
                (None, false) => FIRST_ATTACH,
            };
            if used_at.elapsed() > patience {
                let Attaching { me, group, .. } = &self.shared.attaching;
                session.close(redirect::unused(&group.state(), *me, &self.worker));
            }
        }
        if let Some(connection) = &*self.connection() {
            connection.detach(self.number);
        }
    }

    /// Returns the parameters for a new secret, if the worker's credential is being rotated and it still uses the older
    /// one.
    fn new_secret(&self) -> Option<NewSecret> {
        if !self.connection().as_ref().is_some_and(|connection| connection.uses(self.number)) {
            return None;
        }
        let state = self.shared.attaching.group.state();
        let newest = state.credential(&self.worker.credential)?.valid().last()?;
        let salt = newest.verifier.salt.clone();
        let iterations = newest.verifier.iterations;
        (newest.number != self.worker.secret).then_some(NewSecret { secret: newest.number, salt, iterations })
    }

    /// Whether the session is attached or has streams. Streams (tunnels, files and forwarded ports) outlive a change of
    /// owner.
    fn is_used(&self, session: &Session) -> bool {
        let is_attached = self.connection().as_ref().is_some_and(|connection| connection.uses(self.number));
        is_attached || session.streams() > 0
    }
}

/// Commits the verifier of a secret that a worker has generated for itself.
async fn note_secret(group: &Group, worker: &Peer, own: &OwnSecret) -> Result<(), Failure> {
    let verifier = unseal(worker, &own.verifier)?;
    if verifier.credential != worker.credential {
        return Err(Failure::new(Code::Forbidden, "a worker may create secrets only for the credential that it uses"));
    }
    group.propose_one(Command::AddOwnSecret { node: worker.node, secret: own.secret, verifier }).await.map(drop)
}

fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    let unreadable = |error| {
        let message = format!("{error}; the worker may run a newer release than this control node");
        Failure::new(Code::Unsupported, message)
    };
    decode(body).map_err(unreadable)
}

fn not_attached() -> Failure {
    Failure::new(Code::NotOwner, "this control node does not own this worker; attach first")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_session_uses_little_memory() {
        fn bytes<A, B, F: Future>(_: impl Fn(A, B) -> F) -> usize {
            size_of::<F>()
        }
        let size = bytes(WorkerSession::watch) + size_of::<WorkerSession>();
        assert!(size <= 1024, "{size} bytes per worker");
    }
}
