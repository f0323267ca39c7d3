//! The handle of a running worker. It defines the order in which the components start and stop.

use crate::background::Background;
use crate::data_folder::DataFolder;
use crate::download::Downloader;
use crate::error::StartError;
use crate::fence::Fence;
use crate::link::{Connector, Dispatch, Introduction, Link, Listeners, Reporter, Secrets};
use crate::log_index::LogIndex;
use crate::options::{OnStop, Options};
use crate::services::{ServiceOptions, Services};
use crate::socket::{CurrentSession, NodeLabels, OpenSocket, SocketFolder, Sockets, Uplink};
use crate::status::StatusKeeper;
use crate::tasks::archives::Archives;
use crate::tasks::{Context, DataStore, Runtimes, STOP_GRACE, Supervisor, TasksUnit};
use crate::users::Users;
use longshore_discovery::Discovery;
use longshore_transport::{Identity, Keyring};
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::NodeState;
use longshore_wire::{ClusterUri, Code, Failure, NodeId, RequestId, Role};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::DropGuard;
use ulid::Ulid;

/// The share of the shutdown timeout that is reserved for the final report and for closing the session.
const LAST_REPORT: Duration = Duration::from_secs(2);

/// A running worker. Dropping it without [`Worker::stop`] behaves like a kill: its tasks keep running.
pub struct Worker {
    // Dropped first, so that the loops are cancelled before they see their channels close.
    _stop_on_drop: DropGuard,
    node: NodeId,
    supervisor: Supervisor,
    reporter: Reporter,
    status: StatusKeeper,
    session: watch::Receiver<CurrentSession>,
    background: Background,
    on_stop: OnStop,
    socket: Option<OpenSocket>,
}

impl Worker {
    /// Locks the data directory, adopts the tasks of an earlier worker process, and starts connecting to the cluster.
    /// Returns without waiting for the connection.
    ///
    /// # Errors
    /// Fails if the data directory or a listener cannot be used.
    pub async fn start(mut options: Options) -> Result<Self, StartError> {
        let listeners = Listeners::bind(std::mem::take(&mut options.listen)).await?;
        let Opened { folder, node, fence, sockets, users, secrets } = open(&options).await?;
        let runtimes = Runtimes::find(&options.runtimes, options.upgrades.clone());
        tracing::info!(%node, name = options.name, runtimes = runtimes.names().join(","), "starting the worker");

        let background = Background::default();
        let _stop_on_drop = background.stop.clone().drop_guard();
        let (current, session) = watch::channel(Err("not connected yet".to_owned()));
        let (downloader, archives) = start_downloads(&folder, &options, session.clone(), &background).await?;
        let index = LogIndex::default();
        let status = StatusKeeper::new();
        let uplink = Uplink::new(session.clone(), index.clone());
        let labels = NodeLabels::open(folder.root(), options.labels.clone(), &background).await;
        let me = (node, options.name.clone());
        let sockets = Sockets::new(sockets, uplink, status.watch(), me, folder.root(), background.tracker.clone());
        let context = Context {
            data: DataStore::new(folder.clone(), users.clone()),
            folder: folder.clone(),
            archives: Arc::clone(&archives),
            fence: Arc::clone(&fence),
            sockets: sockets.clone().with_labels(&labels),
            status: status.clone(),
            users,
            allowed_users: options.users.clone(),
            name: options.name.clone(),
            runtimes,
            metered: options.metered,
        };
        let started = Supervisor::start(context, &background).await;
        let supervisor = started.map_err(|source| StartError::Folder { path: folder.tasks(), source })?;
        let socket = sockets.open_local(supervisor.statuses(), &background.stop);
        let reporter = Reporter::new(status.watch(), supervisor.statuses(), &archives, index.clone());

        let boot = RequestId::from(Ulid::generate());
        let on_stop = options.on_stop;
        let backoff = options.backoff.clone();
        let handler_options = ServiceOptions {
            options: &options,
            folder: &folder,
            boot,
            tasks: supervisor.clone(),
            archives,
            downloader,
            mailbox: sockets.mailbox(),
            session: session.clone(),
            background: background.clone(),
        };
        let dispatch = build_dispatcher(handler_options, Arc::clone(&fence), labels, Arc::clone(&secrets));
        let connector = Arc::new(Connector {
            introduction: introduction(&options, boot, &supervisor, listeners.addresses.clone()),
            identity: identity(node, &options, &fence),
            secrets,
            discovery: Discovery::new(options.resolver),
            uris: options.discovery,
            dial: options.dial,
            session: options.session,
            fence,
            reporter: reporter.clone(),
            index,
            dispatch: Arc::new(dispatch),
        });
        let accepted = listeners.serve(&connector, &session, &background);
        let link = Link { connector, accepted, backoff, current, background: background.clone() };
        background.spawn("link", link.run());
        Ok(Self { _stop_on_drop, node, supervisor, reporter, status, session, background, on_stop, socket })
    }

    /// The worker's persistent id.
    pub const fn node_id(&self) -> NodeId {
        self.node
    }

    /// The path of the worker's own socket, through which the user that runs the worker can drain it.
    pub fn socket(&self) -> Option<&Path> {
        self.socket.as_ref().map(OpenSocket::path)
    }

    #[cfg(test)]
    pub(crate) fn session(&self) -> watch::Receiver<CurrentSession> {
        self.session.clone()
    }

    /// Resolves when the worker stops, either on request or because a background loop has exited.
    pub async fn stopped(&self) {
        self.background.stop.cancelled().await;
    }

    /// Resolves when the worker has a session with its owner.
    pub async fn connected(&self) {
        // This fails only if the worker is stopping.
        let _ = self.session.clone().wait_for(Result::is_ok).await;
    }

    /// The shortest lease held by an exclusive task, which is the first to expire while this worker is down.
    pub fn sustained_lease(&self) -> Option<LeaseLength> {
        let needs = self.supervisor.lease_needs().borrow().clone();
        (!needs.tasks.is_empty()).then_some(needs.shortest)
    }

    /// Keeps the tasks running when the worker stops, regardless of [`Options::on_stop`], so that another worker
    /// process can adopt them.
    pub const fn keep_tasks(&mut self) {
        self.on_stop = OnStop::KeepTasks;
    }

    /// Shuts down within `time_limit`: stops the tasks if [`Options::on_stop`] says so, sends a final report, closes
    /// the session, and waits for the background loops.
    pub async fn stop(&self, deadline: Duration) {
        let end = Instant::now() + deadline;
        let last_report = LAST_REPORT.min(deadline / 2);
        if self.on_stop == OnStop::StopTasks {
            self.status.leave(NodeState::Stopping);
            let grace = STOP_GRACE.min(deadline.saturating_sub(last_report * 2));
            if timeout_at(end - last_report, self.supervisor.stop_all(grace)).await.is_err() {
                tracing::error!("some tasks did not stop in time; the worker will adopt them at its next start");
            }
            self.status.leave(NodeState::Stopped);
            self.report_stopped(last_report / 2).await;
        }
        let session = self.session.borrow().clone();
        self.background.stop.cancel();
        if let Ok(session) = session {
            session.close(Failure::new(Code::Unavailable, "the worker has stopped"));
            // Wait for the close message to be sent before the process exits, or the owner will not learn the reason.
            let _ = timeout_at(end, session.closed()).await;
        }
        self.background.tracker.close();
        if timeout_at(end, self.background.tracker.wait()).await.is_err() {
            tracing::warn!(
                remaining = self.background.tracker.len(),
                "some background jobs of the worker did not stop in time"
            );
        }
    }

    async fn report_stopped(&self, time: Duration) {
        let Ok(session) = self.session.borrow().clone() else { return };
        match timeout(time, self.reporter.send(&session)).await {
            Ok(Ok(())) => {}
            Ok(Err(failure)) => tracing::warn!(%failure, "cannot send the final report to the owner"),
            Err(_) => tracing::warn!("timed out sending the final report to the owner"),
        }
    }
}

/// The state that is loaded from the data directory at startup.
struct Opened {
    folder: DataFolder,
    node: NodeId,
    fence: Arc<Fence>,
    sockets: SocketFolder,
    users: Users,
    secrets: Arc<Secrets>,
}

/// Runs [`read`] on a blocking thread.
async fn open(options: &Options) -> Result<Opened, StartError> {
    let keyring = Keyring::new(options.secret.clone(), options.credential.clone());
    let path = options.data_dir.clone();
    let dir = options.data_dir.clone();
    let cluster = options.cluster.clone();
    let reading = tokio::task::spawn_blocking(move || read(&dir, &cluster, keyring));
    reading.await.unwrap_or_else(|error| Err(StartError::Folder { path, source: io::Error::other(error) }))
}

/// Locks the data directory and loads its state. Blocking.
fn read(root: &Path, cluster: &str, keyring: Keyring) -> Result<Opened, StartError> {
    let folder = DataFolder::open(root)?;
    TasksUnit::init(folder.root());
    let failed = |path: PathBuf| move |source| StartError::Folder { path, source };
    Ok(Opened {
        node: folder.node_id()?,
        fence: Arc::new(Fence::open(&folder.cluster(), cluster)),
        sockets: SocketFolder::choose(folder.root()).map_err(failed(folder.root().to_owned()))?,
        users: Users::open(folder.clone()).map_err(failed(folder.root().to_owned()))?,
        secrets: Arc::new(Secrets::open(&folder, keyring)),
        folder,
    })
}

async fn start_downloads(
    folder: &DataFolder,
    options: &Options,
    session: watch::Receiver<CurrentSession>,
    background: &Background,
) -> Result<(Downloader, Arc<Archives>), StartError> {
    let downloader = Downloader::new(folder.downloads(), session, options.download_rate);
    let archives = Archives::start(folder.archives(), downloader.clone(), background).await;
    Ok((downloader, archives.map_err(|source| StartError::Folder { path: folder.archives(), source })?))
}

/// Creates the request handlers, and the dispatcher that routes incoming traffic to them.
fn build_dispatcher(
    options: ServiceOptions<'_>,
    fence: Arc<Fence>,
    labels: Arc<NodeLabels>,
    secrets: Arc<Secrets>,
) -> Dispatch {
    let tasks = options.tasks.clone();
    let archives = Arc::clone(&options.archives);
    let background = options.background.clone();
    Dispatch { fence, tasks, archives, services: Services::new(options), labels, secrets, background }
}

/// Builds the metadata that this worker sends in attach requests.
fn introduction(options: &Options, boot: RequestId, tasks: &Supervisor, addresses: Vec<ClusterUri>) -> Introduction {
    Introduction {
        name: options.name.clone(),
        boot,
        labels: options.labels.clone(),
        ephemeral: options.ephemeral,
        release: options.release.clone(),
        runtimes: tasks.runtimes(),
        addresses,
    }
}

/// Builds the identity that this worker presents in handshakes.
fn identity(node: NodeId, options: &Options, fence: &Fence) -> Identity {
    let identity = Identity::new(node, Role::Worker, options.cluster.clone(), options.release.clone());
    if let Some(id) = fence.known().cluster_id {
        // The cell is new and empty, so this always succeeds.
        let _ = identity.cluster_id.set(id);
    }
    identity
}
