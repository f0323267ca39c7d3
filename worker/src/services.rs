//! Services: connects the tasks of this worker to the TCP ports that other tasks offer under a name.
//!
//! ```text
//! program ─▶ upstream ─▶ dial ─┬─ local ─────────────────────────────▶ provider ─▶ a port in the table
//! app socket ─▶ routes ──┘     ├─ direct ─▶ site ─▶ another worker's ─▶ provider
//!                              └─ relay ──▶ owner ─▶ another worker's ▶ provider
//! ```
//!
//! The supervisor holds a [`TaskServices`] for each task, which owns the task's listeners and its rows in the table of
//! providers. The [`directory`] has what the worker needs to connect services without its control nodes.

mod copy;
mod dial;
pub(crate) mod directory;
mod fin_filter;
mod ports;
pub(crate) mod provider;
mod routes;
mod run_cgroup;
pub(crate) mod site;
mod socket_owner;
mod table;
mod task;
mod task_log;
mod upstream;
mod usage;

pub(crate) use ports::reserve as reserve_port;
pub(crate) use run_cgroup::RunCgroup;
pub(crate) use table::{LocalProvider, LocalProviders};
pub(crate) use task::{RunEndpoints, TaskLog, TaskServices};

use crate::background::Background;
use crate::fence::WorkerName;
use crate::socket::CurrentSession;
use directory::Directory;
use longshore_transport::{Identity, SessionOptions};
use longshore_wire::service::{Reach, full_name};
use longshore_wire::task::TaskSpec;
use longshore_wire::{NodeId, TaskId};
use provider::Providers;
use site::{Site, SiteListener, SiteOptions};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use usage::UsageTable;

/// How long a new version waits for the directory that names the worker's site. It may arrive after the deployment.
const SITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The configuration and dependencies of [`Services`].
pub(crate) struct ServicesOptions {
    pub(crate) node: NodeId,
    pub(crate) name: WorkerName,
    /// The limit for the connections that tasks open, and separately for those that they accept.
    pub(crate) max_connections: u32,
    /// Whether the link to the cluster is metered.
    pub(crate) metered: bool,
    pub(crate) identity: Identity,
    pub(crate) session_options: SessionOptions,
    pub(crate) site_listener: Option<SiteListener>,
    pub(crate) directory: Directory,
    pub(crate) owner_session: watch::Receiver<CurrentSession>,
}

/// The state that all connections to and from this worker's services share.
pub(crate) struct Services {
    node: NodeId,
    name: WorkerName,
    max_connections: usize,
    /// One permit for each connection that a task has opened.
    permits: Arc<Semaphore>,
    pub(crate) directory: Directory,
    pub(crate) providers: Providers,
    table: watch::Sender<Vec<LocalProvider>>,
    site: Site,
    owner_session: watch::Receiver<CurrentSession>,
    usage: Arc<UsageTable>,
    background: Background,
}

impl Services {
    /// Spawns the background loops, which stay idle until a task serves or uses a service.
    pub(crate) fn start(options: ServicesOptions, background: &Background) -> Arc<Self> {
        let ServicesOptions { node, name, max_connections, directory, owner_session, .. } = options;
        let table = watch::Sender::default();
        let providers = Providers::new(name.clone(), max_connections, table.subscribe(), directory.clone());
        let site_options = SiteOptions {
            identity: options.identity,
            session_options: options.session_options,
            listener: options.site_listener,
            directory: directory.clone(),
            providers: providers.clone(),
            owner_session: owner_session.clone(),
        };
        let usage = Arc::new(UsageTable::default());
        let interval = if options.metered { usage::METERED_COUNTER_INTERVAL } else { usage::COUNTER_INTERVAL };
        let services = Arc::new(Self {
            node,
            name,
            max_connections: max_connections as usize,
            permits: Arc::new(Semaphore::new(max_connections as usize)),
            directory,
            providers,
            table,
            site: Site::start(site_options, background),
            owner_session: owner_session.clone(),
            usage: Arc::clone(&usage),
            background: background.clone(),
        });
        services.spawn(usage.report(owner_session, interval));
        services
    }

    /// Returns the loopback address of each service that a task uses, by its name in `uses`.
    ///
    /// # Errors
    /// Returns a message for users if one has no listener.
    pub(crate) fn addresses(&self, spec: &TaskSpec) -> Result<BTreeMap<String, SocketAddr>, String> {
        let address = |name: &String| match self.usage.find(&spec.task, name) {
            Some(meter) => Ok((name.clone(), meter.address)),
            None => Err(format!("the worker cannot listen on a loopback port for uses.{name}; see its log")),
        };
        spec.settings.uses.keys().map(address).collect()
    }

    /// Checks the ports on which the next version of a task would listen, so that the running version is not stopped for
    /// one that cannot start. `uid` is its user, if that is known. An error is a message for users.
    pub(crate) fn check_next_ports(
        &self,
        spec: &TaskSpec,
        endpoints: &RunEndpoints,
        uid: Option<u32>,
    ) -> Result<(), String> {
        let table = self.table.borrow();
        for (name, &port) in &endpoints.serves {
            let service = full_name(&spec.app, name);
            match table.iter().find(|provider| provider.port == port) {
                // The running version releases the port before the next one starts.
                Some(provider) if provider.task == spec.task => {}
                Some(provider) => return Err(provider.describe_conflict(&service)),
                None => table::check_listeners(port, &service, uid)?,
            }
        }
        Ok(())
    }

    /// Checks that the worker has a site if the task needs one. An error is a message for users.
    pub(crate) fn check_site(&self, spec: &TaskSpec) -> Result<(), String> {
        match spec.settings.uses.iter().find(|(_, upstream)| upstream.reach == Reach::Site) {
            Some((name, _)) if self.directory.get().site.is_none() => {
                Err(format!("uses.{name} has reach = \"site\", but {}", self.describe_missing_site()))
            }
            _ => Ok(()),
        }
    }

    /// Like [`Services::check_site`], but gives a directory that is on its way time to arrive.
    pub(crate) async fn wait_for_site(&self, spec: &TaskSpec) -> Result<(), String> {
        if self.check_site(spec).is_err() {
            let _ = timeout(SITE_TIMEOUT, self.directory.subscribe().wait_for(|current| current.site.is_some())).await;
        }
        self.check_site(spec)
    }

    fn describe_missing_site(&self) -> String {
        format!(
            "this worker has no site; it needs its own credential (`longshore join`), and `longshore node label {} site=NAME`",
            self.name
        )
    }

    /// Replaces a task's rows in the table of providers.
    fn set_providers(&self, task: &TaskId, rows: Vec<LocalProvider>) {
        self.table.send_if_modified(|table| {
            if table.iter().filter(|row| row.task == *task).eq(&rows) {
                return false;
            }
            table.retain(|row| row.task != *task);
            table.extend(rows);
            table.sort_by(|first, second| first.task.cmp(&second.task));
            true
        });
    }

    /// Runs a future until it completes or the worker stops.
    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.background.spawn_task(future);
    }
}

/// Returns the name of the environment variable that holds the address of `uses.NAME`.
pub(crate) fn address_variable(name: &str) -> String {
    format!("LONGSHORE_SERVICE_{}", name.to_ascii_uppercase().replace(['-', '.'], "_"))
}

#[cfg(test)]
mod tests;
