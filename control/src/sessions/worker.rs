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

mod api_relay;
mod downloads;
mod drain;
mod events;
mod images;
mod limits;
mod outbox;
mod replaced;
mod reports;
mod services;

use super::admission::TicketSender;
use super::credentials::unseal;
use crate::consensus::Group;
use crate::lifecycle::Lifecycle;
use crate::resources::blobs::SendOptions;
use crate::resources::files::Files;
use crate::resources::kv::Kv;
use crate::resources::topics::Topics;
use crate::services::Services;
use crate::workers::{AttachedSession, Attacher, Successors, WorkerConnection, redirect};
use bytes::Bytes;
use limits::{LimitsByWorker, MAX_SESSIONS_PER_WORKER, WorkerLimits};
use longshore_http::RelayedConnection;
use longshore_state::Command;
use longshore_transport::{
    AuthenticatedLink, Head, Peer, RejectAll, Request, Session, SessionHandler, SessionOptions, Stream, splice,
};
use longshore_wire::credential::{NewSecret, OwnSecret};
use longshore_wire::data::Removal;
use longshore_wire::file::FileGet;
use longshore_wire::heartbeat::Leases;
use longshore_wire::info::{MAX_NODE_INFO_BYTES, NodeSummary};
use longshore_wire::peer::Tunnel;
use longshore_wire::schedule::TickClaim;
use longshore_wire::worker::{Attach, AttachReply, TaskKv};
use longshore_wire::{Code, Failure, NodeId, ShortId, class, decode, encode};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// The requests that only a worker that has attached may send.
const NEEDS_ATTACH: [&str; 7] =
    [class::DRAIN, class::DRAIN_STATUS, class::EVENT, class::CLAIM_TICK, class::CLAIM_IMAGE, class::KV, class::TOPIC];

/// A worker that does not attach within this time is disconnected.
const FIRST_ATTACH_TIMEOUT: Duration = Duration::from_secs(8);
/// An unused session stays open for this long, because the worker may be connecting to its owner (the control node that
/// manages it), or need a tunnel.
const UNUSED_SESSION_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for a worker that has moved to another control node to close its old session itself.
const MOVED_SESSION_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a worker's session is checked for being unused.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The state that all worker sessions share.
#[derive(Debug)]
pub(crate) struct WorkerContext {
    attacher: Attacher,
    kv: Kv,
    topics: Topics,
    files: Files,
    pub(super) services: Services,
    lifecycle: Lifecycle,
    /// Takes the connections to the API that workers relay, if they may.
    api_relay: Option<mpsc::Sender<RelayedConnection>>,
    /// Serves the membership stream to tasks.
    members: events::MemberReaders,
    /// Predicts which control node would take over each worker if this one failed.
    successors: Successors,
    limits: LimitsByWorker,
    next_session_id: AtomicU64,
}

impl WorkerContext {
    pub(crate) fn new(
        attacher: Attacher,
        kv: Kv,
        topics: Topics,
        files: Files,
        services: Services,
        lifecycle: Lifecycle,
        api_relay: Option<mpsc::Sender<RelayedConnection>>,
    ) -> Self {
        let members = events::MemberReaders::new();
        let successors = Successors::default();
        Self {
            attacher,
            kv,
            topics,
            files,
            services,
            lifecycle,
            api_relay,
            members,
            successors,
            limits: LimitsByWorker::default(),
            next_session_id: AtomicU64::new(0),
        }
    }

    /// The machine summaries of this node's workers.
    pub(super) fn machines(&self) -> Vec<Arc<NodeSummary>> {
        self.attacher.proxies.machine_summaries()
    }
}

/// One worker's session.
struct WorkerSession {
    context: Arc<WorkerContext>,
    peer: Peer,
    /// Distinguishes this session from other sessions of the same worker.
    id: u64,
    /// The connection state that is shared with the worker's proxy. `None` until the worker has attached.
    connection: Mutex<Option<Arc<WorkerConnection>>>,
    /// Whether the worker has sent an attach request that was not rejected.
    has_requested_attach: AtomicBool,
    /// Sends the worker its admission ticket, with which it can rejoin a restored cluster.
    ticket: TicketSender,
    /// The last list of leases that was granted in a heartbeat reply.
    leases: Mutex<Leases>,
    /// The control node that would take over the worker if this one failed, as last sent in a heartbeat reply.
    successor: Mutex<Option<ShortId>>,
    limits: Arc<WorkerLimits>,
}

/// Handles the requests, notifications and streams of one worker.
struct WorkerHandler(Arc<WorkerSession>);

/// Starts a worker's session. The returned future supervises it until it closes.
pub(super) fn start(
    context: &Arc<WorkerContext>,
    authenticated: AuthenticatedLink,
    options: SessionOptions,
) -> (Session, impl Future<Output = ()> + Send + use<>) {
    let worker = Arc::new(WorkerSession {
        context: Arc::clone(context),
        peer: authenticated.peer.clone(),
        id: context.next_session_id.fetch_add(1, Ordering::Relaxed),
        connection: Mutex::default(),
        has_requested_attach: false.into(),
        ticket: TicketSender::default(),
        leases: Mutex::default(),
        successor: Mutex::default(),
        limits: context.limits.get(authenticated.peer.node),
    });
    let session = Session::start(authenticated, options, Arc::new(WorkerHandler(Arc::clone(&worker))));
    if Arc::strong_count(&worker.limits) > MAX_SESSIONS_PER_WORKER {
        let message = format!("this worker already has {MAX_SESSIONS_PER_WORKER} sessions with this control node");
        session.close(Failure::new(Code::Busy, message));
    }
    (session.clone(), worker.supervise(session))
}

impl SessionHandler for WorkerHandler {
    fn request(&self, session: &Session, request: Request) {
        let (this, group) = (&self.0, || self.0.context.attacher.group.clone());
        if request.worker.is_some() {
            return request.reply(Err(Failure::new(Code::Forbidden, "a worker cannot send requests to other workers")));
        }
        match request.class.as_str() {
            class::ATTACH => match decode_body::<Attach>(&request.body) {
                Ok(attach) => {
                    let worker = Arc::clone(this);
                    let session = session.clone();
                    this.context.lifecycle.spawn_task(async move { worker.attach(session, request, attach).await });
                }
                Err(failure) => request.reply(Err(failure)),
            },
            class::REPORT | class::CHANGES | class::HEARTBEAT | class::LEASE => reports::handle_request(this, request),
            class if NEEDS_ATTACH.contains(&class) && this.connection().is_none() => {
                request.reply(Err(not_attached_failure()))
            }
            class::DRAIN => {
                let (drain, group, worker) = (decode_body(&request.body), group(), this.peer.node);
                request.spawn(async move { drain::start(&group, worker, drain?).await });
            }
            class::DRAIN_STATUS => request.spawn(drain::status(group(), this.peer.node)),
            class::EVENT => match decode_body(&request.body) {
                Ok(event) => request.spawn(events::record(group(), this.peer.node, event)),
                Err(failure) => request.reply(Err(failure)),
            },
            class::CLAIM_TICK => {
                let claim = decode_body(&request.body);
                request.spawn(claim_tick(group(), this.peer.node, claim));
            }
            class::CLAIM_IMAGE => {
                let claim = decode_body(&request.body);
                request.spawn(images::claim(group(), this.peer.node, claim));
            }
            class::REMOVALS => {
                let removals = decode_body(&request.body).and_then(|apps| this.removals(&apps));
                request.reply(removals.map(|removals| encode(&removals).into()));
            }
            class::OWN_SECRET => match decode_body::<OwnSecret>(&request.body) {
                Ok(own) => {
                    let (group, worker) = (group(), this.peer.clone());
                    request.spawn(async move { add_own_secret(&group, &worker, &own).await.map(|()| Bytes::new()) });
                }
                Err(failure) => request.reply(Err(failure)),
            },
            class::KV => {
                let worker = Arc::clone(this);
                let operation = decode_body::<TaskKv>(&request.body);
                request.spawn(async move {
                    Ok(encode(&worker.context.kv.execute_for_task(&worker.peer, operation?).await?).into())
                });
            }
            class::OUTBOX | class::OUTBOX_REPORT => outbox::handle_request(this, request),
            class::TOPIC => {
                let worker = Arc::clone(this);
                let operation = decode_body(&request.body);
                request.spawn(async move {
                    Ok(encode(&worker.context.topics.execute_for_task(&worker.peer, operation?).await?).into())
                });
            }
            class::SERVICE_PROVIDERS => {
                let page = this.list_providers(&request.body);
                request.reply(page);
            }
            _ => RejectAll.request(session, request),
        }
    }

    fn notify(&self, session: &Session, head: Head<'_>, body: Bytes) {
        match head.class {
            class::PACE => return reports::set_heartbeat_interval(session, &body),
            class::SERVICE_ADDRESSES => return self.0.store_site_addresses(&body),
            class::SERVICE_USAGE => return self.0.store_usage(&body),
            _ => (),
        }
        let info = (head.class == class::NODE_INFO && body.len() <= MAX_NODE_INFO_BYTES).then(|| decode(&body));
        match (info, &*self.0.connection()) {
            (Some(Ok(info)), Some(connection)) => connection.store_node_info(&info),
            _ => RejectAll.notify(session, head, body),
        }
    }

    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        let worker = Arc::clone(&self.0);
        let lifecycle = &self.0.context.lifecycle;
        match head.class {
            class::FILE_GET | class::FILE_GET_ZSTD => match decode_body(&body) {
                Ok(FileGet { content, offset, xz }) => {
                    let options =
                        SendOptions { offset, rate: content.rate, zstd: head.class == class::FILE_GET_ZSTD, xz };
                    lifecycle.spawn_task(async move { worker.serve_download(content, options, stream).await });
                }
                Err(failure) => stream.reset(failure),
            },
            class::FILE_GET_DELTA => match decode_body(&body) {
                Ok(request) => lifecycle.spawn_task(async move { worker.serve_delta(&request, stream).await }),
                Err(failure) => stream.reset(failure),
            },
            class::MEMBERS if worker.connection().is_none() => stream.reset(not_attached_failure()),
            class::MEMBERS => match decode_body(&body) {
                Ok(request) => lifecycle.spawn_task(async move {
                    worker.context.members.serve(&worker.context.attacher.group, request, stream).await;
                }),
                Err(failure) => stream.reset(failure),
            },
            class::API => worker.relay_api(stream),
            class::SERVICE => worker.relay(&body, stream),
            class::TUNNEL => match decode_body::<NodeId>(&body) {
                Ok(owner) => lifecycle.spawn_task(async move { worker.tunnel(owner, stream).await }),
                Err(failure) => stream.reset(failure),
            },
            _ => RejectAll.open(session, head, body, stream),
        }
    }
}

/// Commits a worker's claim to run one scheduled occurrence (tick) of a task.
async fn claim_tick(group: Group, node: NodeId, claim: Result<TickClaim, Failure>) -> Result<Bytes, Failure> {
    let claim = claim?;
    // Check first, so that a worker cannot fill the Raft log with arbitrary task names.
    if group.state().flows().find_task(&claim.task)?.node != node {
        return Err(Failure::new(Code::Forbidden, format!("task {} is not one of this worker's tasks", claim.task)));
    }
    group.propose_one(Command::ClaimTick { node, claim }).await.map(|_| Bytes::new())
}

impl WorkerSession {
    /// Returns the recorded data removals of `apps`, for the worker to carry out. Fails if it is not attached.
    fn removals(&self, apps: &BTreeSet<String>) -> Result<Vec<Removal>, Failure> {
        self.connection().as_ref().ok_or_else(not_attached_failure)?;
        let state = self.context.attacher.group.state();
        Ok(apps.iter().flat_map(|app| state.flows().removals().of_app(app)).collect())
    }

    fn connection(&self) -> MutexGuard<'_, Option<Arc<WorkerConnection>>> {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles an attach request: sends the decision, and hands the session to the worker's proxy if accepted.
    async fn attach(&self, session: Session, request: Request, attach: Attach) {
        let worker = self.peer.node;
        // Set this first: without a leader, the decision takes longer than the timeout for the first attach.
        self.has_requested_attach.store(true, Ordering::Relaxed);
        let reply = tokio::select! {
            biased;
            _ = session.closed() => return,
            reply = self.decide_attach(&session, &attach, request.deadline) => reply,
        };
        if let Err(failure) = &reply {
            self.has_requested_attach.store(false, Ordering::Relaxed);
            tracing::warn!(%worker, %failure, "rejected a worker's attach request");
        }
        let is_accepted = matches!(reply, Ok(AttachReply::Accepted(_)));
        if is_accepted {
            // Send the ticket before the reply, so that every worker that is shown as ready has one.
            self.ticket.enable();
            self.ticket.update(&self.context.attacher.group, &session).await;
        }
        let is_attached = {
            // Hold the lock until the proxy has the session, because the worker may report as soon as it has the reply.
            // Send the reply first, because the worker rejects commands from an owner that it does not know yet.
            let mut connection = self.connection();
            request.reply(reply.map(|reply| encode(&reply).into()));
            if !is_accepted {
                return;
            }
            let attached = AttachedSession {
                id: self.id,
                boot: attach.boot,
                level: attach.level,
                platform: attach.platform.into(),
                session: session.clone(),
            };
            let report = self.context.attacher.group.state().flows().report_filter().trim(worker, attach.report);
            *connection = self.context.attacher.proxies.attach(worker, attached, report);
            if let Some(connection) = connection.as_ref()
                && session.is_closed()
            {
                // The worker has disconnected meanwhile, and the task that would detach its session has already exited.
                connection.detach(self.id);
            }
            connection.is_some()
        };
        if is_attached {
            tracing::info!(%worker, name = attach.name, carrier = %self.peer.carrier, "worker connected");
        } else {
            self.context.attacher.proxies.notify_moved(worker, &session).await;
        }
    }

    /// Splices a stream from the worker with a stream to its owner. A whole connection runs inside.
    async fn tunnel(&self, owner: NodeId, stream: Stream) {
        let tunnel = Tunnel { worker: self.peer.node, origin: self.peer.remote };
        match self.context.attacher.peers.open(owner, class::TUNNEL, encode(&tunnel)).await {
            Ok(to_owner) => splice(stream, to_owner).await,
            Err(failure) => stream.reset(failure),
        }
    }

    /// Renews the worker's ticket and secret when needed, and closes the session if it stays unused. Returns once it is
    /// closed.
    async fn supervise(self: Arc<Self>, session: Session) {
        let mut last_used_at = Instant::now();
        let mut had_streams = false;
        while timeout(IDLE_CHECK_INTERVAL, session.closed()).await.is_err() {
            // A stream that was open at the last check may have closed only just now.
            if std::mem::replace(&mut had_streams, session.stream_count() > 0) || self.is_in_use(&session) {
                last_used_at = Instant::now();
            }
            self.close_if_replaced(&session);
            Box::pin(self.ticket.update(&self.context.attacher.group, &session)).await;
            if let Some(body) = self.new_secret_params().map(|new_secret| encode(&new_secret)) {
                // Boxed, because this is rarely reached, and would otherwise enlarge the future of every session. It
                // fails only if the session is closed.
                let _ = Box::pin(session.notify(class::NEW_SECRET, body)).await;
            }
            let idle_timeout = match (&*self.connection(), self.has_requested_attach.load(Ordering::Relaxed)) {
                (Some(_), _) => MOVED_SESSION_TIMEOUT,
                (None, true) => UNUSED_SESSION_TIMEOUT,
                (None, false) => FIRST_ATTACH_TIMEOUT,
            };
            if last_used_at.elapsed() > idle_timeout {
                let Attacher { me, group, .. } = &self.context.attacher;
                session.close(redirect::unused_session(&group.state(), *me, &self.peer));
            }
        }
        if let Some(connection) = &*self.connection() {
            connection.detach(self.id);
        }
    }

    /// Returns the parameters for a new secret, if the worker's credential is being rotated and it still uses the older
    /// one.
    fn new_secret_params(&self) -> Option<NewSecret> {
        if !self.connection().as_ref().is_some_and(|connection| connection.is_current_session(self.id)) {
            return None;
        }
        let state = self.context.attacher.group.state();
        let newest = state.auth().credential(&self.peer.credential)?.valid_secrets().last()?;
        let salt = newest.verifier.salt.clone();
        let iterations = newest.verifier.iterations;
        (newest.number != self.peer.secret_number).then_some(NewSecret { secret: newest.number, salt, iterations })
    }

    /// Whether the session is attached or has streams. Streams (tunnels, files and forwarded ports) outlive a change of
    /// owner.
    fn is_in_use(&self, session: &Session) -> bool {
        let is_attached = self.connection().as_ref().is_some_and(|connection| connection.is_current_session(self.id));
        is_attached || session.stream_count() > 0
    }
}

/// Commits the verifier of a secret that a worker has generated for itself.
async fn add_own_secret(group: &Group, worker: &Peer, own: &OwnSecret) -> Result<(), Failure> {
    let verifier = unseal(worker, &own.verifier)?;
    if verifier.credential != worker.credential {
        return Err(Failure::new(Code::Forbidden, "a worker may create secrets only for the credential that it uses"));
    }
    group.propose_one(Command::AddOwnSecret { node: worker.node, secret: own.secret, verifier }).await.map(drop)
}

fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    let decode_failure = |error| {
        let message = format!("{error}; the worker may run a newer release than this control node");
        Failure::new(Code::Unsupported, message)
    };
    decode(body).map_err(decode_failure)
}

fn not_attached_failure() -> Failure {
    Failure::new(Code::NotOwner, "this control node does not own this worker; attach first")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_session_uses_little_memory() {
        /// Returns the size in bytes of the future that a two-argument async function returns.
        fn future_size<A, B, F: Future>(_: impl Fn(A, B) -> F) -> usize {
            size_of::<F>()
        }
        let size = future_size(WorkerSession::supervise) + size_of::<WorkerSession>();
        assert!(size <= 1024, "{size} bytes per worker");
    }
}
