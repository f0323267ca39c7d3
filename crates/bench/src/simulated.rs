//! Simulated workers. Each finds its owner, attaches, reports, sends heartbeats and responds to requests. When its
//! session closes, it finds its next owner. Simulated workers download archives and report tasks, but run no processes.
//!
//! They all run in this process, but each has its own source address, TLS state and session.

mod jobs;
mod lane;
mod machine;
mod tasks;

use crate::bare::{endpoint, worker_dial_options};
use crate::cluster::{CLUSTER_NAME, control_name};
use crate::session::RELEASE;
use anyhow::Context as _;
use futures_util::FutureExt as _;
use jobs::Jobs;
use longshore_transport::{
    Backoff, DialOptions, Identity, Keyring, Link, Session, SessionOptions, client_handshake, dial,
};
use longshore_wire::heartbeat::{HEARTBEAT_INTERVAL, Heartbeat, HeartbeatReply, ReportChanges};
use longshore_wire::worker::{Attach, AttachReply, Report, ReportReply};
use longshore_wire::{
    ClusterUri, Code, Endpoint, Epoch, Failure, Labels, NodeId, Role, Transport, class, decode, encode,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use ulid::Ulid;

/// The same timeout for an attach, heartbeat or report as in a real worker.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The same delay before a report as in a real worker.
const REPORT_DELAY: Duration = Duration::from_millis(50);
/// The same time to dial the owner as in a real worker, which then uses a tunnel.
const OWNER_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Long enough for the cluster to record a rebooting worker as disconnected.
const BOOT_TIME: Duration = Duration::from_secs(2);
/// The same limit on redirects per attempt as in a real worker.
const MAX_REDIRECTS: u32 = 4;

/// A set of simulated workers.
pub(crate) struct Fleet {
    shared: Arc<Shared>,
    /// The workers' async tasks, which are aborted on drop.
    workers: JoinSet<()>,
}

/// The configuration and counters that all simulated workers share.
struct Shared {
    /// The endpoint of each control node, by index.
    endpoints: Vec<Endpoint>,
    /// The secrets with which the workers authenticate to the control nodes.
    keyring: Keyring,
    /// How many workers are attached to each control node.
    attached: Vec<AtomicU32>,
    /// The number of sessions that have closed so far.
    lost_sessions: AtomicU32,
    /// The number of attach attempts that have failed so far.
    failed_attempts: AtomicU32,
    /// The number of connections opened so far.
    connections: AtomicU32,
    /// The error message of the last failed attach attempt.
    last_error: Mutex<String>,
    /// How many requests each worker has executed.
    executions: Mutex<HashMap<NodeId, u32>>,
    /// Whether the workers stay disconnected.
    is_off: watch::Sender<bool>,
}

impl Fleet {
    /// Creates an empty fleet for the control nodes at these addresses.
    pub(crate) fn new(transport: Transport, addresses: Vec<SocketAddr>, keyring: Keyring) -> anyhow::Result<Self> {
        // Each worker needs a file descriptor.
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;
        let shared = Shared {
            attached: addresses.iter().map(|_| AtomicU32::new(0)).collect(),
            endpoints: addresses.into_iter().map(|address| endpoint(transport, address)).collect(),
            keyring,
            lost_sessions: AtomicU32::new(0),
            failed_attempts: AtomicU32::new(0),
            connections: AtomicU32::new(0),
            last_error: Mutex::default(),
            executions: Mutex::default(),
            is_off: watch::Sender::default(),
        };
        Ok(Self { shared: Arc::new(shared), workers: JoinSet::new() })
    }

    /// Starts one simulated worker. `number` must be unique in the fleet, and determines the worker's source address.
    pub(crate) fn start(&mut self, number: u32) -> anyhow::Result<()> {
        self.start_labelled(number, Labels::default())
    }

    /// Starts one simulated worker with labels. `number` must be unique in the fleet.
    pub(crate) fn start_labelled(&mut self, number: u32, labels: Labels) -> anyhow::Result<()> {
        let node = NodeId::from(Ulid::generate());
        let worker = Worker {
            shared: Arc::clone(&self.shared),
            number: number as usize,
            labels,
            identity: Identity::new(node, Role::Worker, CLUSTER_NAME, RELEASE),
            dial: worker_dial_options(number)?,
            jobs: Arc::new(Jobs::new(Arc::clone(&self.shared), node)),
        };
        self.workers.spawn(worker.run());
        Ok(())
    }

    /// Closes all sessions until [`Self::switch_on`].
    pub(crate) fn switch_off(&self) {
        self.shared.is_off.send_replace(true);
    }

    /// Lets all workers connect again at once.
    pub(crate) fn switch_on(&self) {
        self.shared.is_off.send_replace(false);
    }

    /// Returns the number of attached workers.
    pub(crate) fn attached(&self) -> u32 {
        self.shared.attached.iter().map(|workers| workers.load(Relaxed)).sum()
    }

    /// Returns the number of workers attached to each control node.
    pub(crate) fn attached_per_node(&self) -> Vec<u32> {
        self.shared.attached.iter().map(|workers| workers.load(Relaxed)).collect()
    }

    /// Returns the number of sessions that have closed so far.
    pub(crate) fn lost_sessions(&self) -> u32 {
        self.shared.lost_sessions.load(Relaxed)
    }

    /// Returns the number of failed attach attempts so far.
    pub(crate) fn failed_attempts(&self) -> u32 {
        self.shared.failed_attempts.load(Relaxed)
    }

    /// Returns the number of connections opened so far. Each costs a handshake.
    pub(crate) fn connections(&self) -> u32 {
        self.shared.connections.load(Relaxed)
    }

    /// Returns the error of the last failed attempt.
    pub(crate) fn last_error(&self) -> String {
        self.shared.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns how many requests each worker has executed since the last call.
    pub(crate) fn take_executions(&self) -> HashMap<NodeId, u32> {
        std::mem::take(&mut *self.shared.executions.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Shared {
    /// Returns the index of the control node that has one of these addresses.
    fn node_at(&self, addresses: &[ClusterUri]) -> Option<usize> {
        let matches_port = |endpoint: &Endpoint| addresses.iter().any(|uri| uri.port == Some(endpoint.address.port()));
        self.endpoints.iter().position(matches_port)
    }

    /// Counts a failed attach attempt, and stores its error message.
    fn record_failure(&self, error: &anyhow::Error) {
        self.failed_attempts.fetch_add(1, Relaxed);
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = format!("{error:#}");
    }
}

/// A simulated worker's session with its owner.
struct Attached {
    /// The owner's index.
    owner: usize,
    session: Session,
    /// The session that carries the tunnel, or else `session` again.
    _direct: Session,
}

/// One simulated worker.
struct Worker {
    shared: Arc<Shared>,
    /// The worker's index in the fleet. It also selects the control node that the worker tries first.
    number: usize,
    labels: Labels,
    /// The node identity that the worker presents in the handshake.
    identity: Identity,
    /// The options, such as the source address, with which the worker connects to control nodes.
    dial: DialOptions,
    /// The handler that executes the requests that control nodes send to this worker.
    jobs: Arc<Jobs>,
}

impl Worker {
    /// Attaches to the control node that owns this worker, and attaches again whenever the session closes.
    async fn run(self) {
        self.jobs.machine.start();
        let mut backoff = Backoff::default();
        let mut last = None;
        let mut successor = None;
        let mut is_off = self.shared.is_off.subscribe();
        while is_off.wait_for(|is_off| !is_off).await.is_ok() {
            // The retry delay that a busy control node has requested.
            let mut retry_after = Duration::ZERO;
            if let Some(Attached { owner, session, _direct }) =
                self.find_owner(last.take(), successor.take(), &mut retry_after).await
            {
                last = Some(owner);
                backoff.reset();
                let attached = &self.shared.attached[owner];
                attached.fetch_add(1, Relaxed);
                tokio::select! {
                    _ = session.closed() => (),
                    () = is_off.wait_for(|is_off| *is_off).map(drop) => {
                        session.close(Failure::new(Code::Unavailable, "switched off"));
                    }
                    () = self.jobs.machine.must_reboot.notified() => {
                        session.close(Failure::new(Code::Unavailable, "rebooting"));
                        tokio::time::sleep(BOOT_TIME).await;
                        self.jobs.machine.start();
                    }
                    () = self.jobs.moved() => {
                        last = None;
                        successor = None;
                    }
                    () = self.serve(&session, &mut successor) => (),
                }
                attached.fetch_sub(1, Relaxed);
                self.shared.lost_sessions.fetch_add(1, Relaxed);
                retry_after = Duration::ZERO;
            }
            tokio::time::sleep(retry_after + backoff.next()).await;
        }
    }

    /// Tries the control nodes in turn until an attach succeeds, starting with the last owner and its successor.
    /// Sets `retry_after` if a control node requests a delay.
    async fn find_owner(
        &self,
        last: Option<usize>,
        successor: Option<usize>,
        retry_after: &mut Duration,
    ) -> Option<Attached> {
        let count = self.shared.endpoints.len();
        let mut nodes: Vec<usize> = (0..count).map(|offset| (self.number + offset) % count).collect();
        nodes.sort_by_key(|node| (last != Some(*node), successor != Some(*node)));
        for node in nodes {
            match self.attach(node, retry_after).await {
                Ok(attached) => return Some(attached),
                Err(error) => self.shared.record_failure(&error),
            }
        }
        None
    }

    /// Attaches through this control node, and follows redirects until the owner accepts this worker.
    async fn attach(&self, mut node: usize, retry_after: &mut Duration) -> anyhow::Result<Attached> {
        let mut direct = self.authenticate(self.dial(node).await?, retry_after).await?;
        let mut session = direct.clone();
        for _ in 0..=MAX_REDIRECTS {
            let reply = session
                .request(class::ATTACH, encode(&self.attach_request()), REQUEST_TIMEOUT)
                .await
                .context("failed to attach the simulated worker to the control node")?;
            match decode(&reply)? {
                AttachReply::Accepted(_) => return Ok(Attached { owner: node, session, _direct: direct }),
                AttachReply::Wait { retry_after_ms, reason } => {
                    *retry_after = Duration::from_millis(retry_after_ms);
                    anyhow::bail!(reason)
                }
                AttachReply::Redirect { owner, name, .. } => {
                    let index = (0..self.shared.endpoints.len()).find(|index| control_name(*index) == name);
                    node = index.with_context(|| format!("no control node is named {name}"))?;
                    if let Ok(Ok(link)) = tokio::time::timeout(OWNER_CONNECT_TIMEOUT, self.dial(node)).await {
                        direct = self.authenticate(link, retry_after).await?;
                        session = direct.clone();
                    } else {
                        let stream = direct.open(class::TUNNEL, encode(&owner)).await?;
                        session = self.authenticate(Link::tunnel(stream), retry_after).await?;
                    }
                }
            }
        }
        anyhow::bail!("cannot attach after {MAX_REDIRECTS} redirects: the worker's owner keeps changing")
    }

    async fn dial(&self, node: usize) -> anyhow::Result<Link> {
        let link = dial(&self.shared.endpoints[node], &self.dial).await?;
        self.shared.connections.fetch_add(1, Relaxed);
        Ok(link)
    }

    async fn authenticate(&self, link: Link, retry_after: &mut Duration) -> anyhow::Result<Session> {
        let authenticated = client_handshake(link, &self.identity, &self.shared.keyring).await;
        let authenticated =
            authenticated.inspect_err(|error| *retry_after = error.retry_after().unwrap_or_default())?;
        Ok(Session::start(authenticated, SessionOptions::default(), Arc::<Jobs>::clone(&self.jobs)))
    }

    /// Builds the request with which this worker registers at a control node.
    fn attach_request(&self) -> Attach {
        Attach {
            name: format!("simulated-{}", self.number),
            boot: self.jobs.machine.boot(),
            labels: self.labels.clone(),
            platform: Default::default(),
            release: RELEASE.to_owned(),
            runtimes: vec!["exec".into()],
            missing_runtimes: Vec::new(),
            epoch: Epoch(0),
            published: Vec::new(),
            ephemeral: false,
            level: longshore_wire::level::CURRENT,
            report: self.jobs.machine.tasks().report(),
        }
    }

    /// Sends heartbeats, and a report after a change or when the owner requests one, as it does after the attach.
    /// Runs until it is dropped.
    async fn serve(&self, session: &Session, successor: &mut Option<usize>) {
        session.expect_heartbeats(HEARTBEAT_INTERVAL);
        // Errors are ignored: either the session closes, or the next heartbeat retries.
        drop(session.notify(class::PACE, encode(&(HEARTBEAT_INTERVAL.as_millis() as u64))).await);
        let mut base = None;
        loop {
            let next = tokio::time::Instant::now() + HEARTBEAT_INTERVAL;
            let reply = session
                .request(class::HEARTBEAT, encode(&Heartbeat { leases: None, time: false }), REQUEST_TIMEOUT)
                .await;
            if let Some(reply) = reply.ok().and_then(|reply| decode::<HeartbeatReply>(&reply).ok()) {
                *successor = self.shared.node_at(&reply.successor).or(*successor);
                if reply.report {
                    self.report(session, &mut base).await;
                }
            }
            while tokio::time::timeout_at(next, self.task_changed()).await.is_ok() {
                self.report(session, &mut base).await;
            }
        }
    }

    async fn task_changed(&self) {
        let machine = &self.jobs.machine;
        let next_change = machine.tasks().next_change();
        match next_change {
            Some(time) => drop(tokio::time::timeout_at(time, machine.changed.notified()).await),
            None => machine.changed.notified().await,
        }
    }

    /// Sends the changes since `base`, which is the last acknowledged report and its number, or else a full report.
    async fn report(&self, session: &Session, base: &mut Option<(u64, Report)>) {
        let machine = &self.jobs.machine;
        tokio::time::sleep(REPORT_DELAY).await;
        // This report includes the changes during the delay.
        machine.changed.notified().now_or_never();
        let report = machine.tasks().report();
        let (class, body) = match base.take() {
            Some((number, previous)) => (class::CHANGES, encode(&ReportChanges::between(number, &previous, &report))),
            None => (class::REPORT, encode(&report)),
        };
        match session.request(class, body, REQUEST_TIMEOUT).await {
            Ok(reply) => *base = decode::<ReportReply>(&reply).ok().and_then(|reply| Some((reply.number?, report))),
            Err(_) => machine.changed.notify_one(),
        }
    }
}
