//! The plan of a run, which the worker writes and its guard reads. The two may run different releases, so a new field
//! needs a default, and no serialized name may change.

use super::compose::Project;
use super::docker::Container;
use crate::services::RunEndpoints;
use crate::tasks::logs::journal::JournalFields;
use crate::tasks::process::cgroup::Cgroup;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::process::lifecycle::DesiredState;
use crate::users::UnixIdentity;
use longshore_wire::Digest;
use longshore_wire::data::is_default;
use longshore_wire::task::{Limits, StopSignal};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;

/// The hidden subcommand in the [`RunPlan::cleanup`] of a container.
pub(crate) const REMOVE_CONTAINER_SUBCOMMAND: &str = "guard-remove-container";
/// The environment variable that marks every process of a run with [`RunPlan::id`].
pub(crate) const RUN_ID_VAR: &str = "LONGSHORE_RUN_ID";

/// Everything that a guard needs to start and supervise one run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RunPlan {
    /// Identifies the run uniquely on this machine.
    pub(crate) id: String,
    /// The number of the run in the task's log, starting at 1.
    pub(crate) run: u32,
    /// The app, flow and version, for the first line of the run's log.
    pub(crate) title: String,
    /// The executable, arguments, environment and user of the task's process.
    pub(crate) launch: LaunchSpec,
    /// If set, the launcher runs this container instead of an executable.
    pub(crate) container: Option<Container>,
    /// If set, the launcher runs this Compose project instead of an executable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) project: Option<Project>,
    /// Set for a container or a project, except by releases before 0.10.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) image_pins: Option<super::engine::PinClient>,
    /// The task's resource limits, such as memory and CPU.
    pub(crate) limits: Limits,
    /// The soft limit on open files from before the worker raised its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) soft_open_files: Option<u64>,
    pub(crate) cgroup: Cgroup,
    /// Which signals pause and resume the task.
    pub(crate) pause: PauseMode,
    /// For a container: the idempotent command that removes it, as binary, subcommand, engine socket and name.
    pub(crate) cleanup: Vec<OsString>,
    /// Sent instead of SIGTERM. It is fixed for the run, so a guard of an earlier release never has to understand it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) stop_signal: StopSignal,
    /// The time between that signal and SIGKILL. Plans of releases before 0.7.0 have none.
    #[serde(default)]
    pub(crate) stop_timeout_ms: Option<u64>,
    /// The fingerprint of the rendered templates. `None` if the task has none, or once the run has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rendered: Option<Digest>,
    /// The ports of the services that the run serves and uses.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) endpoints: RunEndpoints,
    /// If set, the task's output is copied to the journal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) journal: Option<JournalFields>,
    /// The initial desired state. It lets the guard enforce the lease even if the worker never sends an update.
    #[serde(rename = "wish")]
    pub(crate) desired: DesiredState,
}

impl RunPlan {
    /// Whether the launcher keeps running, and has a container engine run the task.
    pub(crate) const fn uses_engine(&self) -> bool {
        self.container.is_some() || self.project.is_some()
    }

    /// Returns the Unix user of the task's processes, unless that is the worker's.
    pub(crate) fn user(&self) -> Option<&UnixIdentity> {
        self.container.as_ref().map(Container::user).or(self.launch.user.as_ref())
    }

    /// Returns the uid of the task's processes.
    pub(crate) fn uid(&self) -> u32 {
        self.user().map_or_else(|| rustix::process::geteuid().as_raw(), |user| user.uid)
    }
}

/// How a task is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum PauseMode {
    /// Send SIGSTOP and SIGCONT to all processes of the task.
    Stop,
    /// Send SIGUSR1 and SIGUSR2 to the main process, once it is ready.
    Signals,
}
