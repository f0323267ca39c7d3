//! What a project's launcher tells the worker. It is sent only when it changes. Texts are for users.

use longshore_wire::data::DataNote;
use longshore_wire::deployment::Download;
use longshore_wire::usage::ContainerStatus;
use longshore_wire::verdict::Cause;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The state of a project. A worker of another release may read it, so a new field needs a default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProjectReport {
    /// Of `compose up` itself. It is ready once the containers are up to date, even if some of them fail.
    pub(crate) up: ServiceCondition,
    pub(crate) services: BTreeMap<String, ServiceCondition>,
    /// The ports in the flow's `serves` at which a service is ready.
    pub(crate) served: BTreeSet<u16>,
    pub(crate) containers: Vec<ContainerStatus>,
    /// Set while the engine does not respond. The other fields are then out of date.
    pub(crate) engine_error: Option<String>,
    /// Set until an adoption has ended.
    #[serde(default)]
    pub(crate) adoption: Option<AdoptionReport>,
    /// Whether the run does nothing, because it has found a running project whose adoption must wait.
    #[serde(default)]
    pub(crate) has_found_hand_run: bool,
    /// Whether the adopted project runs again.
    #[serde(default)]
    pub(crate) is_original_running: bool,
    #[serde(default)]
    pub(crate) data_note: Option<DataNote>,
    /// How the project differs from what its files say.
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
    /// The exit code of each service that has ended, and that its `restart` policy does not start again.
    #[serde(default)]
    pub(crate) final_exits: BTreeMap<String, i32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AdoptionReport {
    pub(crate) project: String,
    pub(crate) step: AdoptionStep,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AdoptionStep {
    Checking,
    Stopping,
    Copying {
        bytes: u64,
        size: u64,
    },
    /// The new project has yet to stay healthy for `min_ready`.
    Trial,
    Completing,
}

impl fmt::Display for AdoptionReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "adopting '{}': ", self.project)?;
        match self.step {
            AdoptionStep::Checking => f.write_str("measuring its data"),
            AdoptionStep::Stopping => f.write_str("stopping it"),
            AdoptionStep::Copying { bytes, size } => {
                write!(f, "copied {}", Download { bytes, size, bytes_per_second: 0 })
            }
            AdoptionStep::Trial | AdoptionStep::Completing => f.write_str("waiting for min_ready"),
        }
    }
}

/// How one service has fared in a run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServiceCondition {
    pub(crate) state: ServiceState,
    /// Whether it works now. After a crash loop, its state remains a failure for a while longer.
    pub(crate) is_ready: bool,
    /// Whether it has a container that the previous run had not.
    pub(crate) is_replaced: bool,
    /// It is cumulative, because the worker may miss a report.
    pub(crate) failures: u32,
    /// The latest failure. Its message names the service.
    pub(crate) fault: Option<(Cause, String)>,
    /// Set if that failure was an exit.
    #[serde(default)]
    pub(crate) exit_code: Option<i32>,
    /// Whether it is `LeftStopped` because it has exited with 0 after it had kept running.
    #[serde(default)]
    pub(crate) has_exited_unexpectedly: bool,
}

/// The states of a service, from best to worst. It has the worst of its replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ServiceState {
    Completed,
    Ready,
    #[default]
    Starting,
    /// Compose has not started it, because a service that it depends on is not ready.
    Waiting,
    /// Someone has stopped or paused it through the engine.
    Stopped,
    /// The same, more than a minute ago. Or it has exited with 0, and may be a server or a job.
    LeftStopped,
    /// It has failed, and has not recovered yet.
    Failing,
    /// It keeps failing, or nothing will start it again.
    Failed,
}

impl ServiceState {
    pub(crate) fn works(self) -> bool {
        self <= Self::Ready
    }

    pub(crate) const fn is_stopped(self) -> bool {
        matches!(self, Self::Stopped | Self::LeftStopped)
    }

    pub(crate) fn is_failing(self) -> bool {
        self >= Self::Failing
    }
}
