//! The part of starting a process that tasks and request handlers share: the app, its archive, user and data directory.

use longshore_wire::data::DataSpec;
use longshore_wire::job::AppRequest;
use longshore_wire::task::TaskSpec;
use longshore_wire::{Digest, TaskId};

/// The directory for request handlers, next to the task directories. It cannot collide with a task name, which always
/// ends in a number.
pub(crate) const REQUESTS_DIR: &str = "requests";

/// A task or a request handler, reduced to the fields that determine its data directory and base environment.
pub(crate) struct Workload {
    /// The name of the directory under `tasks/`: the task's id, or [`REQUESTS_DIR`] for a request handler.
    pub(crate) task: TaskId,
    /// The task's revision; 0 for a request handler.
    pub(crate) revision: u64,
    pub(crate) app: String,
    /// The app's version number.
    pub(crate) version: u32,
    /// The digest of the app's archive.
    pub(crate) digest: Digest,
    /// The settings for the data directory.
    pub(crate) data: DataSpec,
    /// A Unix user to run as, instead of the app's own.
    pub(crate) user: Option<String>,
}

impl From<&TaskSpec> for Workload {
    fn from(spec: &TaskSpec) -> Self {
        Self {
            task: spec.task.clone(),
            revision: spec.revision,
            app: spec.app.clone(),
            version: spec.version,
            digest: spec.digest,
            data: spec.data.clone(),
            user: spec.settings.user.clone(),
        }
    }
}

impl From<&AppRequest> for Workload {
    fn from(request: &AppRequest) -> Self {
        Self {
            task: TaskId(REQUESTS_DIR.to_owned()),
            revision: 0,
            app: request.app.clone(),
            version: request.version,
            digest: request.digest,
            data: DataSpec { app_removed: request.app_removed, ..DataSpec::default() },
            user: None,
        }
    }
}
