//! The handle of a running worker. It defines the order in which the components start and stop.

use crate::background::Background;
use crate::clock::ClusterClock;
use crate::data_dir::DataDir;
use crate::download::Downloader;
use crate::error::StartError;
use crate::fence::Fence;
use crate::handlers::{HandlerOptions, Handlers};
use crate::link::{
    AttachInfo, Connector, Dispatcher, KnownControls, Link, Listeners, Reporter, Secrets, watch_certificates,
};
use crate::log_index::LogIndex;
use crate::options::{OnStop, Options};
use crate::services::directory::Directory;
use crate::services::site::SiteListener;
use crate::services::{Services, ServicesOptions};
use crate::socket::{CurrentSession, NodeLabels, OpenSocket, Outbox, OutboxOptions, SocketDir, Sockets, Uplink};
use crate::status::StatusPublisher;
use crate::tasks::archives::Archives;
use crate::tasks::{Context, DataStore, MAX_SHUTDOWN_GRACE, Runtimes, Supervisor, TasksUnit};
use crate::uplink_addresses::UplinkAddresses;
use crate::users::AppUsers;
use futures_util::future::BoxFuture;
use longshore_discovery::Discovery;
use longshore_transport::{Identity, Keyring};
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{NodeState, TaskSpec};
use longshore_wire::{ClusterUri, Code, Failure, NodeId, RequestId, Role, StatusMessage};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::DropGuard;
use ulid::Ulid;

/// How long a task may take to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the owner has to acknowledge the final report.
const FINAL_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A running worker. Dropping it without [`Worker::stop`] behaves like a kill: its tasks keep running.
pub struct Worker {
    // Dropped first, so that the loops are cancelled before they see their channels close.
    _stop_on_drop: DropGuard,
    node: NodeId,
    supervisor: Supervisor,
    /// Sends status reports to the control node that owns this worker.
    reporter: Reporter,
    status: StatusPublisher,
    session: watch::Receiver<CurrentSession>,
    background: Background,
    on_stop: OnStop,
    /// The worker's own Unix socket, for `longshore local` and `drain`. `None` if it could not be created.
    socket: Option<OpenSocket>,
}

impl Worker {
    /// Locks the data directory, adopts the tasks of an earlier worker process, and starts connecting to the cluster.
    /// Returns without waiting for the connection.
    ///
    /// # Errors
    /// Fails if the data directory or a listener cannot be used.
    pub fn start(options: Options) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_unboxed(options))
    }

    async fn start_unboxed(mut options: Options) -> Result<Self, StartError> {
        let listeners = Listeners::bind(std::mem::take(&mut options.listen)).await?;
        let LocalState { data_dir, node, fence, sockets, users, secrets } = load_state(&options).await?;
        let (runtimes, background) = (detect_runtimes(node, &options), Background::default());
        let _stop_on_drop = background.stop.clone().drop_guard();
        let (current_session, session) = watch::channel(Err("not connected yet".to_owned()));
        let (downloader, archives) = start_downloads(&data_dir, &options, session.clone(), &background).await?;
        let services = start_services(node, &options, &data_dir, &fence, session.clone(), &background).await?;
        let (log_index, status, cluster_clock) = (LogIndex::default(), StatusPublisher::new(), Arc::default());
        let uplink = Uplink::new(session.clone(), log_index.clone());
        let labels = NodeLabels::open(data_dir.root(), options.labels.clone(), &background).await;
        let outbox = Outbox::start(outbox_options(&options, &data_dir, &cluster_clock), uplink.clone(), &background);
        let (id_and_name, tracker) = ((node, fence.worker_name(&options.name)), background.tracker.clone());
        let sockets = Sockets::new(sockets, uplink, status.subscribe(), id_and_name, data_dir.root(), outbox, tracker);
        let context = Context {
            cluster_clock,
            uplink_addresses: UplinkAddresses::new(options.resolver.nameservers.iter().map(SocketAddr::ip)),
            data: DataStore::new(data_dir.clone(), users.clone()),
            data_dir: data_dir.clone(),
            archives: Arc::clone(&archives),
            fence: Arc::clone(&fence),
            sockets: sockets.clone().with_labels(&labels),
            services: Arc::clone(&services),
            status: status.clone(),
            users,
            allowed_users: options.users.clone(),
            name: fence.worker_name(&options.name),
            runtimes,
            metered: options.metered,
            journal: options.journal,
            is_temporary: options.is_temporary,
        };
        let supervisor = start_supervisor(context, &background).await?;
        let socket = crate::local::serve(&supervisor, &sockets, &background);
        let reporter = Reporter::new(status.subscribe(), supervisor.statuses(), &archives, log_index.clone());

        let (boot_id, on_stop, backoff) = (RequestId::from(Ulid::generate()), options.on_stop, options.backoff.clone());
        let (rejection, certificate_error) = watch::channel(None);
        let handler_options = HandlerOptions {
            options: &options,
            name: fence.worker_name(&options.name),
            data_dir: &data_dir,
            boot_id,
            tasks: supervisor.clone(),
            archives,
            downloader,
            sockets: &sockets,
            session: session.clone(),
            certificate_error,
            background: background.clone(),
        };
        let dispatcher = build_dispatcher(handler_options, Arc::clone(&fence), labels, Arc::clone(&secrets), &services);
        let connector = Arc::new(Connector {
            attach_info: attach_info(&options, boot_id, &supervisor, listeners.addresses.clone()),
            identity: identity(node, &options, &fence),
            secrets,
            discovery: Discovery::new(options.resolver),
            known_controls: KnownControls::open(data_dir.controls_file(), &options.discovery).await,
            uris: options.discovery,
            dial_options: options.dial,
            session_options: options.session,
            fence,
            reporter: reporter.clone(),
            log_index,
            dispatcher: Arc::new(dispatcher),
        });
        let (inbound, trial_uris) = (listeners.serve(&connector, &session, &background), options.settings.trial_uris);
        let link = Link { connector, inbound, trial_uris, backoff, current_session, background: background.clone() };
        start_link(link, rejection);
        Ok(Self { _stop_on_drop, node, supervisor, reporter, status, session, background, on_stop, socket })
    }

    /// The worker's persistent id.
    pub const fn node_id(&self) -> NodeId {
        self.node
    }

    /// The specifications that this worker's tasks run, or may start without the cluster.
    ///
    /// # Errors
    /// If the worker is stopping.
    pub async fn startable_specs(&self) -> Result<Vec<TaskSpec>, Failure> {
        Ok(self.supervisor.summaries().await?.into_iter().flat_map(|task| task.startable).collect())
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

    /// Why the worker has no session, if it has none.
    pub fn connection_error(&self) -> Option<String> {
        self.session.borrow().as_ref().err().cloned()
    }

    /// The shortest lease held by an exclusive task, which is the first to expire while this worker is down.
    pub fn shortest_lease(&self) -> Option<LeaseLength> {
        let required = self.supervisor.required_leases().borrow().clone();
        (!required.tasks.is_empty()).then_some(required.shortest_length)
    }

    /// Keeps the tasks running when the worker stops, regardless of [`Options::on_stop`], so that another worker
    /// process can adopt them.
    pub const fn keep_tasks(&mut self) {
        self.on_stop = OnStop::KeepTasks;
    }

    /// Stops the tasks if [`Options::on_stop`] says so, each within its own timeout, and sends a final report. Then,
    /// within `time_limit`, closes the session and waits for the background loops.
    pub fn stop(&self, time_limit: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.on_stop == OnStop::StopTasks {
                self.status.set_shutting_down(NodeState::Stopping);
                if timeout(MAX_SHUTDOWN_GRACE + KILL_TIMEOUT, self.supervisor.stop_all(MAX_SHUTDOWN_GRACE))
                    .await
                    .is_err()
                {
                    tracing::error!("some tasks did not stop in time; the worker will adopt them at its next start");
                }
                self.status.set_shutting_down(NodeState::Stopped);
                self.report_stopped(FINAL_REPORT_TIMEOUT).await;
            }
            let stop_by = Instant::now() + time_limit;
            let session = self.session.borrow().clone();
            self.background.stop.cancel();
            if let Ok(session) = session {
                session.close(Failure::new(Code::Unavailable, "the worker has stopped"));
                // Wait for the close message to be sent before the process exits, or the owner will not learn the reason.
                let _ = timeout_at(stop_by, session.closed()).await;
            }
            self.background.tracker.close();
            if timeout_at(stop_by, self.background.tracker.wait()).await.is_err() {
                tracing::warn!(
                    remaining = self.background.tracker.len(),
                    "some background jobs of the worker did not stop in time"
                );
            }
        })
    }

    /// Sends the final report, which tells the owner that this worker has stopped.
    async fn report_stopped(&self, time_limit: Duration) {
        let Ok(session) = self.session.borrow().clone() else { return };
        match timeout(time_limit, self.reporter.send(&session)).await {
            Ok(Ok(())) => {}
            Ok(Err(failure)) => tracing::warn!(%failure, "cannot send the final report to the owner"),
            Err(_) => tracing::warn!("timed out sending the final report to the owner"),
        }
    }
}

/// The state that is loaded from the data directory at startup.
struct LocalState {
    data_dir: DataDir,
    node: NodeId,
    /// Holds the highest ownership epoch, so that a former owner of this worker is rejected.
    fence: Arc<Fence>,
    /// The directory of the app sockets.
    sockets: SocketDir,
    /// Allocates a Unix user to each app.
    users: AppUsers,
    secrets: Arc<Secrets>,
}

/// Runs [`load_state_blocking`] on a blocking thread.
async fn load_state(options: &Options) -> Result<LocalState, StartError> {
    let keyring = Keyring::new(options.secret.clone(), options.credential.clone());
    let path = options.data_dir.clone();
    let dir = options.data_dir.clone();
    let cluster = options.cluster.clone();
    let task = longshore_spawn::spawn_blocking(move || load_state_blocking(&dir, &cluster, keyring));
    task.await.unwrap_or_else(|error| Err(StartError::DataDir { path, source: io::Error::other(error) }))
}

/// Locks the data directory and loads its state. Blocking.
fn load_state_blocking(root: &Path, cluster: &str, keyring: Keyring) -> Result<LocalState, StartError> {
    let data_dir = DataDir::open(root)?;
    TasksUnit::init(data_dir.root());
    let error_at = |path: PathBuf| move |source| StartError::DataDir { path, source };
    Ok(LocalState {
        node: data_dir.node_id()?,
        fence: Arc::new(Fence::open(&data_dir.cluster_file(), cluster)),
        sockets: SocketDir::choose(data_dir.root()).map_err(error_at(data_dir.root().to_owned()))?,
        users: AppUsers::open(data_dir.clone()).map_err(error_at(data_dir.root().to_owned()))?,
        secrets: Arc::new(Secrets::open(&data_dir, keyring)),
        data_dir,
    })
}

fn detect_runtimes(node: NodeId, options: &Options) -> Runtimes {
    let runtimes = Runtimes::detect(&options.runtimes, options.upgrades.clone());
    tracing::info!(%node, name = options.name, runtimes = runtimes.names(), "starting the worker");
    runtimes
}

async fn start_supervisor(context: Context, background: &Background) -> Result<Supervisor, StartError> {
    let path = context.data_dir.tasks_dir();
    Supervisor::start(context, background).await.map_err(|source| StartError::DataDir { path, source })
}

/// Starts connecting to the cluster, and testing its certificates.
fn start_link(link: Link, rejection: watch::Sender<Option<StatusMessage>>) {
    let (background, session) = (link.background.clone(), link.current_session.subscribe());
    background.spawn("certificate check", watch_certificates(Arc::clone(&link.connector), session, rejection));
    background.spawn("link", link.run());
}

/// Creates the downloader, and opens the archive cache that uses it.
async fn start_downloads(
    data_dir: &DataDir,
    options: &Options,
    session: watch::Receiver<CurrentSession>,
    background: &Background,
) -> Result<(Downloader, Arc<Archives>), StartError> {
    let downloader = Downloader::new(data_dir.downloads_dir(), data_dir.budget(), session, options.download_rate);
    let archives = Archives::start(data_dir.archives_dir(), downloader.clone(), background).await;
    Ok((downloader, archives.map_err(|source| StartError::DataDir { path: data_dir.archives_dir(), source })?))
}

/// Loads the directory of services, and listens for the workers of the site if that is configured.
async fn start_services(
    node: NodeId,
    options: &Options,
    data_dir: &DataDir,
    fence: &Fence,
    owner_session: watch::Receiver<CurrentSession>,
    background: &Background,
) -> Result<Arc<Services>, StartError> {
    let services_options = ServicesOptions {
        node,
        name: fence.worker_name(&options.name),
        max_connections: options.max_connections,
        metered: options.metered,
        identity: identity(node, options, fence),
        session_options: options.session.clone(),
        site_listener: SiteListener::bind(options.site_listen).await?,
        directory: Directory::open(data_dir.root(), background).await,
        owner_session,
    };
    Ok(Services::start(services_options, background))
}

fn outbox_options(options: &Options, data_dir: &DataDir, clock: &Arc<ClusterClock>) -> OutboxOptions {
    OutboxOptions {
        clock: Arc::clone(clock),
        dir: data_dir.outbox_dir(),
        archives_dir: data_dir.archives_dir(),
        budget: Arc::clone(data_dir.budget()),
        max_bytes: options.outbox_bytes,
        metered: options.metered,
    }
}

/// Creates the request handlers, and the dispatcher that routes incoming traffic to them.
fn build_dispatcher(
    options: HandlerOptions<'_>,
    fence: Arc<Fence>,
    labels: Arc<NodeLabels>,
    secrets: Arc<Secrets>,
    services: &Services,
) -> Dispatcher {
    let tasks = options.tasks.clone();
    let archives = Arc::clone(&options.archives);
    let background = options.background.clone();
    let (directory, providers) = (services.directory.clone(), services.providers.clone());
    Dispatcher {
        fence,
        tasks,
        archives,
        handlers: Handlers::new(options),
        labels,
        secrets,
        directory,
        providers,
        new_certificate: Default::default(),
        background,
    }
}

/// Builds the metadata that this worker sends in attach requests.
fn attach_info(options: &Options, boot_id: RequestId, tasks: &Supervisor, addresses: Vec<ClusterUri>) -> AttachInfo {
    AttachInfo {
        name: options.name.clone(),
        boot_id,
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
    if let Some(id) = fence.state().cluster_id {
        // The cell is new and empty, so this always succeeds.
        let _ = identity.cluster_id.set(id);
    }
    identity
}
