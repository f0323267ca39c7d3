//! Turns a task's specification into a run that can start: its secrets, rendered files, environment and plan.

pub(super) mod prepare;
pub(super) mod render;
pub(super) mod secrets;
pub(super) mod spawn;

use crate::clock::ClusterClock;
use crate::data_dir::DataDir;
use crate::fence::{Fence, WorkerName};
use crate::services::Services;
use crate::socket::Sockets;
use crate::status::StatusPublisher;
use crate::tasks::archives::Archives;
use crate::tasks::data::DataStore;
use crate::tasks::data::lineage::{Lineage, Origin};
use crate::tasks::guard::handle::GuardHandle;
use crate::tasks::process::blocking;
use crate::tasks::runtimes::Runtimes;
use crate::uplink_addresses::UplinkAddresses;
use crate::users::AppUsers;
use longshore_wire::TaskId;
use longshore_wire::task::TaskSpec;
use std::sync::Arc;

/// The dependencies and configuration that all parts of the supervisor share.
pub(crate) struct Context {
    pub(crate) data_dir: DataDir,
    /// Manages the apps' data directories.
    pub(crate) data: DataStore,
    pub(crate) archives: Arc<Archives>,
    /// Rejects commands from a former owner of this worker, by their epoch.
    pub(crate) fence: Arc<Fence>,
    /// Opens the Unix sockets through which tasks call the worker.
    pub(crate) sockets: Sockets,
    /// Connects tasks to the services that they use.
    pub(crate) services: Arc<Services>,
    pub(crate) status: StatusPublisher,
    /// Allocates a Unix user to each app.
    pub(crate) users: AppUsers,
    /// The Unix users that a flow may run as (`worker.users`).
    pub(crate) allowed_users: Vec<String>,
    pub(crate) name: WorkerName,
    pub(crate) runtimes: Runtimes,
    /// Whether the link to the cluster is metered.
    pub(crate) metered: bool,
    /// Whether tasks' output is copied to the journal.
    pub(crate) journal: bool,
    /// Whether the worker's directory is deleted when it exits, as that of `longshore dev` is.
    pub(crate) is_temporary: bool,
    pub(crate) cluster_clock: Arc<ClusterClock>,
    pub(crate) uplink_addresses: UplinkAddresses,
}

impl Context {
    /// Returns what has run on a task's data, unless that record is missing or foreign.
    pub(super) async fn lineage(self: &Arc<Self>, spec: &TaskSpec) -> std::io::Result<Option<Lineage>> {
        let origin = Origin::new(self.fence.state().cluster_id, spec);
        let (context, spec) = (Arc::clone(self), spec.clone());
        Ok(origin.own(blocking(move || context.data.lineage(&spec)).await?))
    }

    /// Returns a handle to the guard process of a task.
    pub(super) fn guard(&self, task: &TaskId) -> GuardHandle {
        GuardHandle { dir: self.data_dir.task_dir(task), socket: self.sockets.socket_dir().guard_socket_path(task) }
    }
}
